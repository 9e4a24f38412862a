//! Byzantine node for tests over real processes.
//!
//! It is attested, admitted and holds a share, as a compromised node would. A test controls it over a unix socket: each command is one
//! line, and each answer is a line `ok HEX` or `refused TEXT`.
//!
//! Never: part of a build without the feature `insecure-rogue`, which implies `insecure-test-export` and is refused by release builds;
//! never listens unless `DSTACK_ROGUE_SOCKET` names a socket. Source: threshold.md §10, 5; architecture.md §2.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use dstack_protocol::command::Command;
use dstack_protocol::rpc::{PATH_PEER_ASK, PATH_PEER_CLOCK, PATH_PEER_GO, PATH_PEER_HEAD};
use dstack_protocol::{Seat, Wire as _};
use dstack_raft::RpcKind;
use dstack_raft::peers::Peers as RaftPeers;
use dstack_raft::rogue::{At, ballot, forged_append, forged_snapshot, is_granted, mute, withhold};
use dstack_threshold::node_key::NodeKey;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use crate::services::Services;

const PATIENCE: Duration = Duration::from_secs(5);

/// Serves the socket that the test named, if it did.
#[expect(clippy::disallowed_methods, reason = "a test's channel, not configuration")]
pub(crate) async fn run(services: Arc<Services>, raft_peers: Arc<RaftPeers>, node_key: Arc<NodeKey>) {
    let Ok(path) = std::env::var("DSTACK_ROGUE_SOCKET") else { return };
    tracing::error!("this node is built to LIE on command");
    let listener = match UnixListener::bind(Path::new(&path)) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "no rogue socket"),
    };
    while let Ok((stream, _)) = listener.accept().await {
        if let Err(error) = serve(&services, &raft_peers, &node_key, stream).await {
            tracing::warn!(reason = format!("{error:#}"), "rogue connection");
        }
    }
}

async fn serve(services: &Services, raft_peers: &RaftPeers, node_key: &NodeKey, stream: UnixStream) -> anyhow::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read).lines();
    while let Some(line) = lines.next_line().await? {
        let answer = match obey(services, raft_peers, node_key, &line).await {
            Ok(bytes) => format!("ok {}\n", hex::encode(bytes)),
            Err(error) => format!("refused {}\n", format!("{error:#}").replace('\n', " ")),
        };
        write.write_all(answer.as_bytes()).await?;
    }
    Ok(())
}

async fn obey(services: &Services, raft_peers: &RaftPeers, node_key: &NodeKey, line: &str) -> anyhow::Result<Vec<u8>> {
    let words: Vec<&str> = line.split(' ').collect();
    match *words.as_slice() {
        ["ask", to, body] => post(services, to, PATH_PEER_ASK, body).await,
        ["go", to, body] => post(services, to, PATH_PEER_GO, body).await,
        ["clock", to, body] => post(services, to, PATH_PEER_CLOCK, body).await,
        ["head", to, body] => post(services, to, PATH_PEER_HEAD, body).await,
        ["sign", message] => Ok(node_key.sign(&hex::decode(message)?).to_vec()),
        ["propose", command] => {
            let answer = services.member.log.propose(Command::decode(&hex::decode(command)?)?, PATIENCE).await?;
            Ok(answer.encode())
        }
        // Where no majority answers, the command stays in this node's log; nobody waits for more.
        ["leave", command] => {
            let _uncommitted = services.member.log.propose(Command::decode(&hex::decode(command)?)?, Duration::from_millis(300)).await;
            Ok(Vec::new())
        }
        ["withhold", withheld] => {
            withhold(withheld == "on");
            Ok(Vec::new())
        }
        ["twist", twists] => {
            dstack_actors::rogue::twist(twists == "on");
            Ok(Vec::new())
        }
        ["mute", seat_text, muted] => {
            mute(seat(seat_text)?, muted == "on");
            Ok(Vec::new())
        }
        // Heads that others signed and this node has not come to.
        ["heads"] => Ok(services.member.heads.early().iter().flat_map(dstack_protocol::Wire::encode).collect()),
        ["lead", to, term, prev_term, prev_leader, prev_index, command] => {
            let prev = At { term: prev_term.parse()?, leader: seat(prev_leader)?, index: prev_index.parse()? };
            let body = forged_append(services.member.seat, term.parse()?, prev, hex::decode(command)?)?;
            Ok(raft_peers.say(seat(to)?, RpcKind::Append, body, PATIENCE).await?)
        }
        // Asks for a vote, as a candidate whose log ends there.
        ["stand", to, term, last_term, last_leader, last_index] => {
            let last = At { term: last_term.parse()?, leader: seat(last_leader)?, index: last_index.parse()? };
            let answer = raft_peers.say(seat(to)?, RpcKind::Vote, ballot(services.member.seat, term.parse()?, last)?, PATIENCE).await?;
            if is_granted(&answer)? { Ok(Vec::new()) } else { bail!("no vote") }
        }
        // What this node applied, as a snapshot has it.
        ["state"] => Ok(services.member.raft.with_state(|machine| machine.snapshot().to_vec())?),
        ["snapshot", to, term, index, state] => {
            let voters = services.member.definition.genesis().seats.iter().map(|grant| grant.seat).collect();
            let mut answer = Vec::new();
            for chunk in forged_snapshot(services.member.seat, term.parse()?, index.parse()?, &voters, &hex::decode(state)?)? {
                answer = raft_peers.say(seat(to)?, RpcKind::Snapshot, chunk, PATIENCE).await?;
            }
            Ok(answer)
        }
        _ => bail!("not a command of a rogue: {line}"),
    }
}

async fn post(services: &Services, to: &str, path: &'static str, body: &str) -> anyhow::Result<Vec<u8>> {
    let answered = services.member.peers.post(seat(to)?, path, hex::decode(body)?, PATIENCE).await;
    Ok(answered?)
}

fn seat(text: &str) -> anyhow::Result<Seat> {
    text.parse().map(Seat).context("a seat is a number")
}
