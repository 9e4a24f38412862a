//! Tests of a compromised node as coordinator, holder and leader (threshold.md §10, 5).
//!
//! The node is a build that lies on command, whose measurement the genesis document of this test allows.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use dstack_processes::{Cluster, ClusterSpec, FORMING, MachineKind, until};
use dstack_protocol::codec::Reader;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::file::{Label, WrappedKey};
use dstack_protocol::intent_batch::IntentBatch;
use dstack_protocol::log::{BeaconBody, Reading, SignedTreeHead};
use dstack_protocol::release::{Ask, Go, Intent, KeyRequest, Mode, Out, ReleaseRequest};
use dstack_protocol::rpc::{ClockAsk, PATH_BEACON};
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode, UnixMillis, Wire as _};
use dstack_traffic::sealed::{SealedFile, label};
use tokio::runtime::Runtime;

use super::memory::exporting_node;
use crate::releases::audited;
use crate::scenarios::unexpected;
use crate::workload::{Session, Workload, check_values, get, refusal, registered, runtime};

/// Seat, and in a cluster as it formed also index, of the liar.
pub(crate) const LIAR: u16 = 3;
/// One signed head: label, version, members version, size, two roots, index, signature.
const SIGNED_HEAD_BYTES: usize = 13 + 1 + 8 + 8 + 32 + 32 + 2 + 64;

/// Control connection to the rogue node.
pub(crate) struct Rogue {
    stream: UnixStream,
    answers: BufReader<UnixStream>,
    cluster_id: ClusterId,
}

impl Rogue {
    pub(crate) fn connect(socket: &Path, cluster_id: ClusterId) -> Self {
        let stream = UnixStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        Self { answers: BufReader::new(stream.try_clone().unwrap()), stream, cluster_id }
    }

    /// One that signs nothing for a cluster.
    pub(crate) fn of(socket: &Path) -> Self {
        Self::connect(socket, ClusterId([0; 32]))
    }

    /// Sends a command, and returns its result or refusal.
    pub(crate) fn told(&mut self, line: &str) -> Result<Vec<u8>, String> {
        self.stream.write_all(format!("{line}\n").as_bytes()).unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        let (outcome, rest) = answer.trim_end_matches('\n').split_once(' ').unwrap();
        if outcome == "ok" { Ok(hex::decode(rest).unwrap()) } else { Err(rest.to_owned()) }
    }

    pub(crate) fn go(&mut self, to: u16, go: Go) -> Result<Out, String> {
        self.told(&format!("go {to} {}", hex::encode(go.encode()))).map(|bytes| Out::decode(&bytes).unwrap())
    }

    fn refused_go(&mut self, to: u16, go: Go, code: RefusalCode) {
        let refused = self.go(to, go).expect_err(code.text());
        assert!(refused.starts_with(code.text()), "want {code}, got {refused}");
    }

    /// Position of an intent that it commits.
    fn commit(&mut self, intent: &Intent) -> u64 {
        let command = self.in_the_name_of(LIAR, intent.clone());
        self.propose(&command).1
    }

    /// Proposes a command, and returns the outcome and position of its first leaf.
    pub(crate) fn propose(&mut self, command: &Command) -> (Option<RefusalCode>, u64) {
        let answer = self.told(&format!("propose {}", hex::encode(command.encode()))).unwrap();
        let outcome = CommandAnswer::decode(&answer).unwrap().outcomes[0];
        (RefusalCode::from_number(outcome.code), outcome.pos)
    }

    /// That intent in the name of a node, under the liar's own key.
    pub(crate) fn in_the_name_of(&mut self, coordinator: u16, intent: Intent) -> Command {
        let statements = if intent.mode == Mode::Client { vec![] } else { vec![[7; 32]] };
        let mut batch = IntentBatch { coordinator: NodeIndex(coordinator), sig: [0; 64], intents: vec![intent], statements };
        batch.sig = self.sign(&batch.signature().signed_bytes(&self.cluster_id));
        Command::Intents(batch)
    }

    pub(crate) fn sign(&mut self, message: &[u8]) -> [u8; 64] {
        self.told(&format!("sign {}", hex::encode(message))).unwrap().try_into().unwrap()
    }

    /// A beacon of its own making, with a reading that `with` gives in good faith. `random` makes it differ from another.
    fn beacon(&mut self, with: u16, previous: ClockAsk, random: u8) -> Result<Command, String> {
        self.beacon_at(with, previous, random, None)
    }

