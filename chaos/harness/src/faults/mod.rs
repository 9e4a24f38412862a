//! The table of faults.
//!
//! Never: replaces a fault that this machine cannot inject by another one. Source: docs/chaos.md.

mod disk;
mod injection;
mod liar;
mod links;
mod process;

use anyhow::{bail, ensure};

use self::Scope::{Alone, Shared};
use self::injection::Injection;
pub(crate) use self::injection::Target;
use crate::host;
use crate::testbed::{LIBFAKETIME, Testbed};

#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) scope: Scope,
    /// The programs, libraries and devices that it needs.
    needs: &'static [&'static str],
    pub(crate) inject: fn(&mut Testbed, &Target) -> anyhow::Result<Injection>,
}

/// Whether a fault may overlap with another one that has a different victim.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scope {
    Shared,
    Alone,
}

pub(crate) const FAULTS: [Fault; 16] = [
    Fault { name: "kill", scope: Shared, needs: &[], inject: process::kill },
    Fault { name: "pause", scope: Shared, needs: &["ss"], inject: process::pause },
    Fault { name: "sigterm", scope: Shared, needs: &[], inject: process::sigterm },
    Fault { name: "kill-all", scope: Alone, needs: &[], inject: process::kill_all },
    Fault { name: "clock-jump", scope: Shared, needs: &[LIBFAKETIME], inject: process::clock_jump },
    Fault { name: "starved-cpu", scope: Shared, needs: &["chrt", "taskset", "/proc/self/schedstat"], inject: process::starve },
    Fault { name: "cut", scope: Shared, needs: &["nft"], inject: links::cut },
    Fault { name: "one-way-cut", scope: Shared, needs: &["nft"], inject: links::one_way_cut },
    Fault { name: "bridge", scope: Shared, needs: &["nft"], inject: links::bridge },
    Fault { name: "loss", scope: Shared, needs: &["nft"], inject: links::loss },
    Fault { name: "flapping", scope: Shared, needs: &["nstat"], inject: links::flap },
    Fault { name: "delay", scope: Shared, needs: &["dpipe", "vde_plug", "wirefilter", "/dev/net/tun"], inject: links::delay },
    Fault { name: "power-cut", scope: Alone, needs: &["xfs_io"], inject: disk::power_cut },
    Fault { name: "full-disk", scope: Shared, needs: &[], inject: disk::fill },
    Fault { name: "failing-fsync", scope: Shared, needs: &["strace"], inject: disk::fail_fsync },
    Fault { name: "restored-disk", scope: Alone, needs: &[], inject: disk::restore },
];

const ATTACKS: [Fault; 2] = [
    Fault { name: "wrong-partials", scope: Alone, needs: &[], inject: liar::wrong_partials },
    Fault { name: "forged-append", scope: Alone, needs: &[], inject: liar::forged_append },
];

/// The faults with these names, or all if there is no name. Fails if this machine lacks what one of them needs.
pub(crate) fn deck(names: &[String], with_liar: bool) -> anyhow::Result<Vec<Fault>> {
    let mut deck: Vec<Fault> = FAULTS.into_iter().chain(ATTACKS.into_iter().filter(|_| with_liar)).collect();
    let known: Vec<&str> = deck.iter().map(|fault| fault.name).collect();
    for name in names {
        ensure!(known.contains(&name.as_str()), "there is no fault `{name}`; choose from {}", known.join(","));
    }
    deck.retain(|fault| names.is_empty() || names.iter().any(|name| name == fault.name));
    let missing = |fault: &Fault| fault.needs.iter().find(|need| host::find(need).is_none());
    if let Some((name, need)) = deck.iter().find_map(|fault| Some((fault.name, missing(fault)?))) {
        let possible: Vec<&str> = deck.iter().filter(|fault| missing(fault).is_none()).map(|fault| fault.name).collect();
        bail!("this machine cannot inject `{name}`, because it has no {need}; it can run --faults {}", possible.join(","));
    }
    Ok(deck)
}
