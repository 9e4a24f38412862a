//! Attacks by the node that runs the `insecure-rogue` build, which lies on command.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;

use anyhow::Context as _;
use dstack_processes::ENDING;
use dstack_protocol::Wire as _;
use dstack_protocol::command::Command;
use dstack_rules::Event;

use super::injection::{Injection, Target};
use crate::testbed::{Testbed, file};

pub(super) fn wrong_partials(testbed: &mut Testbed, _: &Target) -> anyhow::Result<Injection> {
    let liar = testbed.liar.context("no liar")?;
    testbed.recorder.bad_partials.store(0, Ordering::Relaxed);
    tell(liar, "twist on")?;
    Ok(Injection::new(&[liar], "every partial is wrong", move |testbed| {
        tell(liar, "twist off")?;
        Ok((testbed.recorder.bad_partials.load(Ordering::Relaxed), "partials rejected by clients"))
    }))
}

/// Sends each honest node an entry, as the leader of a term in which nobody has voted.
pub(super) fn forged_append(testbed: &mut Testbed, _: &Target) -> anyhow::Result<Injection> {
    let liar = testbed.liar.context("no liar")?;
    let (command, mut refused) = (hex::encode(Command::Checkpoint.encode()), 0);
    for seat in testbed.seats().into_iter().filter(|seat| *seat != liar) {
        let raft = testbed.until(seat, "have a leader", |status| status.raft.leader.is_some())?.raft;
        let (term, leader, last) = (raft.term + 100, raft.leader.unwrap_or(0), raft.last_index.unwrap_or(0));
        let answer = tell(liar, &format!("lead {seat} {term} {} {leader} {last} {command}", raft.term))?;
        refused += u64::from(answer.contains("raft.unelected"));
        if answer.starts_with("ok") {
            let detail = format!("node {seat} accepted an append of term {term} from a leader that nobody elected");
            testbed.recorder.record(Event::Breach { attack: "forged-append", detail });
        }
    }
    Ok(Injection::new(&[liar], "appends without an election", move |_| Ok((refused, "appends refused as unelected"))))
}

/// Sends a command to the liar, and returns its answer.
fn tell(liar: u16, command: &str) -> anyhow::Result<String> {
    let mut stream = UnixStream::connect(file(liar, "rogue"))?;
    stream.set_read_timeout(Some(ENDING))?;
    writeln!(stream, "{command}")?;
    Ok(BufReader::new(stream).lines().next().context("the liar does not answer")??)
}
