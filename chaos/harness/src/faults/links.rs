//! Faults of the network. Partitions and loss affect only traffic between nodes, so clients still reach a node that is cut off.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context as _, anyhow};

use super::injection::{Injection, Target};
use crate::host::{run, spawn};
use crate::network::address;
use crate::testbed::Testbed;

/// Separates the victim, or the largest minority, from the rest.
pub(super) fn cut(_: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let (companions, rest) = target.others.split_at(target.choose([0, target.others.len() / 2 - 1]));
    let minority = [&[target.seat], companions].concat();
    drop_packets(target, &minority, &format!("separated from {rest:?}"), &both_ways(&minority, rest))
}

pub(super) fn one_way_cut(_: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let [sent, received] = both_ways(&[target.seat], &target.others);
    let (detail, packets) = target.choose([("cannot send", sent), ("cannot receive", received)]);
    drop_packets(target, &[target.seat], detail, &[packets])
}

/// Separates two halves that both still reach one node.
pub(super) fn bridge(_: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let (middle, others) = target.others.split_first().context("no other node")?;
    let (companions, right) = others.split_at(others.len() / 2);
    let left = [&[target.seat], companions].concat();
    drop_packets(target, &left, &format!("separated from {right:?}, while all reach {middle}"), &both_ways(&left, right))
}

pub(super) fn loss(_: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let percent = target.choose([10, 25, 50]);
    let packets = both_ways(&[target.seat], &target.others).map(|packets| format!("{packets} numgen random mod 100 < {percent}"));
    drop_packets(target, &[target.seat], &format!("{percent} % of the packets"), &packets)
}

/// The nftables matches for packets from `left` to `right`, and for those back.
fn both_ways(left: &[u16], right: &[u16]) -> [String; 2] {
    let set = |seats: &[u16]| seats.iter().map(|seat| address(*seat).to_string()).collect::<Vec<_>>().join(", ");
    [(left, right), (right, left)].map(|(from, to)| format!("ip saddr {{ {} }} ip daddr {{ {} }}", set(from), set(to)))
}

fn drop_packets(target: &Target, nodes: &[u16], detail: &str, matches: &[String]) -> anyhow::Result<Injection> {
    let table = format!("table bridge fault{}", target.id);
    let rules: String = matches.iter().map(|packets| format!("{packets} counter drop; ")).collect();
    run(&format!("nft {table} {{ chain links {{ type filter hook forward priority 0; {rules} }}; }}"))?;
    Ok(Injection::new(nodes, detail, move |_| {
        let dropped = sum_after("packets", &run(&format!("nft list {table}"))?);
        run(&format!("nft delete {table}"))?;
        Ok((dropped, "packets dropped"))
    }))
}

/// Takes the victim's link down and up, at intervals around the election timeout.
pub(super) fn flap(_: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let (seat, interval) = (target.seat, Duration::from_millis(target.choose([400, 800, 1300])));
    let nstat = format!("nsenter --net=/run/netns/node{seat} nstat --ignore --noupdate TcpRetransSegs");
    let retransmitted = move || run(&nstat).map(|counters| sum_after("TcpRetransSegs", &counters));
    let before = retransmitted()?;
    let (stop, stopped) = channel::<()>();
    let flapping = std::thread::spawn(move || {
        for state in ["down", "up"].into_iter().cycle() {
            run(&format!("ip link set node{seat} {state}"))?;
            if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        run(&format!("ip link set node{seat} up"))
    });
    Ok(Injection::new(&[seat], &format!("every {interval:?}"), move |_| {
        drop(stop);
        flapping.join().map_err(|_| anyhow!("the thread panicked"))??;
        Ok((retransmitted()? - before, "segments retransmitted"))
    }))
}

/// Moves the victim to a second bridge, which wirefilter connects to the first. Unlike netem, this needs no optional queueing discipline.
pub(super) fn delay(testbed: &mut Testbed, &Target { seat, .. }: &Target) -> anyhow::Result<Injection> {
    if testbed.delay_line.is_none() {
        run("ip link add wan up type bridge")?;
        for (tap, bridge) in [("near", "lan"), ("far", "wan")] {
            run(&format!("ip tuntap add {tap} mode tap"))?;
            run(&format!("ip link set {tap} master {bridge} up"))?;
            // A learned address would be stale when its node moves.
            run(&format!("ip link set {tap} type bridge_slave learning off"))?;
        }
        testbed.delay_line = Some(spawn("wirefilter", "dpipe vde_plug tap://near = wirefilter -d 100+50 = vde_plug tap://far")?);
    }
    let delayed = || std::fs::read_to_string("/proc/self/net/dev").map(|counters| sum_after("near:", &counters));
    let before = delayed()?;
    run(&format!("ip link set node{seat} master wan"))?;
    Ok(Injection::new(&[seat], "50 to 150 ms in each direction", move |testbed| {
        run(&format!("ip link set node{seat} master lan"))?;
        testbed.delay_line.iter_mut().try_for_each(|line| line.check_running())?;
        Ok((delayed()? - before, "bytes delayed"))
    }))
}

/// The sum of the numbers that follow `label` in `text`.
fn sum_after(label: &str, text: &str) -> u64 {
    text.split(label).skip(1).filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok()).sum()
}