    /// The same, with `time` as its own reading.
    pub(crate) fn beacon_at(&mut self, with: u16, previous: ClockAsk, random: u8, time: Option<UnixMillis>) -> Result<Command, String> {
        let answer = self.told(&format!("clock {with} {}", hex::encode(previous.encode())))?;
        let (_, theirs) = Reading::read(&mut Reader::new(&answer)).unwrap();
        let mut own = Reading { index: NodeIndex(LIAR), unix_ms: time.unwrap_or(theirs.unix_ms.plus_ms(1)), rand: [random; 32], ..theirs };
        own.sig = self.sign(&own.signed_bytes(&self.cluster_id));
        Ok(Command::Beacon(BeaconBody { cluster_id: self.cluster_id, readings: vec![theirs, own] }))
    }
}

pub(crate) fn ask(session: &Session) -> Ask {
    ask_for(session, session.request())
}

fn ask_for(session: &Session, request: ReleaseRequest) -> Ask {
    let signed = session.signed(request);
    Ask {
        request: signed.request,
        sig: signed.sig,
        session_pos: session.beacon.beacon_pos,
        spki: session.identity.spki().to_vec(),
        evidence: session.identity.evidence().to_vec(),
        possession: None,
        ticket: None,
    }
}

#[test]
fn a_node_that_lies_gets_nothing_and_is_named() {
    let Some(program) = exporting_node() else { return };
    let spec = ClusterSpec { seat_programs: [(LIAR, program)].into(), ..ClusterSpec::default() };
    let mut cluster = Cluster::plan(&spec).unwrap();
    let socket = cluster.dir().join("rogue.sock");
    cluster.node(LIAR).environment.push(("DSTACK_ROGUE_SOCKET".to_owned(), socket.display().to_string()));
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));
    let mut rogue = Rogue::connect(&socket, web.pin.cluster_id);

    lying_coordinator(&mut cluster, &runtime, &web, &mut rogue);
    in_anothers_name(&mut cluster, &runtime, &web, &mut rogue);
    forged_files(&mut cluster, &runtime, &web, &mut rogue);
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
    wrong_partial(&mut cluster, &runtime, &web, &mut rogue, &keys);
    forking_leader(&mut cluster, &runtime, &web, &mut rogue);
}

/// As a coordinator it asks honest holders for partials that no committed intent is for.
fn lying_coordinator(cluster: &mut Cluster, runtime: &Runtime, web: &Workload, rogue: &mut Rogue) {
    let address = cluster.node(1).address;
    let ask = ask(&runtime.block_on(web.session(address)));
    let honest = ask.request.intent(NodeIndex(0));
    let size = |cluster: &mut Cluster| cluster.node(1).status().unwrap()["state"]["size"].as_u64().unwrap();
    let pos = size(cluster) - 1;
    for holder in [1, 2] {
        rogue.told(&format!("ask {holder} {}", hex::encode(ask.encode()))).unwrap();
        // Without an intent.
        rogue.refused_go(holder, Go { intent_id: honest.id(), pos }, RefusalCode::IntentUnknown);
    }
    // An intent that differs from the request: neither it nor the right one is answered.
    let mut other = honest.clone();
    other.key_requests.pop();
    let pos = rogue.commit(&other);
    for holder in [1, 2] {
        rogue.refused_go(holder, Go { intent_id: other.id(), pos }, RefusalCode::IntentUnknown);
        rogue.refused_go(holder, Go { intent_id: honest.id(), pos }, RefusalCode::IntentUnknown);
    }
    // The right intent, at another position.
    let pos = rogue.commit(&honest);
    for holder in [1, 2] {
        // A holder that has not come so far knows of no such intent at all.
        until("the holder to apply it", FORMING, || {
            let size = cluster.node(holder).status()?["state"]["size"].as_u64();
            if size > Some(pos) { Ok(()) } else { Err(unexpected(format!("{size:?}"))) }
        })
        .unwrap();
        rogue.refused_go(holder, Go { intent_id: honest.id(), pos: pos - 1 }, RefusalCode::IntentPosition);
        rogue.refused_go(holder, Go { intent_id: honest.id(), pos: pos + 1000 }, RefusalCode::NotYet);
        // Only what is on record is answered, and the liar cannot open it.
        assert_eq!(rogue.go(holder, Go { intent_id: honest.id(), pos }).unwrap().index, NodeIndex(holder));
    }
}

