//! Connections to the nodes, with quorum reads and writes.
//!
//! Never: uses a node whose evidence, measurement or machine the operators did not allow, except to fetch their signed rosters; treats a
//! timed-out write as failed.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::collateral::PinRequest;
use dstack_protocol::command::CommandAnswer;
use dstack_protocol::governance::Entry;
use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::{MEDIA_TYPE, PATH_COLLATERAL, PATH_GOVERNANCE};
use dstack_protocol::{Refusal, RefusalCode, Wire};
use dstack_ratls::client::{ClientConnection, ClientDialer, ClientRequest};
use dstack_ratls::{AttestVerifier, PeerError};
use dstack_runtime::clock::{Clock as _, SystemClock};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::cluster::ClusterFolder;
use crate::context::GenesisArgument;
use crate::failure::Failure;
use crate::node_tcb::NodeTcb;
use crate::waiting::{Waiting, if_slow};
use crate::{args, discovery};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Most resolved addresses of one host that are tried.
const ADDRESSES_MAX: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a command keeps retrying.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of queries that only inform the operator.
pub(crate) const ADVICE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two rounds over all nodes.
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// The cluster and the addresses of its nodes.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct NodeArguments {
    #[command(flatten)]
    pub(crate) genesis: GenesisArgument,
    /// Address of a node, host:port or https://host:port; may be repeated [default: the addresses in the roster]
    #[arg(long = "node", value_parser = args::address)]
    pub(crate) nodes: Vec<String>,
    #[command(flatten)]
    pub(crate) tcb: NodeTcb,
}

/// Failure of a call to one node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The host name does not resolve.
    #[error("{address} cannot be resolved: {reason}")]
    Resolve { address: String, reason: String },
    /// The connection failed, or the node is not trusted.
    #[error("{0}")]
    Peer(#[from] PeerError),
    /// The node refused.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// The response has an unexpected form.
    #[error("{address} answered {what}")]
    Answer { address: String, what: String },
}

impl CallError {
    /// Whether the request may have taken effect despite the error.
    fn may_have_applied(&self) -> bool {
        match self {
            Self::Resolve { .. } => false,
            Self::Peer(PeerError::Unreachable { .. }) => true,
            Self::Peer(error) => !error.surely_not_done(),
            Self::Refused(refusal) => refusal.code == RefusalCode::DeadlineExceeded,
            Self::Answer { .. } => true,
        }
    }

    /// Whether the node runs and only waits for its cluster to form, which is no reason to alarm the operator.
    pub(crate) fn is_forming(&self) -> bool {
        matches!(self, Self::Refused(refusal) if matches!(refusal.code, RefusalCode::NoGenesis | RefusalCode::NotReady))
    }

    /// Whether another try, later or elsewhere, may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Resolve { .. } | Self::Answer { .. } => false,
            Self::Peer(PeerError::Untrusted { .. } | PeerError::Hello { .. } | PeerError::TooLarge { .. }) => false,
            Self::Peer(_) => true,
            Self::Refused(refusal) => refusal.code.retryable(),
        }
    }

    pub(crate) fn failure(&self) -> Failure {
        match self {
            Self::Refused(refusal) => Failure::refused("the node", refusal),
            Self::Peer(PeerError::Untrusted { .. }) => Failure::wrong(
                line(&self.to_string()),
                "do not use this node: compare its binary and machine with `dstack cluster members`, and the collateral's dates",
            ),
            _ => Failure::unable(line(&self.to_string()), "check that the nodes run and that --node names them"),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Answer {
    pub(crate) body: Vec<u8>,
    pub(crate) identity: Arc<VerifiedIdentity>,
}

/// Client of a cluster's nodes. It verifies their evidence and presents none itself.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) folder: Arc<ClusterFolder>,
    pub(crate) addresses: Vec<String>,
    /// Whether the command is to contact no node.
    pub(crate) is_offline: bool,
    /// The addresses of `--node`.
    named: Vec<String>,
    dialer: ClientDialer,
    /// The addresses that have accepted a connection.
    responsive: Mutex<BTreeSet<String>>,
}

/// The outcome of a call. Quorums count hosts, so redirecting several names to one node gains an attacker nothing.
pub(crate) struct Reply<'a> {
    pub(crate) address: &'a str,
    /// The evidence on this call's own connection; `None` if there was none.
    pub(crate) identity: Option<Arc<VerifiedIdentity>>,
    pub(crate) outcome: Result<Answer, CallError>,
}

