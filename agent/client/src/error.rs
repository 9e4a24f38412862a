//! Errors of a key release: [`ClientError`] for the whole request, [`NodeFault`] for one node.
//!
//! Never: carries a secret.

use std::collections::BTreeSet;
use std::fmt;

use dstack_attest::Class;
use dstack_audit::AuditError;
use dstack_protocol::printable::line;
use dstack_protocol::{ClusterId, DecodeError, Generation, NodeIndex, Refusal, RefusalCode};
use dstack_ratls::{PeerError, PeerVerifyError, RatlsError};
use dstack_threshold::answer::AnswerError;
use dstack_threshold::combine::{CombineError, PartialFault};
use dstack_threshold::keys::KeyError;

use crate::kcv::KcvError;

/// Why a release gave no keys.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The cluster refuses. The refusal names the rule, the expected and the actual value, and the remedy.
    #[error("{node} refused: {}: expected {}; got {}; to do: {}{}", .refusal.code.text(), line(&.refusal.expected), line(&.refusal.got), .refusal.code.fix(), list_dissent(.dissent))]
    Refused {
        /// Address of the node whose refusal is reported.
        node: String,
        /// The refusal as that node sent it.
        refusal: Box<Refusal>,
        /// The faults of the other nodes, if the refusal is final and none of them confirms it. A retry may then succeed.
        dissent: Vec<(String, NodeFault)>,
    },
    /// No node served the request. See the individual faults; retry later.
    #[error("no node served the request: {}", list_faults(.faults))]
    NoNode {
        /// Node address and fault of each attempt, in order.
        faults: Vec<(String, NodeFault)>,
    },
    /// There is no node to ask. The configuration is at fault.
    #[error("the list of nodes is empty")]
    NoNodes,
    /// Too many partials are bad: no set of holders leads to the pinned key. Wrong pin, or too many holders lie.
    #[error("no set of holders leads to the pinned key ({source}); bad partials: {}", list_bad(.bad))]
    Partials {
        /// Partials refused, with their holders.
        bad: Vec<BadPartial>,
        /// Error of the last attempt to combine.
        source: CombineError,
    },
    /// A release request needs 1 to 16 key requests without duplicates. The caller is at fault.
    #[error("not a request: {0}")]
    KeyRequests(DecodeError),
    /// A sealed file is not the expected one, or cannot be read or written.
    #[error(transparent)]
    Sealed(#[from] dstack_sealed::SealedError),
    /// A derived key is unusable.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The key is not the one used before, or the file of check values is unusable.
    #[error(transparent)]
    Kcv(#[from] KcvError),
    /// The device gave no evidence, or the session's key or certificate cannot be made. Ours to fix.
    #[error("no session: {0}")]
    Session(RatlsError),
    /// The operating system gives no randomness. Ours to fix.
    #[error("no randomness: {reason}")]
    Randomness {
        /// Error text of the operating system.
        reason: String,
    },
    /// The app key is not a secp256k1 scalar. The keys file or the cluster is at fault.
    #[error("the app's key is no key of secp256k1")]
    AppKey,
    /// `ca_pub` of the pin is not a valid public key. Whoever wrote the compose file is at fault.
    #[error("ca_pub of the pin is no public key")]
    CaPub,
    /// The pin does not lead to this generation, or the app has not moved to it.
    #[error("expected a generation from {first}, that of the pin, to {last}, that of the app; got {requested}")]
    Generation {
        /// The generation that the caller has named.
        requested: Generation,
        /// The generation of the configured pin.
        first: Generation,
        /// The generation that the app has moved to.
        last: Generation,
    },
}

impl ClientError {
    /// Stable short name.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Refused { refusal, .. } => refusal.code.text(),
            Self::NoNode { .. } | Self::NoNodes => "client.no_node",
            Self::Partials { .. } => "client.partials",
            Self::KeyRequests(_) => "client.wishes",
            Self::Sealed(error) => error.code(),
            Self::Key(_) => "client.key",
            Self::Kcv(_) => "client.kcv",
            Self::Session(_) => "client.session",
            Self::Randomness { .. } => "client.randomness",
            Self::AppKey => "client.app_key",
            Self::CaPub => "client.ca_pub",
            Self::Generation { .. } => "client.generation",
        }
    }

    /// The cluster's refusal, where there is one.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused { refusal, .. } => Some(refusal),
            _ => None,
        }
    }

    /// Whether the same request may succeed later without a change of configuration.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::Refused { refusal, dissent, .. } => refusal.code.retryable() || !dissent.is_empty(),
            // Collateral is read once, at start, so a retry cannot supply it. A single node, however, may have lied about its platform.
            Self::NoNode { faults } => faults.is_empty() || !faults.iter().all(|(_, fault)| fault.lacks_collateral()),
            Self::NoNodes
            | Self::Partials { .. }
            | Self::KeyRequests(_)
            | Self::Sealed(_)
            | Self::Key(_)
            | Self::Kcv(_)
            | Self::Session(_)
            | Self::Randomness { .. }
            | Self::AppKey
            | Self::CaPub
            | Self::Generation { .. } => false,
        }
    }

    /// Holders whose partials were bad.
    #[must_use]
    pub fn culprits(&self) -> Vec<NodeIndex> {
        match self {
            Self::Partials { bad, .. } => bad.iter().map(|one| one.index).collect(),
            _ => Vec::new(),
        }
    }
}

