//! The checks of an action against the cluster's state, before an operator signs it.
//!
//! The nodes apply whatever enough operators sign, and they cannot tell a slip from a decision. So the proposer's tool and that of each
//! approver look for the slips that would lose keys, data or control. Each is refused with a sentence that says what would be lost, unless
//! `--accept` names it. Source: ADR 0080.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use dstack_ledger::seating::Standing;
use dstack_protocol::generation::Move;
use dstack_protocol::governance::{Action, ActionKind, Object, OperatorsBody};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::printable::line;
use dstack_protocol::roster::Roster;
use dstack_protocol::{AppId, Generation, Seat, Wire as _};
use serde_json::Value;

use super::progress::{Progress, leaves_no_node, revocation_impact, unknown_impact};
use super::{registry, roster};
use crate::cluster::{ClusterFolder, backup_warning, seat_list, survey};
use crate::failure::{CommandResult, Failure};
use crate::nodes::{ADVICE_TIMEOUT, COMMAND_TIMEOUT, Nodes, block_on};
use crate::operator::proof::Proof;

/// A likely slip that an operator may also mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Risk {
    /// A new app id has the name or a compose hash of another app, and gets other keys.
    SeparateApp,
    /// A seat moves to an address at which this machine does not reach its node.
    UnreachedAddress,
    /// A seat leaves whose node runs, while one stays whose node does not answer.
    SilentMember,
    /// Too few keys of a new list of operators are known to sign.
    UnprovenOperators,
    /// A revocation names every node.
    NoNodeLeft,
    /// A move pins an id that no app has.
    UnknownApp,
    /// A policy lowers the minimum version of a sealed file.
    OlderSecrets,
    /// Guests still open files of a generation that is to be destroyed.
    SealedFiles,
}

/// The risks that the operator takes.
#[derive(Args, Debug, Clone)]
pub(crate) struct Accepted {
    /// Go on despite the risk that a refusal has named; --yes accepts none.
    #[arg(long = "accept", value_name = "RISK", value_delimiter = ',', hide_possible_values = true)]
    risks: Vec<Risk>,
}

struct Finding {
    risk: Risk,
    /// What would be lost.
    what: String,
    /// What was probably meant.
    instead: String,
}

/// Returns further lines for `signer` to read. An operator who signs offline gets only the checks that need no node.
pub(super) fn review(nodes: &Nodes, action: &Action, signer: &[u8; 32], accepted: &Accepted) -> CommandResult {
    if action.kind != ActionKind::SetOperators {
        return review_against_nodes(nodes, action, accepted);
    }
    let next = OperatorsBody::decode(&action.body).map_err(undecodable)?;
    Ok(of_operators(&nodes.folder, &next, signer)? + &accept(Vec::from_iter(lockout(&nodes.folder, &next, signer)), accepted)?)
}

/// The checks that depend on the state of the cluster. `policy submit` makes them for those who signed offline.
pub(super) fn review_against_nodes(nodes: &Nodes, action: &Action, accepted: &Accepted) -> CommandResult {
    let mut text = if action.kind == ActionKind::MoveApps { OLD_BACKUPS.to_owned() } else { String::new() };
    let findings = match (action.kind, &action.object) {
        (ActionKind::Revoke, Object::Seat(seat))
            if !nodes.is_offline && nodes.folder.directory.grants().iter().all(|it| it.seat < *seat) =>
        {
            let what = format!("the cluster never had a seat {seat}, so this would stop no node, and shut out a later one");
            return Err(Failure::usage(what, "see `dstack cluster members`"));
        }
        (ActionKind::Revoke, object) => {
            let finding;
            (text, finding) = of_revocation(nodes, object);
            Vec::from_iter(finding)
        }
        _ if nodes.is_offline => Vec::new(),
        (ActionKind::SetAppPolicy, Object::App(app_id)) => {
            block_on(of_app(nodes, *app_id, &AppPolicy::decode(&action.body).map_err(undecodable)?))?
        }
        (ActionKind::MoveApps, _) => block_on(of_move(nodes, &Move::decode(&action.body).map_err(undecodable)?))?,
        (ActionKind::DestroyGeneration, Object::Generation(generation)) => block_on(of_destruction(nodes, *generation))?,
        (ActionKind::SetRoster, _) => block_on(of_roster(nodes, &Roster::decode(&action.body).map_err(undecodable)?))?,
        _ => Vec::new(),
    };
    Ok(text + &accept(findings, accepted)?)
}

