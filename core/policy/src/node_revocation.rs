//! Revocation of cluster nodes by seat, platform or measurement.
//!
//! Every check of whether a node is still a member applies this rule. Never: knows the members (callers read the state), verifies evidence.
//! Source: architecture.md §9.

use std::collections::BTreeSet;

use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::governance::Object;
use dstack_protocol::{Refusal, RefusalCode, Seat};

/// The revoked object that covers the node in `seat` with the platform and measurement of `node`. `None`: the node is not revoked.
#[must_use]
pub fn revoked(revoked: &BTreeSet<Object>, seat: Seat, node: &AllowedNode) -> Option<Object> {
    if revoked.is_empty() {
        return None;
    }
    let names = [Object::Seat(seat), Object::Platform(node.platform), Object::Measurement(node.measurement.clone())];
    names.into_iter().find(|object| revoked.contains(object))
}

/// Refuses a node that is [`revoked`].
///
/// # Errors
/// [`RefusalCode::NodeRevoked`] names the revoked object.
pub fn check(revoked: &BTreeSet<Object>, seat: Seat, node: &AllowedNode) -> Result<(), Refusal> {
    let what = match self::revoked(revoked, seat, node) {
        None => return Ok(()),
        Some(Object::Platform(platform)) => format!("platform {}", platform.name()),
        Some(Object::Measurement(_)) => "its measurement".to_owned(),
        Some(_) => "the seat".to_owned(),
    };
    Err(Refusal::new(RefusalCode::NodeRevoked, format!("seat {seat} with nothing revoked"), format!("{what} is revoked")))
}

/// The first of a node's allowed `names` under which it is not revoked; `None` if it has no such name.
///
/// The state knows a node only by the name in its Admit. If revoking another name excluded the node too, one operator could stop the cluster
/// without the proof that the other nodes can go on (ADR 0075).
///
/// # Errors
/// As [`check`], if every name is revoked.
pub fn first_in_force(
    revoked: &BTreeSet<Object>,
    seat: Seat,
    names: impl IntoIterator<Item = AllowedNode>,
) -> Result<Option<AllowedNode>, Refusal> {
    let mut outcome = Ok(None);
    for name in names {
        match check(revoked, seat, &name) {
            Ok(()) => return Ok(Some(name)),
            Err(refusal) => outcome = Err(refusal),
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use dstack_protocol::{AppId, Generation, Platform};

    use super::*;

    #[test]
    fn a_node_with_two_names_is_excluded_only_under_both() {
        let names = [288, 64].map(|length| AllowedNode { platform: Platform::GcpTdx, measurement: vec![1; length] });
        let under = |lengths: &[usize]| {
            first_in_force(&lengths.iter().map(|length| Object::Measurement(vec![1; *length])).collect(), Seat(1), names.clone())
                .map(|name| name.unwrap().measurement.len())
        };
        assert_eq!([under(&[]), under(&[64]), under(&[288])], [Ok(288), Ok(288), Ok(64)]);
        assert_eq!(under(&[64, 288]).unwrap_err().code, RefusalCode::NodeRevoked);
    }

    #[test]
    fn a_node_is_revoked_by_its_seat_its_platform_or_its_measurement() {
        let node = AllowedNode { platform: Platform::Tdx, measurement: vec![1; 224] };
        let other = AllowedNode { platform: Platform::Nitro, measurement: vec![2; 48] };
        for object in [Object::Seat(Seat(3)), Object::Platform(Platform::Tdx), Object::Measurement(vec![1; 224])] {
            let all = BTreeSet::from([Object::App(AppId([1; 20])), object.clone(), Object::Delegation]);
            assert_eq!(revoked(&all, Seat(3), &node), Some(object.clone()));
            assert_eq!(check(&all, Seat(3), &node).unwrap_err().code, RefusalCode::NodeRevoked);
            assert_eq!(revoked(&all, Seat(4), &other), None, "{object:?}");
        }
        let others =
            [Object::App(AppId([1; 20])), Object::Measurement(vec![1; 32]), Object::Seat(Seat(4)), Object::Generation(Generation(0))];
        assert_eq!(check(&others.into(), Seat(3), &node), Ok(()));
        assert_eq!(check(&BTreeSet::new(), Seat(3), &node), Ok(()));
    }
}
