//! Sizes and rates of a run.
//!
//! Each seed draws its own, because a bug that needs a slow disk stays hidden while disks are always faster than the network.
//! Source: Groce et al., "Swarm Testing", ISSTA 2012.

use dstack_protocol::{RootTag, Seat};

use crate::random::{between, chance, pick};

const WITHOUT_ECDSA: &[RootTag] = &[RootTag::Prf, RootTag::Ca, RootTag::Enc];

/// World `lifecycle` begins at this seed, so that the lower ones keep the runs that the planted bugs and past failures refer to.
pub(crate) const LIFECYCLE_FROM: u64 = 1_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum WorldKind {
    /// Members without roots: Raft, the state machine, storage, admission, beacons and governance
    Raft,
    /// Also key generation, resharing and releases in all modes
    Cluster,
    /// Also changes of the roster and new generations of the roots
    Lifecycle,
}

impl WorldKind {
    pub(crate) fn of(seed: u64) -> Self {
        match seed % 4 {
            0 => Self::Cluster,
            2 if seed >= LIFECYCLE_FROM => Self::Lifecycle,
            _ => Self::Raft,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) nodes: u16,
    /// Further machines, which rosters may give the seats above `nodes`.
    pub(crate) reserve: u16,
    /// Empty in world `raft`.
    pub(crate) roots: &'static [RootTag],
    /// Whether operators replace the roots again and again.
    pub(crate) rotates: bool,
    pub(crate) liar: Option<Seat>,
    /// The seats up to this number have no sealing key, so each restart costs them their key, log and shares. The liar always has one.
    pub(crate) keyless: u16,
    pub(crate) timelock_s: u64,
    pub(crate) log_kept_entries: u64,
    pub(crate) latency_ms_max: u64,
    pub(crate) flush_ms_max: u64,
    /// Percentage of blocking work that lets other tasks overtake it.
    pub(crate) late_work_percent: u64,
    /// Longest pause of a client between two operations.
    pub(crate) think_ms_max: u64,
    pub(crate) checkpoint_percent: u64,
    pub(crate) refresh_percent: u64,
    /// In the kill table, the number of port calls that the victim survives.
    pub(crate) fatal_call: Option<u64>,
}

impl Plan {
    /// The starting points of stories.
    pub(crate) const RAFT: Self = Self {
        nodes: 3,
        reserve: 0,
        roots: &[],
        rotates: false,
        liar: None,
        keyless: 0,
        timelock_s: 0,
        log_kept_entries: 1000,
        latency_ms_max: 0,
        flush_ms_max: 1,
        late_work_percent: 0,
        think_ms_max: 300,
        checkpoint_percent: 0,
        refresh_percent: 0,
        fatal_call: None,
    };
    pub(crate) const CLUSTER: Self = Self { roots: &[RootTag::Prf], ..Self::RAFT };

    pub(crate) fn draw(kind: WorldKind) -> Self {
        let plan = Self::draw_static(kind != WorldKind::Raft);
        if kind != WorldKind::Lifecycle {
            return plan;
        }
        let (reserve, rotates) = pick(&[(3, false), (0, true), (3, true)]);
        // Each newcomer would cost more ECDSA setups, and the attacks assume the founders and generation 0.
        let roots = if reserve > 0 { &plan.roots[..plan.roots.len().min(2)] } else { plan.roots };
        Self { nodes: plan.nodes.min(5), reserve, roots, rotates, liar: None, ..plan }
    }

    /// Draws a plan whose seats and roots never change.
    fn draw_static(has_roots: bool) -> Self {
        let nodes = pick(&[3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
        Self {
            nodes,
            reserve: 0,
            roots: match has_roots {
                false => &[],
                // The pairwise setups of threshold ECDSA take as long as several whole runs.
                true if nodes == 3 && chance(3) => &RootTag::ALL,
                true if chance(25) => WITHOUT_ECDSA,
                true => &[RootTag::Prf],
            },
            rotates: false,
            liar: chance(30).then(|| Seat(between(1, nodes.into()) as u16)),
            keyless: pick(&[0, 0, 0, 0, 1, u16::MAX]),
            timelock_s: pick(&[0, 0, 1, 2]),
            log_kept_entries: pick(&[0, 0, 3, 20, 1000]),
            latency_ms_max: pick(&[0, 0, 5, 25]),
            flush_ms_max: pick(&[1, 1, 10, 30]),
            late_work_percent: pick(&[0, 20, 100]),
            think_ms_max: pick(&[100, 300, 1000]),
            checkpoint_percent: pick(&[0, 3, 15]),
            refresh_percent: if has_roots { pick(&[0, 5, 15]) } else { 0 },
            fatal_call: None,
        }
    }

    pub(crate) fn machines(&self) -> impl Iterator<Item = Seat> {
        (1..=self.nodes + self.reserve).map(Seat)
    }

    pub(crate) fn seals(&self, seat: Seat) -> bool {
        seat.0 > self.keyless || self.liar == Some(seat)
    }

    pub(crate) fn threshold(&self) -> u16 {
        self.nodes / 2 + 1
    }
}