/// Failure or refusal of one node.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeFault {
    /// The host name does not resolve. The configuration or the resolver is at fault.
    #[error("name does not resolve: {reason}")]
    Resolve {
        /// Error text of the resolver.
        reason: String,
    },
    /// The node is unreachable, or its evidence is not trusted.
    #[error(transparent)]
    Connection(#[from] PeerError),
    /// The proxy opened no tunnel to the node. The proxy or its allow-list is at fault.
    #[error("proxy {route}: {reason}")]
    Proxy {
        /// The route, in the form of the configuration.
        route: String,
        /// Description of the failure.
        reason: String,
    },
    /// The node refused the request.
    #[error("{}: expected {}; got {}", .0.code.text(), line(&.0.expected), line(&.0.got))]
    Refused(Box<Refusal>),
    /// The answer does not decode.
    #[error("answer does not decode: {0}")]
    Undecodable(DecodeError),
    /// The node answered with an unexpected HTTP status and no refusal.
    #[error("status {status} without a refusal")]
    Status {
        /// HTTP status.
        status: u16,
    },
    /// The node belongs to another cluster than the pinned one.
    #[error("node of cluster {got}, pinned is {pinned}")]
    WrongCluster {
        /// Cluster id of the pin.
        pinned: ClusterId,
        /// Cluster id that the node reported.
        got: ClusterId,
    },
    /// The receipt does not verify, or the holders contradict it.
    #[error("receipt refused: {0}")]
    Receipt(AuditError),
    /// The partials that this node relays do not combine. The node, the holders or the pin are at fault.
    #[error("its partials do not lead to the pinned key: {0}")]
    Partials(CombineError),
    /// The signature over the app key is not by the pinned identity.
    #[error("signature over the app's key is not by the pinned identity (id_pub)")]
    Signature,
    /// A later generation is not signed by the root CA before it.
    #[error("the keys of a later generation are not signed by the pinned root CA (ca_pub)")]
    Succession,
    /// The root certificate does not have the pinned key, or is not self-signed.
    #[error("root CA certificate is not the pinned one's (ca_pub): {reason}")]
    RootCa {
        /// The check that failed.
        reason: &'static str,
    },
    /// The roster is not signed by the operators of the pinned cluster.
    #[error("records of the cluster's nodes do not verify: {code}")]
    Records {
        /// The check that failed.
        code: RefusalCode,
    },
}

