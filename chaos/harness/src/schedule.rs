//! The schedule of faults, which depends only on the options of a run.

use std::time::Duration;

use anyhow::Context as _;
use dstack_protocol::Seat;
use dstack_protocol::codec::sha256;
use dstack_rules::Event;

use crate::faults::{Fault, Scope, Target};
use crate::testbed::Testbed;

/// One fault, or two that overlap, and the rest after them.
pub(crate) struct Round {
    cards: Vec<Card>,
    hold: Duration,
    rest: Duration,
}

struct Card {
    fault: Fault,
    /// The victim's seat, counted from the leader's.
    after_leader: usize,
    variant: usize,
}

/// Deals rounds until they fill `length`. No fault comes again before the whole deck has been dealt.
pub(crate) fn deal(deck: &[Fault], nodes: u16, seed: u64, length: Duration) -> Vec<Round> {
    let mut draws = 0_u64;
    let mut below = |bound: usize| {
        draws += 1;
        let [high, low, ..] = sha256(&[&seed.to_be_bytes(), &draws.to_be_bytes()]);
        usize::from(u16::from_be_bytes([high, low])) % bound
    };
    let followers = usize::from(nodes) - 1;
    let (mut rounds, mut left, mut filled) = (Vec::new(), Vec::new(), Duration::ZERO);
    while filled < length {
        if left.is_empty() {
            left = deck.to_vec();
        }
        let fault = left.swap_remove(below(left.len()));
        let after_leader = if below(2) == 0 { 0 } else { 1 + below(followers) };
        let mut cards = vec![Card { fault, after_leader, variant: below(VARIANTS) }];
        if fault.scope == Scope::Shared && !left.is_empty() && below(2) == 0 {
            let index = below(left.len());
            if left.get(index).is_some_and(|second| second.scope == Scope::Shared) {
                let after_leader = after_leader + 1 + below(followers);
                cards.push(Card { fault: left.swap_remove(index), after_leader, variant: below(VARIANTS) });
            }
        }
        let [hold, rest] = [3000 + below(2000), 1500 + below(1000)].map(|ms| Duration::from_millis(ms as u64));
        filled += hold + rest;
        rounds.push(Round { cards, hold, rest });
    }
    rounds
}

impl Round {
    /// Rests, injects the faults, and heals them. Afterwards every node has been started again.
    /// `before_faults` gets the newest epoch, just before the faults begin.
    pub(crate) fn play(&self, testbed: &mut Testbed, before_faults: impl FnOnce(u64)) -> anyhow::Result<()> {
        testbed.wait(self.rest)?;
        let (recorder, seats) = (testbed.recorder.clone(), testbed.seats());
        // Every node has opened its store by now, but it need not have caught up, and there may be no leader.
        let (mut leader, mut epoch) = ((0, 0), 0);
        for (position, seat) in seats.iter().enumerate() {
            let status = testbed.until(*seat, "answer", |_| true)?;
            let raft = status.raft;
            epoch = status.epoch().max(epoch);
            leader = if raft.is_leader { leader.max((raft.term, position)) } else { leader };
        }
        before_faults(epoch);
        let mut active = Vec::new();
        for &Card { fault: Fault { name, inject, .. }, after_leader, variant } in &self.cards {
            let mut others = seats.clone();
            others.rotate_left((leader.1 + after_leader) % seats.len());
            let target = Target { id: recorder.id(), seat: others.remove(0), others, variant };
            let record_start = recorder.reserve();
            let injection = inject(testbed, &target).with_context(|| format!("cannot inject `{name}`"))?;
            recorder.say(&format!("{name} {:?}: {}", injection.nodes, injection.detail));
            let nodes = injection.nodes.into_iter().map(Seat).collect();
            record_start(Event::Fault { id: target.id, name, nodes, detail: injection.detail });
            active.push((target.id, name, injection.heal));
        }
        testbed.wait(self.hold)?;
        for (id, name, heal) in active {
            let (count, unit) = heal(testbed).with_context(|| format!("cannot heal `{name}`"))?;
            recorder.say(&format!("  {name} {}, {unit}: {count}", if count > 0 { "hit" } else { "had no effect" }));
            if count > 0 {
                recorder.record(Event::Hit { id });
            }
            recorder.record(Event::Healed { id });
        }
        testbed.start(&seats)
    }
}

/// A multiple of every number of variants that a fault has.
const VARIANTS: usize = 60;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::faults::FAULTS;

    fn two_minutes(seed: u64) -> Vec<Round> {
        deal(&FAULTS, 3, seed, Duration::from_secs(120))
    }

    fn names(seed: u64) -> Vec<&'static str> {
        two_minutes(seed).iter().flat_map(|round| &round.cards).map(|card| card.fault.name).collect()
    }

    #[test]
    fn two_minutes_deal_every_fault_in_an_order_that_the_seed_fixes() {
        for seed in 0..100 {
            assert_eq!(names(seed)[..16].iter().collect::<BTreeSet<_>>().len(), 16);
            assert_eq!(names(seed), names(seed));
            assert_ne!(names(seed), names(seed + 1));
        }
    }

    #[test]
    fn only_shared_faults_overlap_and_their_victims_differ() {
        let pairs: Vec<Round> = (0..100).flat_map(two_minutes).filter(|round| round.cards.len() > 1).collect();
        assert!(pairs.len() > 100);
        for Round { cards, .. } in pairs {
            assert!(cards.iter().all(|card| card.fault.scope == Scope::Shared));
            assert_ne!(cards[0].after_leader % 3, cards[1].after_leader % 3);
        }
    }
}
