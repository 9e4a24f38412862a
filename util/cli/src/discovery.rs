//! Discovery of the present nodes of a cluster, from a folder that may be years old.
//!
//! Any attested machine may supply a [`NodesAnswer`], because the operators' signatures prove its rosters. The filled seats are not signed,
//! so they are taken from a majority of the serving machines of the newest roster. They decide which unlisted seats still count as
//! leaving, and how many nodes must agree while the cluster grows.
//!
//! Never: lowers that number below what the folder remembers, unless the operators signed a smaller roster. Source: ADR 0055.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dstack_attest::{CollateralBundle, VerifiedIdentity};
use dstack_protocol::genesis::Genesis;
use dstack_protocol::rpc::{NodesAnswer, PATH_COLLATERAL, PATH_NODES};
use dstack_protocol::{Seat, Wire as _};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::cluster::ClusterFolder;
use crate::nodes::Nodes;

/// Time after which the command goes on with the answers that it has.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of the request to one address.
struct Heard {
    address: String,
    identity: Option<Arc<VerifiedIdentity>>,
    filled: Option<Vec<Seat>>,
}

/// Brings `folder` and its files up to date, and returns the addresses to use. `scout` connects to any machine with valid evidence.
pub(crate) async fn discover(scout: &Nodes, folder: &mut ClusterFolder, named: &[String]) -> Vec<String> {
    learn_endorsements(scout, folder, named).await;
    let ask = async |address: String| {
        let reply = scout.call(&address, "GET", PATH_NODES, Vec::new()).await;
        let (identity, answer) = (reply.identity, reply.outcome.ok().and_then(|answer| NodesAnswer::decode(&answer.body).ok()));
        (address, identity, answer)
    };
    let (mut asked, mut open, mut heard) = (BTreeSet::new(), FuturesUnordered::new(), Vec::<Heard>::new());
    let (mut has_news, mut until) = (false, Instant::now() + TIMEOUT);
    loop {
        open.extend(addresses(folder, named, &BTreeSet::new()).into_iter().filter(|address| asked.insert(address.clone())).map(ask));
        let are_named_known = is_exclusive(folder, named) || named.iter().all(|name| heard.iter().any(|it| it.address == *name));
        if are_named_known && witnesses(folder, &heard).len() >= usize::from(folder.directory.roster().threshold()) {
            break;
        }
        let Ok(Some((address, identity, answer))) = timeout_at(until, open.next()).await else { break };
        if answer.as_ref().is_some_and(|answer| folder.directory.extend(&answer.proof) == Ok(true)) {
            (has_news, until) = (true, Instant::now() + TIMEOUT);
        }
        // A node that does not serve leaves out its own seat, and does not know which others are filled.
        let filled = answer.filter(|answer| answer.seats.contains(&answer.own)).map(|answer| answer.seats);
        heard.push(Heard { address, identity, filled });
    }

    let at_named = heard.iter().filter(|it| named.contains(&it.address)).filter_map(|it| it.identity.as_ref());
    let reached: BTreeSet<Seat> =
        at_named.filter_map(|identity| Some(folder.directory.grant_of(identity.platform_identity())?.seat)).collect();
    let witnesses = witnesses(folder, &heard);
    // Without a witness only the operator can say which former machines still run.
    folder.filled = if witnesses.is_empty() { reached.clone() } else { majority(&witnesses) };
    let remembered = folder.threshold;
    folder.threshold = threshold(remembered, folder.filled.len(), folder.directory.roster().threshold());
    // A folder that cannot be written is brought up to date again by the next command.
    if has_news {
        let _read_only = folder.save_roster();
    }
    if folder.threshold != remembered && witnesses.len() >= usize::from(folder.threshold) {
        let _read_only = folder.save_threshold();
    }
    addresses(folder, named, &reached)
}