const OLD_BACKUPS: &str = "warning: after a recovery from a backup that lacks these roots, all data under their keys is LOST; \
    run `dstack backup pull` now, unless you have done so since the custodians proved them\n";

fn undecodable(error: dstack_protocol::DecodeError) -> Failure {
    Failure::wrong(format!("the action's body: {error}"), "do not sign it")
}

/// Fails at the first finding whose risk is not accepted, and returns the others as warnings.
fn accept(findings: Vec<Finding>, accepted: &Accepted) -> CommandResult {
    let mut text = String::new();
    for Finding { risk, what, instead } in findings {
        if !accepted.risks.contains(&risk) {
            let name = risk.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
            return Err(Failure::wrong(what, format!("{instead}; if you mean it, give --accept {name}")));
        }
        text += &format!("warning: {what}\n");
    }
    Ok(text)
}

/// An app's keys derive from its id, and `dstack app measure` prints another id for each version.
async fn of_app(nodes: &Nodes, app_id: AppId, policy: &AppPolicy) -> Result<Vec<Finding>, Failure> {
    if let Some(present) = registry::Standing::of(nodes, &Object::App(app_id), COMMAND_TIMEOUT).await?.policy {
        let lowered =
            present.min_file_versions.into_iter().filter(|(name, min)| policy.min_file_versions.get(name).is_none_or(|next| next < min));
        let finding = |(name, min)| Finding {
            risk: Risk::OlderSecrets,
            what: format!("a host could again give the app a version of `{name}` before {min}"),
            instead: "keep the table min_file_versions of `dstack policy show --toml`".to_owned(),
        };
        return Ok(lowered.map(finding).collect());
    }
    // Adopted apps all have the name and the hashes of the delegation.
    let apps = registry::apps(nodes, COMMAND_TIMEOUT).await?;
    let mut twin = apps.into_iter().find(|app| !app.adopted && app.name.as_ref() == Some(&policy.name)).map(|app| (app, "the name"));
    for hash in &policy.compose_hashes {
        if twin.is_none() {
            let allowing = registry::allowing(nodes, hash, COMMAND_TIMEOUT).await?;
            twin = allowing.into_iter().find(|app| !app.adopted).map(|app| (app, "a compose hash"));
        }
    }
    let finding = twin.map(|(app, shared)| Finding {
        risk: Risk::SeparateApp,
        what: format!(
            "{app_id} is a new app with {shared} of app {} (\"{}\"); it gets OTHER KEYS, which open none of that app's data",
            app.app_id,
            line(app.name.as_deref().unwrap_or_default())
        ),
        instead: format!("for a new version of that app, run `dstack app add-version {} --compose-hash HASH`", app.app_id),
    });
    Ok(finding.into_iter().collect())
}

/// A move changes no sealed file, so its owner has to act. The log has only hashes, but the holders remember the names for a while.
async fn of_destruction(nodes: &Nodes, generation: Generation) -> Result<Vec<Finding>, Failure> {
    let statuses = backup_warning::statuses(nodes).await;
    let rows = statuses.iter().filter_map(|status| status.get("old_files")?.as_array()).flatten();
    let name = |row: &Value| Some(format!("`{:.128}` of app {:.40}", line(row.get("name")?.as_str()?), line(row.get("app_id")?.as_str()?)));
    let names: BTreeSet<String> = rows.filter(|row| row.get("generation") == Some(&generation.0.into())).filter_map(name).collect();
    let finding = Finding {
        risk: Risk::SealedFiles,
        what: format!(
            "these files were opened under generation {generation} in the last 7 days, and would NEVER OPEN AGAIN: {}",
            Vec::from_iter(names.iter().take(100).map(String::as_str)).join(", ")
        ),
        instead: "have their owners seal them again with the pin of the new generation".to_owned(),
    };
    Ok(Vec::from_iter((!names.is_empty()).then_some(finding)))
}

