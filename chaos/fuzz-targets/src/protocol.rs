//! Fuzz target for every format of `dstack-protocol`, including the replicated state.
//!
//! The first byte selects the format. Encodings are canonical: whatever decodes must encode to the same bytes.

use dstack_protocol::Wire;
use dstack_protocol::{
    ceremony, command, env, genesis, governance, hello, intent_batch, log, policy, receipt, refusal, release, rpc, sign, state,
};

/// Calls `round_trip` for the format with the number `selected`.
macro_rules! select {
    ($selected:expr, $bytes:expr, $($format:ty),+ $(,)?) => {{
        let formats: &[fn(&[u8])] = &[$(round_trip::<$format>),+];
        if let Some(round_trip) = formats.get(usize::from($selected)) {
            round_trip($bytes);
        }
    }};
}

fn round_trip<F: Wire>(bytes: &[u8]) {
    if let Ok(value) = F::decode(bytes) {
        assert_eq!(value.encode(), bytes, "one encoding for each value");
    }
}

/// Two formats do not implement `Wire`: a Deal depends on its group, and the state has no size limit.
fn round_trip_others(selected: u8, bytes: &[u8]) {
    match selected {
        0xff => {
            if let Ok(state) = state::State::from_bytes(bytes) {
                assert_eq!(state.to_bytes(), bytes, "one encoding for each state");
            }
        }
        0xfc..=0xfe => {
            let point_bytes = if selected == 0xfc { 33 } else { 32 };
            if let Ok(deal) = ceremony::DealBody::decode(bytes, point_bytes) {
                assert_eq!(deal.encode(), bytes, "one encoding for each deal");
            }
        }
        _ => {}
    }
}

pub(crate) fn run(data: &[u8]) {
    let Some((selected, bytes)) = data.split_first() else { return };
    round_trip_others(*selected, bytes);
    select!(
        *selected,
        bytes,
        ceremony::Message,
        ceremony::AdmitBody,
        ceremony::JoinBody,
        ceremony::ReadyBody,
        ceremony::ComplainBody,
        ceremony::Open,
        ceremony::Step,
        command::Command,
        command::CommandAnswer,
        genesis::Genesis,
        genesis::GenesisAttestation,
        governance::Action,
        governance::Entry,
        governance::OperatorsBody,
        hello::Hello,
        hello::HelloProof,
        dstack_protocol::renewal::RenewalRequest,
        log::Record,
        log::Head,
        log::SignedTreeHead,
        log::CosignedTreeHead,
        log::BeaconBody,
        policy::AppPolicy,
        receipt::Receipt,
        refusal::Refusal,
        release::ReleaseRequest,
        release::Intent,
        release::Ask,
        release::Go,
        release::PartialPlain,
        release::Out,
        rpc::BeaconAnswer,
        rpc::ReleaseAsk,
        rpc::ReleaseAnswer,
        rpc::ClockAsk,
        dstack_audit::Frontier,
        sign::SignObject,
        sign::SignAsk,
        sign::Signed,
        sign::AppPkClaim,
        env::EnvAttempt,
        env::EnvPubBody,
        rpc::NodesAnswer,
        intent_batch::BatchSignature,
        dstack_protocol::rejoin::Rejoin,
        dstack_protocol::step_down::StepDown,
        dstack_protocol::collateral::PinRequest,
        dstack_protocol::collateral::MissingCollateral,
        dstack_protocol::audit::AuditPage,
        dstack_protocol::audit::AuditProof,
        dstack_protocol::roster::Roster,
        dstack_protocol::roster::Retirement,
        dstack_protocol::upgrade::Support,
        dstack_protocol::roster::RosterProof,
        dstack_protocol::resume::Resume,
        dstack_protocol::generation::Move,
        dstack_protocol::generation::Succession,
    );
}
