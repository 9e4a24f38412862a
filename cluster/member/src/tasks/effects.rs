//! Dispatch of the effects of applied commands: tree heads to sign, timelocks to count, alarms to raise.

use std::sync::Arc;

use dstack_ledger::Effect;
use dstack_protocol::log::RecordKind;

use crate::member::Member;
use crate::observer::{AppliedEffect, Effects};

pub(crate) async fn run(member: Arc<Member>, Effects(mut noted): Effects) {
    while let Some(AppliedEffect { effect, replayed }) = noted.recv().await {
        match effect {
            Effect::HeadDue(head) => {
                // Not awaited: a peer that is away must not hold back the next head.
                let member = Arc::clone(&member);
                tokio::spawn(async move { member.heads.due(head).await });
            }
            Effect::TooOld(too_old) => _ = member.too_old.send_replace(Some(too_old)),
            Effect::TimelockStarted(action_id) => member.timelocks.started(action_id),
            Effect::AppKeyReplaced(replaced) if !replayed => crate::metrics::app_key_replaced(&replaced),
            Effect::Rejected { kind, code } if !replayed => {
                tracing::debug!(kind = kind.name(), %code, "command rejected");
            }
            Effect::Changed(kind) if !replayed && kind != RecordKind::Beacon => {
                tracing::debug!(kind = kind.name(), "applied");
            }
            Effect::Changed(_)
            | Effect::Rejected { .. }
            | Effect::BeaconApplied { .. }
            | Effect::IntentsRecorded(_)
            | Effect::AppKeyReplaced(_) => {}
        }
    }
}