/// The app that a mistyped pin was meant for moves, and loses its data unless it was prepared for that.
async fn of_move(nodes: &Nodes, moved: &Move) -> Result<Vec<Finding>, Failure> {
    if moved.pinned.is_empty() {
        return Ok(Vec::new());
    }
    let apps = registry::apps(nodes, COMMAND_TIMEOUT).await?;
    let known = BTreeSet::from_iter(apps.iter().map(|app| app.app_id.to_string()));
    let finding = |app_id: &AppId| Finding {
        risk: Risk::UnknownApp,
        what: format!("no app has the pinned id {app_id}; the app that you meant would get OTHER KEYS at its next boot"),
        instead: "see `dstack app list`".to_owned(),
    };
    Ok(moved.pinned.iter().filter(|app_id| !known.contains(&app_id.to_string())).map(finding).collect())
}

/// Says what a revocation stops. Nothing may hold one up that can be undone, so this needs no node, and is then only a warning.
fn of_revocation(nodes: &Nodes, object: &Object) -> (String, Option<Finding>) {
    let stops = |what: &str| format!("warning: {what}, until k operators undo this with `dstack policy unrevoke` and the timelock ends\n");
    let of_guests = match object {
        Object::App(_) => return (of_app_revocation(nodes, object), None),
        Object::Generation(generation) => {
            return (stops(&format!("NO APP GETS A KEY of generation {generation}, not even for its disk")), None);
        }
        Object::Delegation => return (stops("NO ADOPTED APP GETS A KEY"), None),
        Object::Platform(platform) => format!("warning: NO GUEST ON {} GETS A KEY\n", platform.name()),
        _ => String::new(),
    };

    let ask = async { Progress::of(nodes, object, ADVICE_TIMEOUT).await.map_err(|error| error.failure()) };
    let Some(progress) = (if nodes.is_offline { None } else { block_on(ask).ok() }) else { return (of_guests + &unknown_impact(), None) };
    let finding = leaves_no_node(&progress.revoking).then(|| Finding {
        risk: Risk::NoNodeLeft,
        what: "this revokes every node, and CANNOT BE UNDONE: only custodians can bring the keys back, and without a backup they are LOST"
            .into(),
        instead: "move the nodes to another build first, with `dstack cluster upgrade`".to_owned(),
    });
    (of_guests + &revocation_impact(&progress.revoking), finding)
}

/// The revocation of a mistyped id is applied too, and the operator would believe the app stopped.
fn of_app_revocation(nodes: &Nodes, app: &Object) -> String {
    match (!nodes.is_offline).then(|| block_on(registry::Standing::of(nodes, app, ADVICE_TIMEOUT))) {
        Some(Ok(standing)) if standing.policy.is_none() && standing.pending.is_empty() => {
            "warning: no app with this id is registered, so this STOPS NO GUEST that has keys; see `dstack app list`\n".to_owned()
        }
        _ => String::new(),
    }
}

async fn of_roster(nodes: &Nodes, next: &Roster) -> Result<Vec<Finding>, Failure> {
    let (present, seating) = roster::in_force(nodes, COMMAND_TIMEOUT).await?;
    let members = seating.standings().into_iter().filter(|(_, standing)| *standing == Standing::Member);
    let members: BTreeSet<Seat> = members.map(|(seat, _)| seat).collect();
    let mut findings = Vec::new();

    // The nodes give up the old address at once. If they then lack a majority, the log cannot take the correction.
    let (mut moved, grants) = (BTreeSet::new(), next.seats.iter().map(|listing| &listing.grant));
    for grant in grants.filter(|grant| members.contains(&grant.seat)) {
        if present.listing(grant.seat).is_none_or(|old| old.grant.address == grant.address) {
            continue;
        }
        moved.insert(grant.seat);
        let got = match survey::status(nodes, &grant.address).await {
            Ok(answer) if answer.identity.platform_identity() == grant.platform_identity => continue,
            Ok(_) => "the node of another seat answers there".to_owned(),
            Err(error) => line(&error.to_string()),
        };
        findings.push(Finding {
            risk: Risk::UnreachedAddress,
            what: format!("the cluster would lose seat {}, whose node does not answer at {}: {got}", grant.seat, grant.address),
            instead: "make the node answer at the new address first".to_owned(),
        });
    }

    let (staying, leaving): (Vec<Seat>, Vec<Seat>) = members.iter().partition(|seat| next.listing(**seat).is_some());
    if leaving.is_empty() {
        return Ok(findings);
    }
    let reports = survey::ask(nodes).await?;
    let running = Vec::from_iter(leaving.iter().map(|seat| seat.0).filter(|seat| reports.contains_key(seat)));
    let silent = staying.iter().filter(|seat| !moved.contains(seat) && !reports.contains_key(&seat.0));
    let silent = Vec::from_iter(silent.map(|seat| seat.0));
    if !running.is_empty() && !silent.is_empty() {
        findings.push(Finding {
            risk: Risk::SilentMember,
            what: format!(
                "this gives up {} for good although it runs, and keeps {}, which does not answer",
                seat_list(&running),
                seat_list(&silent)
            ),
            instead: "compare the seat numbers with `dstack status`, or start the silent node first".to_owned(),
        });
    }
    Ok(findings)
}