impl Nodes {
    /// Loads the folder and discovers the present nodes. It blocks, and it succeeds even if no node answers.
    pub(crate) fn new(arguments: &NodeArguments) -> Result<Self, Failure> {
        Self::of(arguments.genesis.folder()?, arguments)
    }

    /// As [`Self::new`], with a folder that is already loaded.
    pub(crate) fn of(folder: ClusterFolder, arguments: &NodeArguments) -> Result<Self, Failure> {
        block_on(Self::undiscovered(folder, arguments)?.follow())
    }

    /// As [`Self::new`], but no node is contacted if the command `is_offline`.
    pub(crate) fn unless_offline(arguments: &NodeArguments, is_offline: bool) -> Result<Self, Failure> {
        if is_offline {
            Ok(Self { is_offline, ..Self::undiscovered(arguments.genesis.folder()?, arguments)? })
        } else {
            Self::new(arguments)
        }
    }

    /// The client of the nodes that the folder lists.
    fn undiscovered(mut folder: ClusterFolder, arguments: &NodeArguments) -> Result<Self, Failure> {
        folder.node_tcb = arguments.tcb.policy();
        let addresses = discovery::addresses(&folder, &arguments.nodes, &BTreeSet::new());
        Self::accepting(Arc::new(folder), addresses, &arguments.nodes, ClusterFolder::accepts)
    }

    /// The client of the nodes as they are now. The files of the folder are brought up to date too.
    pub(crate) async fn follow(&self) -> Result<Self, Failure> {
        let scout = Self::accepting(Arc::clone(&self.folder), Vec::new(), &[], |_, _| Ok(()))?;
        let mut folder = ClusterFolder::clone(&self.folder);
        let addresses = discovery::discover(&scout, &mut folder, &self.named).await;
        Self::accepting(Arc::new(folder), addresses, &self.named, ClusterFolder::accepts)
    }

    fn accepting(
        folder: Arc<ClusterFolder>,
        addresses: Vec<String>,
        named: &[String],
        accepts: fn(&ClusterFolder, &VerifiedIdentity) -> Result<(), String>,
    ) -> Result<Self, Failure> {
        let accepted_by = Arc::clone(&folder);
        let verifier =
            AttestVerifier::new(folder.trust()).with_acceptance(Box::new(move |_role, identity| accepts(&accepted_by, identity)));
        let clock = SystemClock::new();
        let dialer = ClientDialer::new(None, Arc::new(verifier), Arc::new(move || clock.now()))
            .map_err(|error| Failure::unable(error.to_string(), "report this"))?;
        Ok(Self { folder, addresses, is_offline: false, named: named.to_vec(), dialer, responsive: Mutex::default() })
    }

    pub(crate) async fn get(&self, address: &str, path: &str) -> Result<Answer, CallError> {
        self.call(address, "GET", path, Vec::new()).await.outcome
    }

    pub(crate) async fn post(&self, address: &str, path: &str, body: Vec<u8>) -> Result<Answer, CallError> {
        self.call(address, "POST", path, body).await.outcome
    }

    /// Connects to the first resolved address that answers. A name may resolve to `::1` before the node's real address.
    async fn connect(&self, address: &str) -> Result<ClientConnection, CallError> {
        let unknown = |reason: String| CallError::Resolve { address: address.to_owned(), reason };
        let resolved = tokio::net::lookup_host(address).await.map_err(|error| unknown(error.to_string()))?;
        let mut failed = unknown("no address".to_owned());
        for socket in resolved.take(ADDRESSES_MAX) {
            match self.dialer.connect(socket, CONNECT_TIMEOUT).await {
                Ok(connection) => {
                    self.responsive().insert(address.to_owned());
                    return Ok(connection);
                }
                Err(error) => failed = error.into(),
            }
        }
        Err(failed)
    }