/// It records that another node combined keys: no node takes that into its state, whoever leads. What it signs itself names itself.
fn in_anothers_name(cluster: &mut Cluster, runtime: &Runtime, web: &Workload, rogue: &mut Rogue) {
    let address = cluster.node(1).address;
    let honest = ask(&runtime.block_on(web.session(address))).request.intent(NodeIndex(0));
    let combined = |req: u8, node: u16| Intent { req_hash: [req; 32], mode: Mode::Legacy, coordinator: NodeIndex(node), ..honest.clone() };
    let before = audited(cluster, 1);
    let foreign =
        [rogue.in_the_name_of(2, combined(1, 1)), rogue.in_the_name_of(1, combined(2, 1)), rogue.in_the_name_of(LIAR, combined(3, 1))];
    for lie in &foreign {
        assert_eq!(rogue.propose(lie).0, Some(RefusalCode::NotTheCoordinator), "{lie:?}");
    }
    let own = rogue.in_the_name_of(LIAR, combined(4, LIAR));
    let (refused, pos) = rogue.propose(&own);
    assert_eq!(refused, None);
    // Recorded, so it may have had keys for all that the log knows; it had none: no holder was asked, and none would answer.
    for holder in [1, 2] {
        rogue.refused_go(holder, Go { intent_id: combined(4, LIAR).id(), pos }, RefusalCode::IntentUnknown);
    }
    for seat in [1, 2] {
        until("the node to apply it", FORMING, || {
            let size = cluster.node(seat).status()?["state"]["size"].as_u64();
            if size > Some(pos) { Ok(()) } else { Err(unexpected(format!("{size:?}"))) }
        })
        .unwrap();
        let after = audited(cluster, seat);
        let of = |report: &serde_json::Value, node: u16| report["combined"][node.to_string()].as_u64().unwrap_or(0);
        assert_eq!(of(&after, LIAR), of(&before, LIAR) + 1, "{after}");
        assert_eq!([of(&after, 1), of(&after, 2)], [of(&before, 1), of(&before, 2)], "{after}");
        assert_eq!(after["intents"]["legacy"], serde_json::json!({"applied": 1, "rejected": 3}), "{after}");
    }
}

/// With a guest of its own, it records requests that an honest coordinator would refuse. Each holder checks the file itself.
fn forged_files(cluster: &mut Cluster, runtime: &Runtime, web: &Workload, rogue: &mut Rogue) {
    let genuine = SealedFile::new(&label(cluster.pin().unwrap(), web.app_id)).wrapped;
    let relabelled = WrappedKey { label: Label { version: 2, ..genuine.label.clone() }, ..genuine.clone() };
    let foreign_point = WrappedKey { u: web.pin.pk_prf, ..genuine.clone() };
    let session = runtime.block_on(web.session(cluster.node(1).address));
    for wrapped in [&relabelled, &foreign_point, &genuine] {
        let ask = ask_for(&session, ReleaseRequest { key_requests: vec![KeyRequest::for_file(wrapped)], ..session.request() });
        let intent = ask.request.intent(NodeIndex(0));
        let checked = [1, 2].map(|holder| rogue.told(&format!("ask {holder} {}", hex::encode(ask.encode()))));
        let pos = rogue.commit(&intent);
        for (holder, checked) in (1..).zip(checked) {
            let answer = until("the holder to apply it", FORMING, || match rogue.go(holder, Go { intent_id: intent.id(), pos }) {
                Err(refusal) if refusal.starts_with(RefusalCode::NotYet.text()) => Err(unexpected(refusal)),
                answer => Ok(answer),
            });
            assert_eq!(answer.unwrap().is_ok(), *wrapped == genuine, "{checked:?}");
            assert_eq!(checked.is_err_and(|refusal| refusal.starts_with(RefusalCode::FileInvalid.text())), *wrapped != genuine);
        }
    }
}

