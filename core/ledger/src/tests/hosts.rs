//! Tests of the rule that one host fills one seat, in `apply` and in the auditor's history of signers (ADR 0045).

use dstack_audit::{AuditError, SignerHistory};

use super::*;
use crate::commands::admission::{hosts, next_incarnation};

/// Three seats on hosts 1, 2 and 3, and an auditor who is told that every admission message was applied.
struct Audited {
    w: World,
    history: SignerHistory,
}

impl Audited {
    fn new() -> Self {
        let mut w = World::new();
        w.form();
        let mut history = SignerHistory::new(&w.state().genesis);
        for command in &w.commands {
            if let Command::Ceremony(message) = Command::decode(command).unwrap() {
                history.admission(0, &message.encode()).unwrap();
            }
        }
        Self { w, history }
    }

    #[track_caller]
    fn post(&mut self, message: Message) -> Result<(), RefusalCode> {
        let audited = self.history.admission(self.w.state().size, &message.encode());
        let code = self.w.code(&Command::Ceremony(message));
        assert!(matches!((&audited, code), (Ok(()), None) | (Err(AuditError::LogRule { .. }), Some(_))), "{audited:?}, but {code:?}");
        assert!(self.history.current().unwrap().indices().eq(view::signers(self.w.state()).unwrap().keys.into_keys()));
        code.map_or(Ok(()), Err)
    }

    /// Posts an Admit with the key of the future node `index`.
    fn admit(&mut self, index: u16, seat: u16, host: u8) -> Result<[u8; 32], RefusalCode> {
        let (key, incarnation) = (node_key(index), next_incarnation(self.w.state(), Seat(seat)));
        let body = AdmitBody { incarnation, host: [host; 32], ..messages::admit_body(&key, seat, self.w.latest_beacon()) };
        let (message, digest) = messages::admit(&self.w.cluster_id, &key, &body);
        self.post(message).map(|()| digest)
    }

    fn vouch(&mut self, indices: &[u16], admit: [u8; 32]) -> Result<(), RefusalCode> {
        indices.iter().try_for_each(|index| self.post(messages::vouch(&self.w.cluster_id, &node_key(*index), *index, admit)))
    }

    fn hosts(&self) -> Vec<u8> {
        hosts(self.w.state()).map(|(_, host)| host[0]).collect()
    }
}

#[test]
fn a_host_is_taken_until_its_seat_is_admitted_elsewhere() {
    let mut log = Audited::new();
    assert_eq!(log.admit(5, 3, 2), Err(RefusalCode::HostTaken));
    let moved = log.admit(4, 2, 9).unwrap();
    assert_eq!(log.admit(5, 3, 2), Err(RefusalCode::HostTaken), "an Admit alone frees nothing");
    log.vouch(&[1, 3], moved).unwrap();
    let follower = log.admit(5, 3, 2).unwrap();
    log.vouch(&[1, 4], follower).unwrap();
    assert_eq!(log.hosts(), [1, 9, 2]);
    assert!(log.admit(6, 3, 2).is_ok(), "a seat may return to its own host");
}

#[test]
fn of_two_admits_on_one_host_the_first_with_a_quorum_wins() {
    let mut log = Audited::new();
    let (earlier, later) = (log.admit(5, 2, 9).unwrap(), log.admit(4, 3, 9).unwrap());
    log.vouch(&[1], earlier).unwrap();
    log.vouch(&[1, 2], later).unwrap();
    assert_eq!(log.vouch(&[4], earlier), Err(RefusalCode::UnknownInstance));
    assert_eq!(log.admit(5, 2, 9), Err(RefusalCode::HostTaken));
    assert_eq!(log.hosts(), [1, 2, 9]);
}