/// Verifies proof files, keeps them in the folder, and returns their keys.
pub(super) fn learn_proofs(folder: &ClusterFolder, proofs: &[PathBuf]) -> Result<Vec<[u8; 32]>, Failure> {
    let learn_one = |path: &PathBuf| {
        let proof = Proof::load(path, &folder.cluster_id)?;
        proof.remember(folder).map(|()| proof.key)
    };
    proofs.iter().map(learn_one).collect()
}

/// The difference from the operators in force, for `signer` to read. Fails if a new key has no proof.
fn of_operators(folder: &ClusterFolder, next: &OperatorsBody, signer: &[u8; 32]) -> CommandResult {
    let present = folder.directory.operators();
    let described = |key: &[u8; 32]| {
        let name = Proof::known(folder, key).map(|proof| format!(" {}", proof.name)).unwrap_or_default();
        format!("{}{name}{}", hex::encode(key), if key == signer { " (YOUR OWN KEY)" } else { "" })
    };
    let mut text = "compared with the operators in force:\n".to_owned();
    if (present.k, present.r) != (next.k, next.r) {
        text += &format!("- approvals     {} for a change, {} for a revocation\n", present.k, present.r);
        text += &format!("+ approvals     {} for a change, {} for a revocation\n", next.k, next.r);
    }
    for key in present.keys.iter().filter(|key| !next.operators.contains(key)) {
        text += &format!("- operator      {}\n", described(key));
    }
    for key in next.operators.iter().filter(|key| !present.keys.contains(*key)) {
        if !is_proven(folder, key) {
            let what = format!("nobody has shown that the new key {} can sign, in the last 30 days", hex::encode(key));
            return Err(Failure::wrong(what, "have its owner run `dstack operator prove`, and give that file as --proof"));
        }
        text += &format!("+ operator      {}\n", described(key));
    }
    if next.k > present.k || present.keys.iter().any(|key| !next.operators.contains(key)) {
        text += &format!("note: nodes that a host has paused or copied still obey {} of the present keys; ", present.k);
        text += "if that many may have leaked, see `dstack generation --help`\n";
        text += "note: keep every key until this is applied and you have pulled a new backup; an older one needs the present keys\n";
    }
    if usize::from(next.k) == next.operators.len() {
        text += "warning: every key must sign, so after the loss of one nothing can ever be changed again\n";
    }
    Ok(text)
}

/// The operators in force have just reached their quorum, so a list that only grows can do that too. Any other must show it.
fn lockout(folder: &ClusterFolder, next: &OperatorsBody, signer: &[u8; 32]) -> Option<Finding> {
    let present = folder.directory.operators();
    let only_grows = next.k <= present.k && present.keys.iter().all(|key| next.operators.contains(key));
    let proven = next.operators.iter().filter(|key| *key == signer || is_proven(folder, key)).count();
    (!only_grows && proven < usize::from(next.k)).then(|| Finding {
        risk: Risk::UnprovenOperators,
        what: format!(
            "a change would need {} of these keys, and only {proven} are known to sign; if too many are lost, NOTHING CAN EVER BE CHANGED AGAIN",
            next.k
        ),
        instead: "have operators who stay run `dstack operator prove`, and give their files as --proof".to_owned(),
    })
}

fn is_proven(folder: &ClusterFolder, key: &[u8; 32]) -> bool {
    Proof::known(folder, key).is_some_and(|proof| proof.is_recent())
}