    fn responsive(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.responsive.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn call<'a>(&self, address: &'a str, method: &str, path: &str, body: Vec<u8>) -> Reply<'a> {
        match if_slow(format!("a connection to {address}"), self.connect(address)).await {
            Ok(connection) => {
                let outcome = Self::request(&connection, address, method, path, body).await;
                Reply { address, identity: Some(Arc::clone(connection.identity())), outcome }
            }
            Err(error) => Reply { address, identity: None, outcome: Err(error) },
        }
    }

    async fn request(connection: &ClientConnection, address: &str, method: &str, path: &str, body: Vec<u8>) -> Result<Answer, CallError> {
        let content_type = if body.is_empty() { "" } else { MEDIA_TYPE };
        let method = method.parse().map_err(|_| CallError::Answer { address: address.to_owned(), what: "no such method".to_owned() })?;
        let request = ClientRequest {
            method,
            path,
            content_type,
            body: body.into(),
            headers: &[],
            answer_bytes_max: FRAME_BYTES_MAX,
            timeout: REQUEST_TIMEOUT,
        };
        let (status, body) = if_slow(format!("{address} to answer"), connection.request(request)).await?;
        if status == 200 {
            return Ok(Answer { body: body.to_vec(), identity: Arc::clone(connection.identity()) });
        }
        match Refusal::decode(&body) {
            Ok(refusal) => Err(CallError::Refused(Box::new(refusal))),
            Err(_) => Err(CallError::Answer { address: address.to_owned(), what: format!("HTTP status {status} without a refusal") }),
        }
    }

    /// Asks all nodes at once, so that a silent one delays nothing, and yields the answers as they come.
    pub(crate) fn get_each(&self, path: &str) -> FuturesUnordered<impl Future<Output = Reply<'_>>> {
        self.addresses.iter().map(|address| self.call(address, "GET", path, Vec::new())).collect()
    }

    /// The addresses, those first that have answered this command.
    fn responsive_first(&self) -> Vec<&String> {
        let mut addresses: Vec<&String> = self.addresses.iter().collect();
        addresses.sort_by_key(|address| !self.responsive().contains(*address));
        addresses
    }

    /// The first answer of any node; repeats while failures are transient.
    pub(crate) async fn get_any(&self, path: &str, timeout: Duration) -> Result<Answer, CallError> {
        let until = tokio::time::Instant::now() + timeout;
        let mut waiting = Waiting::new();
        loop {
            let (mut answers, mut last) = (self.get_each(path), None::<CallError>);
            while let Some(reply) = answers.next().await {
                match reply.outcome {
                    Ok(answer) => return Ok(answer),
                    // A final refusal says more than a node that is down.
                    Err(_) if matches!(&last, Some(error @ CallError::Refused(_)) if !error.is_transient()) => {}
                    Err(error) => last = Some(error),
                }
            }
            let error = last.unwrap_or(CallError::Resolve { address: "-".to_owned(), reason: "no node is named".to_owned() });
            if !error.is_transient() || tokio::time::Instant::now() >= until {
                return Err(error);
            }
            waiting.on(format!("a node to answer; {error}"));
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Number of nodes that must agree: among `t` nodes at least one is honest.
    pub(crate) fn enough(&self) -> usize {
        usize::from(self.folder.threshold).clamp(1, self.addresses.len().max(1))
    }

    /// Fails if `--node` names fewer than `t` nodes, for a read that must not rest on fewer.
    pub(crate) fn require_threshold(&self, what: &str) -> Result<(), Failure> {
        let (t, named) = (self.folder.threshold, self.addresses.len());
        let too_few = format!("{t} nodes must agree on {what}, and --node names {named}");
        if named < usize::from(t) { Err(Failure::usage(too_few, "name more nodes with --node, or none")) } else { Ok(()) }
    }

    /// Quorum read: queries the nodes repeatedly until enough report the same value, since any one may lag or lie.
    pub(crate) async fn agreed<T: PartialEq>(
        &self,
        path: &str,
        timeout: Duration,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, CallError> {
        let until = tokio::time::Instant::now() + timeout;
        let mut waiting = Waiting::new();
        loop {
            let (mut reports, mut refused, mut last) = (Tally::default(), Tally::default(), None);
            let (mut answers, mut counted) = (self.get_each(path), BTreeSet::new());
            while let Some(Reply { address, identity, outcome }) = answers.next().await {
                let host = identity.map(|identity| identity.device_id());
                let other = |what: &str| CallError::Answer { address: address.to_owned(), what: what.to_owned() };
                match outcome {
                    Ok(_) | Err(CallError::Refused(_)) if !counted.insert(host) => {
                        last.get_or_insert_with(|| other("the node that answers at another address too"));
                    }
                    Ok(answer) => match read(&answer.body) {
                        Some(value) => {
                            if let Some(value) = reports.add(value, self.enough()) {
                                return Ok(value);
                            }
                            last.get_or_insert_with(|| other("something else than other nodes"));
                        }
                        None => last = Some(other("something else than was asked for")),
                    },
                    Err(CallError::Refused(refusal)) if !refusal.code.retryable() => {
                        if refused.add(refusal.code, self.enough()).is_some() {
                            return Err(CallError::Refused(refusal));
                        }
                        last.get_or_insert(CallError::Refused(refusal));
                    }
                    Err(error) => last = Some(error),
                }
            }
            let error = last.unwrap_or(CallError::Resolve { address: "-".to_owned(), reason: "no node is named".to_owned() });
            if tokio::time::Instant::now() >= until {
                return Err(error);
            }
            waiting.on(format!("{} nodes to agree; {error}", self.enough()));
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Submits a governance entry. Returns `false` if the log already had it.
    pub(crate) async fn submit(&self, entry: &Entry, timeout: Duration) -> Result<bool, Failure> {
        // Once one node has accepted the entry, the others refuse it as repeated, applied or gone.
        let taken = [RefusalCode::StaleVersion, RefusalCode::UnknownAction];
        self.submit_to_quorum(PATH_GOVERNANCE, &entry.encode(), Some(RefusalCode::ActionRepeated), &taken, timeout).await
    }

    /// Submits a request that produces one leaf to a quorum, since a single node could drop it or refuse it without cause. Returns `false`
    /// if the log already had it. See [`Verdicts`] for `repeated` and `taken`.
    pub(crate) async fn submit_to_quorum(
        &self,
        path: &str,
        body: &[u8],
        repeated: Option<RefusalCode>,
        taken: &[RefusalCode],
        timeout: Duration,
    ) -> Result<bool, Failure> {
        let until = tokio::time::Instant::now() + timeout;
        let mut verdicts = Verdicts::new(self.enough(), repeated, taken);
        let (mut counted, mut waiting) = (BTreeSet::new(), Waiting::new());
        loop {
            let mut last = None;
            for address in self.responsive_first() {
                let Reply { identity, outcome: called, .. } = self.call(address, "POST", path, body.to_vec()).await;
                let host = identity.map(|identity| identity.device_id());
                if matches!(&called, Ok(_) | Err(CallError::Refused(_))) && counted.contains(&host) {
                    continue;
                }
                let reported = match called {
                    Ok(answer) => match outcome(&answer.body) {
                        Some(0) => SubmitOutcome::Recorded,
                        Some(code) => SubmitOutcome::Refused(RefusalCode::from_number(code), Failure::rejected(code)),
                        None => SubmitOutcome::Unknown(
                            CallError::Answer { address: address.clone(), what: "no command answer".to_owned() }.failure(),
                        ),
                    },
                    Err(error) if error.may_have_applied() => SubmitOutcome::Unknown(error.failure()),
                    Err(CallError::Refused(refusal)) => SubmitOutcome::Refused(Some(refusal.code), CallError::Refused(refusal).failure()),
                    Err(error) => SubmitOutcome::Undelivered(error.failure()),
                };
                match verdicts.add(reported) {
                    None => {
                        counted.insert(host);
                    }
                    Some(failure) => last = Some(failure),
                }
                if let Some(end) = verdicts.end() {
                    return end;
                }
            }
            if tokio::time::Instant::now() >= until {
                let refusal = verdicts.refusals.into_iter().next();
                return Err(refusal.or(last).unwrap_or_else(|| Failure::usage("no node is named", "name nodes with --node")));
            }
            waiting.on(format!("{} nodes to record the request; {}", self.enough(), last.as_ref().map_or("they disagree", Failure::what)));
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Outcome of a submission to one node.
enum SubmitOutcome {
    /// The node reports that the log recorded it.
    Recorded,
    /// The node or the log refuses it.
    Refused(Option<RefusalCode>, Failure),
    /// It may have been recorded though there was no answer.
    Unknown(Failure),
    /// It did not reach the node.
    Undelivered(Failure),
}

/// Outcomes of one submission at several nodes. Any one node may falsely report success or refusal.
struct Verdicts<'a> {
    enough: usize,
    /// The refusal that always means a duplicate.
    repeated: Option<RefusalCode>,
    /// Refusals that mean a duplicate only after the submission may have been recorded.
    taken: &'a [RefusalCode],
    /// Whether a node recorded the submission during this command, or may have.
    new: bool,
    has_it: usize,
    refusals: Vec<Failure>,
}

impl<'a> Verdicts<'a> {
    fn new(enough: usize, repeated: Option<RefusalCode>, taken: &'a [RefusalCode]) -> Self {
        Self { enough, repeated, taken, new: false, has_it: 0, refusals: Vec::new() }
    }

    /// Counts an outcome. Returns a failure if it is inconclusive and the node has to be asked again.
    fn add(&mut self, reported: SubmitOutcome) -> Option<Failure> {
        match reported {
            SubmitOutcome::Recorded => {
                self.new = true;
                self.has_it += 1;
                None
            }
            SubmitOutcome::Refused(Some(code), _) if self.repeated == Some(code) || (self.new && self.taken.contains(&code)) => {
                self.has_it += 1;
                None
            }
            SubmitOutcome::Refused(Some(code), failure) if code.retryable() && !self.taken.contains(&code) => Some(failure),
            SubmitOutcome::Refused(_, failure) => {
                self.refusals.push(failure);
                None
            }
            SubmitOutcome::Unknown(failure) => {
                self.new = true;
                Some(failure)
            }
            SubmitOutcome::Undelivered(failure) => Some(failure),
        }
    }

    /// The result once a quorum has accepted or refused. `Ok(false)` means that the log already had the submission.
    fn end(&mut self) -> Option<Result<bool, Failure>> {
        if self.has_it >= self.enough {
            return Some(Ok(self.new));
        }
        (self.refusals.len() >= self.enough).then(|| Err(self.refusals.swap_remove(0)))
    }
}

/// Number of nodes that reported each value.
struct Tally<T>(Vec<(T, usize)>);

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: PartialEq> Tally<T> {
    /// Counts `value`, and returns it once `enough` nodes have reported it.
    fn add(&mut self, value: T, enough: usize) -> Option<T> {
        let before = self.0.iter().position(|(known, _)| *known == value).map_or(0, |at| self.0.swap_remove(at).1);
        if before + 1 >= enough {
            return Some(value);
        }
        self.0.push((value, before + 1));
        None
    }
}

impl Nodes {
    /// Sends collateral to every node. Each uses it at once for its own connections, and the log records it once. Succeeds when one node
    /// reports it as pinned.
    pub(crate) async fn submit_collateral(&self, request: &PinRequest, timeout: Duration) -> Result<(), (Option<RefusalCode>, Failure)> {
        let until = tokio::time::Instant::now() + timeout;
        let body = request.encode();
        let (mut pinned, mut waiting) = (false, Waiting::new());
        loop {
            let mut last = None;
            for address in &self.addresses {
                match self.post(address, PATH_COLLATERAL, body.clone()).await {
                    Ok(_) => pinned = true,
                    Err(error) => last = Some(error),
                }
            }
            // Once it is in the log, the other nodes either answer that nothing is newer, or are down and will read it from the log.
            let Some(error) = last.filter(|_| !pinned) else { return Ok(()) };
            let code = if let CallError::Refused(refusal) = &error { Some(refusal.code) } else { None };
            if !error.is_transient() || tokio::time::Instant::now() >= until {
                return Err((code, error.failure()));
            }
            waiting.on(format!("a node to pin the collateral; {error}"));
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Outcome of the one leaf that a governance entry makes.
fn outcome(body: &[u8]) -> Option<u16> {
    CommandAnswer::decode(body).ok()?.outcomes.first().map(|outcome| outcome.code)
}

/// Runs a network command to its end.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::unable(format!("no runtime: {error}"), "see the limits of this process"))?;
    runtime.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPEATED: RefusalCode = RefusalCode::ActionRepeated;
    const TAKEN: [RefusalCode; 2] = [RefusalCode::StaleVersion, RefusalCode::UnknownAction];

    fn refused(code: RefusalCode) -> SubmitOutcome {
        SubmitOutcome::Refused(Some(code), Failure::rejected(code.number()))
    }

    /// Feeds outcomes to a quorum of two; returns how many were needed, and the result.
    fn ended(reported: Vec<SubmitOutcome>) -> (usize, Option<Result<bool, Failure>>) {
        let mut verdicts = Verdicts::new(2, Some(REPEATED), &TAKEN);
        for (asked, reported) in (1..).zip(reported) {
            let _again = verdicts.add(reported);
            if let Some(end) = verdicts.end() {
                return (asked, Some(end));
            }
        }
        (3, None)
    }

    #[test]
    fn one_node_neither_keeps_an_entry_for_itself_nor_refuses_it() {
        // An honest node recorded it, and the next one reports a duplicate.
        assert_eq!(ended(vec![SubmitOutcome::Recorded, refused(REPEATED)]), (2, Some(Ok(true))));
        assert_eq!(
            ended(vec![SubmitOutcome::Recorded, refused(RefusalCode::UnknownAction)]),
            (2, Some(Ok(true))),
            "an approval that applied it"
        );
        // The others receive the submission whether the first node fakes success or refusal.
        assert_eq!(ended(vec![SubmitOutcome::Recorded, SubmitOutcome::Recorded]), (2, Some(Ok(true))));
        assert_eq!(ended(vec![refused(RefusalCode::BadApproval), SubmitOutcome::Recorded, refused(REPEATED)]), (3, Some(Ok(true))));
        assert_eq!(ended(vec![refused(REPEATED), SubmitOutcome::Recorded]), (2, Some(Ok(true))));
    }

    #[test]
    fn what_enough_nodes_refuse_is_refused() {
        let stale = Failure::rejected(RefusalCode::StaleVersion.number());
        let twice = || vec![refused(RefusalCode::StaleVersion), refused(RefusalCode::StaleVersion)];
        assert_eq!(ended(twice()), (2, Some(Err(stale))));
        assert_eq!(ended(vec![refused(REPEATED), refused(REPEATED)]), (2, Some(Ok(false))), "the log had it before");
        // After an unknown outcome, the same refusal means that the submission was recorded.
        let unclear = || SubmitOutcome::Unknown(Failure::unable("broke off", ""));
        assert_eq!(ended(std::iter::once(unclear()).chain(twice()).collect()), (3, Some(Ok(true))));
        assert_eq!(
            ended(vec![refused(RefusalCode::NoLeader), refused(RefusalCode::NoLeader), SubmitOutcome::Recorded]),
            (3, None),
            "ask again"
        );
    }

    #[test]
    fn a_value_counts_once_enough_nodes_report_it() {
        let mut tally = Tally::default();
        assert_eq!([3, 9, 9].map(|value| tally.add(value, 2)), [None, None, Some(9)]);
        assert_eq!(Tally::default().add(3, 1), Some(3));
    }
}