impl NodeFault {
    /// Stable short name, from a closed set.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Resolve { .. } => "resolve",
            Self::Connection(error) => error.code(),
            Self::Proxy { .. } => "proxy",
            Self::Refused(_) => "refused",
            Self::Undecodable(_) => "undecodable",
            Self::Status { .. } => "status",
            Self::WrongCluster { .. } => "wrong_cluster",
            Self::Receipt(_) => "receipt",
            Self::Partials(_) => "partials",
            Self::Signature => "signature",
            Self::Succession => "succession",
            Self::RootCa { .. } => "root_ca",
            Self::Records { .. } => "records",
        }
    }

    /// Whether the node aborted the handshake, as nodes do when they do not know the session's beacon.
    pub(crate) fn is_unknown_session(&self) -> bool {
        matches!(self, Self::Connection(PeerError::RefusedByPeer { .. }))
    }

    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Whether this client lacks the collateral for the node's evidence. Only a change of its settings helps.
    pub(crate) fn lacks_collateral(&self) -> bool {
        match self {
            Self::Connection(PeerError::Untrusted { error: PeerVerifyError::Evidence { class, .. }, .. }) => {
                *class == Class::CollateralMismatch.as_str()
            }
            Self::Connection(PeerError::Untrusted { error: PeerVerifyError::CollateralExpired { .. }, .. }) => true,
            _ => false,
        }
    }

    /// The setting to look at, where one can be the cause.
    fn remedy(&self) -> Option<&'static str> {
        let is_class = |expected: Class| matches!(self, Self::Connection(PeerError::Untrusted { error: PeerVerifyError::Evidence { class, .. }, .. }) if *class == expected.as_str());
        Some(match self {
            _ if self.lacks_collateral() => {
                "name a collateral bundle that fits these nodes, setting trust.collateral (--collateral); the folder of the cluster's \
                 genesis document has one, collateral.json"
            }
            _ if is_class(Class::ChainUntrustedRoot) => {
                "only if this is a test cluster on software TEEs, name its root in trust.software_roots"
            }
            _ if is_class(Class::PolicyTcbStatus) => {
                "have the nodes' firmware updated, or allow their TCB by trust.tcb_also or trust.tcb_grace_s"
            }
            Self::Connection(PeerError::Untrusted { error: PeerVerifyError::NotAccepted { .. }, .. }) => {
                "compare trust.node_measurements with the build that the nodes should run"
            }
            Self::Resolve { .. } | Self::Connection(PeerError::Unresolved { .. } | PeerError::Unreachable { .. }) => {
                "check that the nodes run, and that kms_urls names their native listeners"
            }
            Self::WrongCluster { .. } => "compare kms_urls with the pin in the compose file",
            Self::Proxy { .. } => "check the setting proxy, and that the proxy allows these nodes",
            _ => return None,
        })
    }

    /// Whether another node would most likely refuse as well. It takes a second node to confirm that: one may lie or lag.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Refused(refusal) => !refusal.code.retryable() && !matches!(refusal.code, RefusalCode::Fork | RefusalCode::NotAdmitted),
            Self::WrongCluster { .. } => true,
            _ => false,
        }
    }

    /// Whether at least two of `faults`, which include this one, give the same reason. One node alone may lie or lag.
    pub(crate) fn is_confirmed(&self, faults: &[(usize, Self)]) -> bool {
        faults.iter().filter(|(_, other)| self.agrees_with(other)).count() >= 2
    }

    pub(crate) fn agrees_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Refused(one), Self::Refused(other)) => one.code == other.code,
            _ => self == other || (self.is_unknown_session() && other.is_unknown_session()),
        }
    }

    /// Whether the node is to be asked later than others.
    pub(crate) fn is_unhealthy(&self) -> bool {
        !self.is_final()
    }
}

/// A partial that was dropped. The holder is at fault, or the node that relayed it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("holder {index}: {fault}")]
pub struct BadPartial {
    /// Index of the holder that the partial names.
    pub index: NodeIndex,
    /// Why the partial was dropped.
    pub fault: BadPartialFault,
}