/// As a holder it answers with a wrong partial: the client names it, drops it, and has its keys and its file.
fn wrong_partial(cluster: &mut Cluster, runtime: &Runtime, web: &Workload, rogue: &mut Rogue, keys: &[String]) {
    rogue.told("twist on").unwrap();
    let (url, file) = (cluster.node(LIAR).url(), SealedFile::new(&label(cluster.pin().unwrap(), web.app_id)));
    let derive = || {
        let released = runtime.block_on(web.keys(&url));
        assert_eq!(check_values(&released), keys);
        released
    };
    let open = || runtime.block_on(async { file.open(&web.client(&url)).await }).unwrap();
    for release in [&derive as &dyn Fn() -> _, &open] {
        // Three are asked and the two quickest count: sooner or later the liar is one of them. Every release succeeds.
        let released = until("a partial of the liar", FORMING, || {
            let released = release();
            if released.bad.is_empty() { Err(unexpected(format!("holders {:?}", released.holders))) } else { Ok(released) }
        })
        .unwrap();
        assert_eq!(released.bad.iter().map(|bad| bad.index).collect::<Vec<_>>(), [NodeIndex(LIAR)]);
        assert!(!released.holders.contains(&NodeIndex(LIAR)), "{:?}", released.holders);
    }
    rogue.told("twist off").unwrap();
    assert!(runtime.block_on(web.keys(&url)).bad.is_empty());
}

/// It has itself elected by one node that hears of nobody else, and signs the head of that node's history as well as of the other's.
fn forking_leader(cluster: &mut Cluster, runtime: &Runtime, web: &Workload, rogue: &mut Rogue) {
    let leader = until("an honest leader", FORMING, || match cluster.leader()? {
        LIAR => {
            cluster.node(LIAR).pause()?;
            until("an election", FORMING, || {
                let leads = [1, 2].map(|seat| cluster.node(seat).status().is_ok_and(|status| status["raft"]["is_leader"] == true));
                if leads.contains(&true) { Ok(()) } else { Err(unexpected("no honest leader")) }
            })?;
            cluster.node(LIAR).resume()?;
            Err(unexpected("the liar leads"))
        }
        honest => Ok(honest),
    })
    .unwrap();
    let (victim, other) = (3 - leader, leader);

    until("the victim to apply the whole log", FORMING, || {
        let (own, leaders) = (cluster.node(victim).status()?, cluster.node(leader).status()?);
        if own["raft"]["applied_index"] == leaders["raft"]["last_index"] { Ok(()) } else { Err(unexpected(own)) }
    })
    .unwrap();

    // The leader dies, and no other node reaches the victim. A mere claim to lead does not make it follow.
    rogue.told(&format!("mute {victim} on")).unwrap();
    cluster.node(other).kill();
    let address = cluster.node(victim).address;
    let beacon = runtime.block_on(web.beacon(address));
    let previous = ClockAsk { prev_beacon_pos: beacon.beacon_pos, prev_beacon: beacon.beacon };
    let before = cluster.node(victim).status().unwrap();
    let (size, raft) = (before["state"]["size"].as_u64().unwrap(), &before["raft"]);
    let (term, last) = (raft["term"].as_u64().unwrap(), raft["last_index"].as_u64().unwrap());
    let forged = rogue.beacon(victim, previous, 1).unwrap();
    // In the same term, where its node id is the higher one: whoever is elected later comes after it.
    let lie = format!("lead {victim} {term} {term} {leader} {last} {}", hex::encode(forged.encode()));
    let refused = rogue.told(&lie).expect_err("a leader that nobody elected was followed");
    assert!(refused.contains("raft.unelected"), "{refused}");
    assert_eq!(cluster.node(victim).status().unwrap()["state"]["size"].as_u64(), Some(size));
    // One vote of three and its own are a majority: who is elected can fork the log, and is named for it.
    let stand = format!("stand {victim} {term} {term} {leader} {last}");
    until("the victim's vote", FORMING, || rogue.told(&stand).map(drop).map_err(unexpected)).unwrap();
    rogue.told(&lie).unwrap();
    let signed = until("the victim to sign the head of what it was told", FORMING, || {
        let bytes = rogue.told("heads").map_err(unexpected)?;
        let heads = bytes.chunks(SIGNED_HEAD_BYTES).map(SignedTreeHead::decode).collect::<Result<Vec<_>, _>>().map_err(unexpected)?;
        let own = heads.iter().copied().find(|signed| (signed.index.0, signed.head.size) == (victim, size + 1));
        own.ok_or_else(|| unexpected(format!("{heads:?}")))
    })
    .unwrap();
    let sig = rogue.sign(&signed.head.signed_bytes(&web.pin.cluster_id));
    let cosigned = SignedTreeHead { index: NodeIndex(LIAR), sig, ..signed };
    rogue.told(&format!("head {victim} {}", hex::encode(cosigned.encode()))).unwrap();
    assert_eq!(cluster.node(victim).status().unwrap()["certified_size"], size + 1, "the victim believes its history");

    // The other history: the same liar with the other node, while the victim hangs.
    cluster.node(victim).pause().unwrap();
    cluster.node(other).start().unwrap();
    cluster.resume_when_waiting(&[other]).unwrap();
    until("another head of that size to be certified", FORMING, || {
        if let Ok(command) = rogue.beacon(other, previous, 2) {
            let _not_if_another_came_first = rogue.told(&format!("propose {}", hex::encode(command.encode())));
        }
        let status = cluster.node(other).status()?;
        if status["certified_size"].as_u64() > Some(size) { Ok(()) } else { Err(unexpected(status)) }
    })
    .unwrap();

    // The cut heals. The new leader contradicts the victim, which asks for cosigned tree heads of what it signed, finds another one, and stops. It knows
    // who signed both.
    rogue.told(&format!("mute {victim} off")).unwrap();
    cluster.node(victim).resume().unwrap();
    let named = format!("signed by both sides: {LIAR}");
    let stopped = victim;
    until("the victim to stop and name the liar", FORMING, || {
        let status = cluster.node(victim).status()?;
        if status["fork"].as_str().is_some_and(|fork| fork.ends_with(&named)) { Ok(()) } else { Err(unexpected(status)) }
    })
    .unwrap();
    assert!(cluster.node(other).status().unwrap()["fork"].is_null());
    let evidence = std::fs::read_to_string(cluster.node(stopped).data_dir().join("FORK.txt")).unwrap();
    assert!(evidence.contains(&named), "{evidence}");
    assert!(cluster.node(stopped).check_ready().unwrap_err().to_string().contains("FORK"));
    let address = cluster.node(stopped).address;
    let (_, body) = runtime.block_on(async { get(&web.anonymous(address).await, PATH_BEACON).await });
    assert_eq!(refusal(&body).code, RefusalCode::Fork);
    assert!(cluster.node(stopped).runs(), "it keeps its evidence and waits for a human");
    comes_back(cluster, runtime, web, rogue, stopped);
}

