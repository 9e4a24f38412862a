//! The refusals after which a client renews its session or its beacon, and asks again, and the one that it reports in the end.

use dstack_protocol::{Refusal, RefusalCode};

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
            ClientError::Refused { refusal, .. } => match refusal.code {
                RefusalCode::SessionExpired | RefusalCode::SessionMismatch | RefusalCode::NotASession => Some(Self::Session),
                RefusalCode::BeaconStale | RefusalCode::UnknownBeacon | RefusalCode::IntentTooOld => Some(Self::Beacon),
                _ => None,
            },
            // A node that does not know the session's beacon aborts the TLS handshake.
            ClientError::NoNode { faults } => faults.iter().any(|(_, fault)| fault.is_unknown_session()).then_some(Self::Session),
            _ => None,
        }
    }
}

/// The refusal to report. A single final refusal does not count while other nodes reject the session's beacon: the refusing node may have
/// invented that beacon.
pub(crate) fn refusal_to_report(faults: &[(usize, NodeFault)]) -> Option<(usize, &Refusal)> {
    let refusals = || faults.iter().filter_map(|(index, fault)| Some((*index, fault.refusal()?)));
    let finals = || refusals().filter(|(_, refusal)| !refusal.code.retryable());
    let is_doubtful = finals().count() == 1 && faults.iter().any(|(_, fault)| fault.is_unknown_session());
    finals().next().filter(|_| !is_doubtful).or_else(|| refusals().find(|(_, refusal)| refusal.code.retryable()))
}