/// Defect of a partial.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPartialFault {
    /// It does not decrypt, or the plaintext is not a partial.
    #[error(transparent)]
    Sealed(AnswerError),
    /// It belongs to another request, or its proof fails.
    #[error("{0}")]
    Evaluation(PartialFault),
    /// Its verification key does not fit those of the others: with it the sum misses `PK_prf`.
    #[error("its key does not lead to the pinned key")]
    OffThePolynomial,
}

fn list_faults(faults: &[(String, NodeFault)]) -> impl fmt::Display {
    let mut texts: Vec<String> = Vec::new();
    for text in faults.iter().map(|(node, fault)| format!("{node}: {fault}")) {
        // Retries at the same nodes repeat their faults; list each once.
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    let remedies: BTreeSet<&str> = faults.iter().filter_map(|(_, fault)| fault.remedy()).collect();
    texts.extend(remedies.into_iter().map(|remedy| format!("to do: {remedy}")));
    texts.join("; ")
}

fn list_dissent(dissent: &[(String, NodeFault)]) -> String {
    if dissent.is_empty() { String::new() } else { format!("; no second node confirms this: {}", list_faults(dissent)) }
}

fn list_bad(all: &[BadPartial]) -> impl fmt::Display {
    let texts: Vec<String> = all.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "none".to_owned() } else { texts.join("; ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn untrusted(error: PeerVerifyError) -> NodeFault {
        NodeFault::Connection(PeerError::Untrusted { address: "127.0.0.1:1".parse().unwrap(), error })
    }

    fn failed(faults: Vec<NodeFault>) -> ClientError {
        ClientError::NoNode { faults: faults.into_iter().map(|fault| ("https://kms-1:1".to_owned(), fault)).collect() }
    }

    #[test]
    fn text_from_a_node_moves_no_cursor() {
        let refusal = Refusal::new(RefusalCode::NoQuorum, "\u{1b}[2J", "a\nforged line");
        let refused = ClientError::Refused { node: "https://kms-1:1".to_owned(), refusal: Box::new(refusal.clone()), dissent: Vec::new() };
        for error in [refused, failed(vec![NodeFault::Refused(Box::new(refusal))])] {
            assert!(!error.to_string().contains(|c: char| c.is_control()), "{error}");
        }
    }

    #[test]
    fn a_fault_that_a_setting_can_cause_names_it_once() {
        let evidence = |class| untrusted(PeerVerifyError::Evidence { class, detail: String::new() });
        for (fault, setting) in [
            (evidence("chain.untrusted_root"), "trust.software_roots"),
            (evidence("policy.tcb_status"), "trust.tcb_also"),
            (untrusted(PeerVerifyError::NotAccepted { reason: String::new() }), "trust.node_measurements"),
            (NodeFault::Resolve { reason: String::new() }, "kms_urls"),
        ] {
            assert_eq!(failed(vec![fault.clone(), fault]).to_string().matches(setting).count(), 1, "{setting}");
        }
    }

    #[test]
    fn missing_collateral_names_the_setting_and_is_not_waited_for() {
        let missing =
            || untrusted(PeerVerifyError::Evidence { class: "collateral.mismatch", detail: "no collateral for fmspc 00".to_owned() });
        let expired = || untrusted(PeerVerifyError::CollateralExpired { part: "tcb info", expired_at_ms: 1, now_ms: 2 });
        for error in [failed(vec![missing()]), failed(vec![missing(), expired(), missing()])] {
            assert!(!error.retryable(), "{error}");
            assert!(error.to_string().contains("trust.collateral"), "{error}");
            assert_eq!(error.to_string().matches("no collateral for fmspc 00").count(), 1, "told once: {error}");
        }
        // Another node may still serve: one that lies about its platform must not end the retries.
        let mixed = failed(vec![missing(), NodeFault::Status { status: 500 }]);
        assert!(mixed.retryable() && mixed.to_string().contains("trust.collateral"));
        let other = failed(vec![untrusted(PeerVerifyError::Binding)]);
        assert!(other.retryable() && !other.to_string().contains("trust.collateral"));
        assert!(failed(Vec::new()).retryable());
    }
}