/// By an operator's request the stopped node drops its log and serves again with the share that it kept.
fn comes_back(cluster: &mut Cluster, runtime: &Runtime, web: &Workload, rogue: &mut Rogue, stopped: u16) {
    let pid = cluster.node(stopped).pid();
    let share = cluster.node(stopped).status().unwrap()["share"].clone();
    let rejoin = |cluster: &Cluster, seat: u16, flag: &str| {
        let mut command = cluster.dstack().unwrap();
        command.args(["cluster", "rejoin", &seat.to_string(), flag, "--genesis"]).arg(cluster.genesis());
        command.arg("--key").arg(&cluster.operators[0].key).output().unwrap()
    };
    let sound = 3 - stopped;
    assert!(!rejoin(cluster, sound, "--yes").status.success(), "a node that did not stop keeps its log");
    assert!(rejoin(cluster, stopped, "--dry-run").stdout.ends_with(b"state=dry-run\n"));
    let said = rejoin(cluster, stopped, "--yes");
    assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    until("the node to serve again", FORMING, || cluster.node(stopped).check_ready()).unwrap();
    let status = cluster.node(stopped).status().unwrap();
    assert_eq!((&status["share"], &status["fork"]), (&share, &serde_json::Value::Null), "{status}");
    assert_eq!(cluster.node(stopped).pid(), pid, "the same process: its share was never on a disk");
    assert!(cluster.node(stopped).data_dir().join("aside-1/FORK.txt").exists());
    // Without the liar the two honest nodes have the keys.
    rogue.told(&format!("mute {stopped} on")).unwrap();
    cluster.node(LIAR).pause().unwrap();
    let url = cluster.node(stopped).url();
    until("keys from the two honest nodes", FORMING, || {
        let released = runtime.block_on(web.keys(&url));
        if check_values(&released).is_empty() { Err(unexpected("none")) } else { Ok(()) }
    })
    .unwrap();
}
