//! The refusals after which a client renews its session or its beacon, and asks again, and the one that it reports in the end.

use std::cmp::Reverse;

use dstack_protocol::RefusalCode;

use crate::error::{ClientError, NodeFault};

/// The state that must be renewed before the same key requests can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewal {
    Session,
    Beacon,
}

impl Renewal {
    pub(crate) fn after(error: &ClientError) -> Option<Self> {
        match error {
            ClientError::Refused { refusal, .. } => Self::of(refusal.code),
            // A node that does not know the session's beacon aborts the TLS handshake.
            ClientError::NoNode { faults } => faults.iter().any(|(_, fault)| fault.is_unknown_session()).then_some(Self::Session),
            _ => None,
        }
    }

    fn of(code: RefusalCode) -> Option<Self> {
        match code {
            RefusalCode::SessionExpired | RefusalCode::SessionMismatch | RefusalCode::NotASession => Some(Self::Session),
            RefusalCode::BeaconStale | RefusalCode::UnknownBeacon | RefusalCode::IntentTooOld => Some(Self::Beacon),
            _ => None,
        }
    }
}

/// Whether nodes refuse with this code while they have not seen the request's beacon, or no cosigned tree head for it.
pub(crate) fn may_await_beacon(code: RefusalCode) -> bool {
    matches!(code, RefusalCode::NotYet | RefusalCode::NoCert)
}

/// How much a fault counts when the nodes differ, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    NoAnswer,
    Transient,
    Final,
    /// The client can help itself with a newer session, beacon or generation.
    Outdated,
    ConfirmedOutdated,
    ConfirmedFinal,
}

impl Weight {
    fn of(fault: &NodeFault, faults: &[(usize, NodeFault)]) -> Self {
        let (alone, confirmed) = match fault.refusal().map(|refusal| refusal.code) {
            Some(code) if Renewal::of(code).is_some() || code == RefusalCode::GenerationBehind => (Self::Outdated, Self::ConfirmedOutdated),
            Some(_) if fault.is_final() => (Self::Final, Self::ConfirmedFinal),
            Some(code) if may_await_beacon(code) => (Self::Transient, Self::ConfirmedOutdated),
            Some(_) => (Self::Transient, Self::Transient),
            // A single node that accepts the session may have invented its beacon.
            None if fault.is_unknown_session() && faults.iter().filter_map(|(_, other)| other.refusal()).count() < 2 => {
                (Self::Outdated, Self::ConfirmedOutdated)
            }
            None => (Self::NoAnswer, Self::NoAnswer),
        };
        if fault.is_confirmed(faults) { confirmed } else { alone }
    }
}

/// The error of a request that no node served. It is final only if two nodes agree, or all that were asked.
pub(crate) fn error_to_report(faults: &[(usize, NodeFault)], name: impl Fn(usize) -> String) -> ClientError {
    let named = faults.iter().map(|(index, fault)| (name(*index), fault.clone()));
    match faults.iter().min_by_key(|(_, fault)| Reverse(Weight::of(fault, faults))) {
        Some((index, fault @ NodeFault::Refused(refusal))) => {
            let is_doubtful = !(refusal.code.retryable() || (fault.is_final() && fault.is_confirmed(faults)));
            let dissent = named.filter(|(_, other)| is_doubtful && !fault.agrees_with(other)).collect();
            ClientError::Refused { node: name(*index), refusal: refusal.clone(), dissent }
        }
        _ => ClientError::NoNode { faults: named.collect() },
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::Refusal;
    use dstack_ratls::PeerError;

    use super::*;

    fn refused(code: RefusalCode) -> NodeFault {
        NodeFault::Refused(Box::new(Refusal::new(code, "something", "else")))
    }

    fn unknown_session() -> NodeFault {
        NodeFault::Connection(PeerError::RefusedByPeer { address: ([127, 0, 0, 1], 1).into(), reason: "bad certificate".to_owned() })
    }

    fn every_answer() -> impl Iterator<Item = NodeFault> {
        RefusalCode::ALL.iter().copied().map(refused).chain([unknown_session()])
    }

    fn report(faults: &[&NodeFault]) -> ClientError {
        let faults: Vec<_> = faults.iter().copied().cloned().enumerate().collect();
        error_to_report(&faults, |index| index.to_string())
    }

    #[test]
    fn one_node_hides_neither_a_final_refusal_nor_a_renewal_that_two_agree_on() {
        let outcome = |error: ClientError| (error.code(), Renewal::after(&error));
        let outdated = [refused(RefusalCode::GenerationBehind), refused(RefusalCode::NotYet), unknown_session()];
        for honest in every_answer().filter(NodeFault::is_final).chain(outdated) {
            for lie in every_answer() {
                assert_eq!(outcome(report(&[&lie, &honest, &honest])), outcome(report(&[&honest])), "{lie}");
                assert!(!honest.is_final() || !report(&[&lie, &honest, &honest]).retryable(), "{lie}");
            }
        }
    }

    #[test]
    fn one_node_ends_a_request_only_if_it_is_the_only_one() {
        for lie in every_answer() {
            assert!(!lie.is_final() || !report(&[&lie]).retryable(), "{lie}");
            for other in every_answer().chain([NodeFault::Status { status: 500 }]).filter(|other| *other != lie) {
                assert!(report(&[&lie, &other]).retryable(), "{lie} and {other}");
            }
        }
    }

    #[test]
    fn a_session_is_renewed_if_it_has_expired_or_only_one_node_accepts_it() {
        let (retired, busy) = (refused(RefusalCode::NoVacancy), refused(RefusalCode::NoLeader));
        assert_eq!(Renewal::after(&report(&[&retired, &retired, &refused(RefusalCode::SessionExpired)])), Some(Renewal::Session));
        assert_eq!(Renewal::after(&report(&[&unknown_session(), &unknown_session(), &retired, &busy])), None);
        for lie in [RefusalCode::AppUnknown, RefusalCode::Overloaded] {
            assert_eq!(Renewal::after(&report(&[&refused(lie), &unknown_session()])), Some(Renewal::Session));
        }
    }
}