/// Adds the endorsements that the nodes have pinned since the folder's collateral, without which a node on a new firmware of Google has no
/// image name. Each is verified when it is used. They are not saved, so a liar cannot displace the folder's own for good.
async fn learn_endorsements(scout: &Nodes, folder: &mut ClusterFolder, named: &[String]) {
    if folder.collateral.x509().endorsements.is_empty() {
        return;
    }
    let addresses = addresses(folder, named, &BTreeSet::new());
    let asked: FuturesUnordered<_> = addresses.iter().map(|address| scout.get(address, PATH_COLLATERAL)).collect();
    let bundles = asked.filter_map(async |answer| CollateralBundle::parse(&answer.ok()?.body).ok());
    let bundles: Vec<_> = bundles.take(folder.threshold.into()).take_until(tokio::time::sleep(TIMEOUT)).collect().await;
    let pool = folder.collateral.x509().clone().with_endorsements(bundles.iter().flat_map(|bundle| &bundle.x509().endorsements));
    if let Ok(bundle) = pool.and_then(|pool| CollateralBundle::compose(folder.collateral.tdx_platforms(), &pool)) {
        folder.collateral = bundle;
    }
}

/// The named addresses, and unless they are exclusive those of the seats that were not `reached` at one of them.
pub(crate) fn addresses(folder: &ClusterFolder, named: &[String], reached: &BTreeSet<Seat>) -> Vec<String> {
    let mut addresses = named.to_vec();
    for grant in folder.seats().filter(|grant| !is_exclusive(folder, named) && !reached.contains(&grant.seat)) {
        // A successor may have the address of the seat that it replaces.
        if !addresses.contains(&grant.address) {
            addresses.push(grant.address.clone());
        }
    }
    addresses
}

/// Whether only the named addresses are used. Once the roster has changed, fewer than `t` of them are just places to start from.
fn is_exclusive(folder: &ClusterFolder, named: &[String]) -> bool {
    !named.is_empty() && (folder.directory.version() == 0 || named.len() >= usize::from(folder.threshold))
}

/// The filled seats according to each host of the newest roster that reported them.
fn witnesses(folder: &ClusterFolder, heard: &[Heard]) -> Vec<Vec<Seat>> {
    let by_seat = heard.iter().filter_map(|it| {
        let identity = it.identity.as_ref().filter(|identity| folder.accepts(identity).is_ok())?;
        let listing = folder.directory.roster().listing(folder.seat_of(identity)?)?;
        Some((listing.grant.seat, (identity.device_id(), it.filled.clone()?)))
    });
    by_seat.collect::<BTreeMap<_, _>>().into_values().collect::<BTreeMap<_, _>>().into_values().collect()
}

fn majority(witnesses: &[Vec<Seat>]) -> BTreeSet<Seat> {
    let has_majority = |seat: &Seat| witnesses.iter().filter(|filled| filled.contains(seat)).count() > witnesses.len() / 2;
    witnesses.iter().flatten().copied().filter(has_majority).collect()
}

/// The threshold of the roster cannot be demanded at once, because its new members may not be admitted yet.
fn threshold(remembered: u16, filled: usize, of_roster: u16) -> u16 {
    Genesis::threshold_for(u16::try_from(filled).unwrap_or(u16::MAX)).max(remembered).min(of_roster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threshold_rises_with_the_admissions_and_falls_only_with_the_roster() {
        assert_eq!([3, 4, 5, 6, 7].map(|filled| threshold(2, filled, 4)), [2, 3, 3, 4, 4]);
        assert_eq!([0, 3, 64].map(|claimed| threshold(4, claimed, 4)), [4, 4, 4]);
        assert_eq!(threshold(4, 7, 2), 2);
    }

    #[test]
    fn one_witness_neither_revives_a_seat_nor_hides_one() {
        let seats = |numbers: &[u16]| numbers.iter().copied().map(Seat).collect::<Vec<_>>();
        let filled = majority(&[seats(&[1, 4]), seats(&[2, 3, 4]), seats(&[2, 3, 4])]);
        assert_eq!(Vec::from_iter(filled), seats(&[2, 3, 4]));
    }
}
