//! Table of all layouts, over which the tests iterate.

use dstack_protocol::audit::{AuditPage, AuditProof};
use dstack_protocol::ceremony::{AdmitBody, ComplainBody, DealBody, JoinBody, LiveBody, Message, Open, ReadyBody, Step};
use dstack_protocol::chain::{ChainSettings, SignedView};
use dstack_protocol::collateral::{Pin, PinRequest};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::custodians::{Custodians, ProveBody};
use dstack_protocol::env::{EnvAttempt, EnvPubBody};
use dstack_protocol::file::WrappedKey;
use dstack_protocol::generation::{Move, Succession};
use dstack_protocol::genesis::{Genesis, GenesisAttestation};
use dstack_protocol::governance::{Action, Entry, OperatorsBody};
use dstack_protocol::hello::{Hello, HelloProof};
use dstack_protocol::intent_batch::BatchSignature;
use dstack_protocol::log::{BeaconBody, CosignedTreeHead, Head, Record, SignedTreeHead};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::receipt::Receipt;
use dstack_protocol::recovery::{Export, Landmark, Recover, RecoveryFile};
use dstack_protocol::release::{Ask, Go, Intent, Out, PartialPlain, ReleaseRequest};
use dstack_protocol::removal::RemovalRequest;
use dstack_protocol::renewal::RenewalRequest;
use dstack_protocol::resume::Resume;
use dstack_protocol::roster::{Retirement, Roster, RosterProof};
use dstack_protocol::rpc::{BeaconAnswer, ClockAsk, NodesAnswer, ReleaseAnswer, ReleaseAsk};
use dstack_protocol::sign::{AppPkClaim, SignAsk, SignObject, Signed};
use dstack_protocol::state::State;
use dstack_protocol::upgrade::Support;
use dstack_protocol::{DecodeError, Refusal, Wire};

use crate::make::generations::Extended;
use crate::make::{DealBodyOf, Make, ReshareDeal, Source, Variants};

/// Uniform interface to the codec of a type.
pub(crate) trait Format: Make + PartialEq {
    fn to_wire(&self) -> Vec<u8>;
    fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError>;
    /// The fields with their names, for people and for the vectors.
    fn show(&self) -> String;
}

macro_rules! wire {
    ($($t:ty),* $(,)?) => {$(
        impl Format for $t {
            fn to_wire(&self) -> Vec<u8> { self.encode() }
            fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError> { Self::decode(bytes) }
            fn show(&self) -> String { format!("{self:?}") }
        }
    )*};
}
wire!(
    ChainSettings,
    SignedView,
    AdmitBody,
    ComplainBody,
    Custodians,
    ProveBody,
    LiveBody,
    JoinBody,
    Message,
    Open,
    ReadyBody,
    Step,
    Command,
    CommandAnswer,
    BatchSignature,
    Pin,
    PinRequest,
    Genesis,
    GenesisAttestation,
    Action,
    Entry,
    OperatorsBody,
    Hello,
    HelloProof,
    RenewalRequest,
    BeaconBody,
    Head,
    CosignedTreeHead,
    Record,
    SignedTreeHead,
    AppPolicy,
    WrappedKey,
    Receipt,
    Ask,
    Go,
    Intent,
    Out,
    ReleaseRequest,
    BeaconAnswer,
    NodesAnswer,
    ClockAsk,
    ReleaseAnswer,
    ReleaseAsk,
    Refusal,
    SignObject,
    SignAsk,
    Signed,
    AppPkClaim,
    EnvAttempt,
    EnvPubBody,
    Export,
    Landmark,
    Recover,
    RecoveryFile,
    AuditPage,
    AuditProof,
    Roster,
    Retirement,
    RemovalRequest,
    RosterProof,
    Resume,
    Support,
    Move,
    Succession,
);

impl Format for PartialPlain {
    fn to_wire(&self) -> Vec<u8> {
        self.encode()
    }
    fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode(bytes)
    }
    /// The type has no `Debug` on purpose; test values are no secrets.
    fn show(&self) -> String {
        let Self { index, generation, epoch, pos, size, log_root, vk, elements, c, s } = self;
        format!("{:?}", (index, generation, epoch, pos, size, log_root, vk, elements.as_slice(), c, s))
    }
}

impl Format for DealBodyOf {
    fn to_wire(&self) -> Vec<u8> {
        self.0.encode()
    }
    fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError> {
        DealBody::decode(bytes, 32).map(Self)
    }
    fn show(&self) -> String {
        format!("{:?}", self.0)
    }
}

impl Format for ReshareDeal {
    fn to_wire(&self) -> Vec<u8> {
        self.0.encode()
    }
    fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError> {
        DealBody::decode(bytes, 33).map(Self)
    }
    fn show(&self) -> String {
        format!("{:?}", self.0)
    }
}

impl Format for State {
    fn to_wire(&self) -> Vec<u8> {
        self.to_bytes()
    }
    fn from_wire(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::from_bytes(bytes)
    }
    fn show(&self) -> String {
        format!("{self:?}")
    }
}

/// Decodes bytes, and returns the value as text and encoded again.
pub(crate) type Through = fn(&[u8]) -> Result<(String, Vec<u8>), DecodeError>;

/// A layout, or one variant of it, without its type.
pub(crate) struct Layout {
    /// Name of its vector.
    pub(crate) name: &'static str,
    /// A value's encoding from a stream.
    pub(crate) make: fn(&mut Source<'_>) -> Vec<u8>,
    /// Decodes, shows, encodes again.
    pub(crate) through: Through,
    /// Generates a value and checks its round trip.
    pub(crate) round_trip: fn(&mut Source<'_>),
}

fn through<F: Format>(bytes: &[u8]) -> Result<(String, Vec<u8>), DecodeError> {
    F::from_wire(bytes).map(|value| (value.show(), value.to_wire()))
}

fn round_trip<F: Format>(s: &mut Source<'_>) {
    comes_back(&F::make(s));
}

fn comes_back<F: Format>(value: &F) {
    let decoded = F::from_wire(&value.to_wire());
    assert!(decoded.as_ref() == Ok(value), "{} came back as {:?}", value.show(), decoded.map(|value| value.show()));
}

const fn layout<F: Format>(name: &'static str) -> Layout {
    Layout { name, make: |s| F::make(s).to_wire(), through: through::<F>, round_trip: round_trip::<F> }
}

const fn extended<F: Format + Extended>(name: &'static str) -> Layout {
    Layout { name, make: |s| F::extended(s).to_wire(), through: through::<F>, round_trip: |s| comes_back(&F::extended(s)) }
}

/// A state of format 3 with at least one open intent.
fn compact(s: &mut Source<'_>) -> State {
    let mut state = State::extended(s);
    state.intents.insert(Make::make(s), Make::make(s));
    state.upgrade(dstack_protocol::upgrade::Format::COMPACT_INTENTS);
    State { chain_view: Some(Make::make(s)), ..state }
}

macro_rules! variants {
    ($t:ty: $($number:literal $name:literal),*) => {
        [$(Layout {
            name: $name,
            make: |s| <$t>::variant(s, $number).to_wire(),
            through: through::<$t>,
            round_trip: round_trip::<$t>,
        }),*]
    };
}

pub(crate) fn layouts() -> Vec<Layout> {
    let mut all = vec![
        layout::<Message>("ceremony-message"),
        layout::<AdmitBody>("admit-body"),
        layout::<JoinBody>("join-body"),
        layout::<DealBodyOf>("deal-body"),
        layout::<ReshareDeal>("deal-body-reshare"),
        layout::<ReadyBody>("ready-body"),
        layout::<ComplainBody>("complain-body"),
        layout::<LiveBody>("live-body"),
        layout::<Custodians>("custodians"),
        layout::<ProveBody>("prove-body"),
        layout::<Open>("open"),
        layout::<Step>("step"),
        layout::<CommandAnswer>("command-answer"),
        layout::<BatchSignature>("coordinator-word"),
        layout::<Pin>("collateral-pin"),
        layout::<PinRequest>("collateral-pin-request"),
        layout::<Genesis>("genesis"),
        layout::<GenesisAttestation>("genesis-certificate"),
        layout::<Action>("action"),
        layout::<OperatorsBody>("operators-body"),
        layout::<Hello>("hello-2"),
        layout::<HelloProof>("hello-proof"),
        layout::<RenewalRequest>("renewal-request"),
        layout::<Record>("record"),
        layout::<Head>("head"),
        layout::<SignedTreeHead>("signed-head"),
        layout::<CosignedTreeHead>("head-certificate"),
        layout::<CosignedTreeHead>("head-certificate-signed"),
        layout::<BeaconBody>("beacon-body"),
        layout::<AppPolicy>("app-policy"),
        layout::<AppPolicy>("app-policy-tcb"),
        layout::<WrappedKey>("wrapped-key"),
        layout::<Receipt>("receipt"),
        layout::<Refusal>("refusal"),
        layout::<ReleaseRequest>("release-request"),
        layout::<Intent>("intent"),
        layout::<Ask>("ask"),
        layout::<Go>("go"),
        layout::<PartialPlain>("partial"),
        layout::<Out>("out"),
        layout::<BeaconAnswer>("beacon-answer"),
        layout::<NodesAnswer>("nodes-answer"),
        layout::<ReleaseAsk>("release-ask"),
        layout::<ReleaseAnswer>("release-answer"),
        layout::<ClockAsk>("clock-ask"),
        layout::<State>("state"),
        layout::<Signed>("signed"),
        layout::<AppPkClaim>("app-pk-claim"),
        layout::<EnvAttempt>("env-attempt"),
        layout::<EnvPubBody>("env-pub-body"),
        layout::<Export>("export"),
        layout::<Landmark>("landmark"),
        layout::<Recover>("recover"),
        layout::<RecoveryFile>("recovery-file"),
        layout::<AuditPage>("audit-page"),
        layout::<AuditProof>("audit-proof"),
        layout::<Roster>("roster"),
        layout::<Retirement>("retirement"),
        layout::<RemovalRequest>("removal-request"),
        layout::<RosterProof>("roster-proof"),
        layout::<Resume>("resume"),
        layout::<Support>("support"),
        layout::<Move>("move"),
        extended::<Move>("move-2"),
        layout::<Succession>("succession"),
        layout::<ChainSettings>("chain-settings"),
        layout::<SignedView>("signed-view"),
        extended::<Command>("command-app-epoch"),
        extended::<EnvAttempt>("env-attempt-2"),
        extended::<EnvPubBody>("env-pub-body-2"),
        extended::<ReleaseRequest>("release-request-2"),
        extended::<SignObject>("sign-object-2"),
        extended::<State>("state-2"),
        Layout { name: "state-3", make: |s| compact(s).to_wire(), through: through::<State>, round_trip: |s| comes_back(&compact(s)) },
    ];
    all.extend(variants!(AppPolicy: 0 "app-policy-authority", 1 "app-policy-boot-only", 2 "app-policy-gpu", 3 "app-policy-gcp", 4 "app-policy-files"));
    all.extend(variants!(Command:
        0 "command-genesis", 1 "command-beacon", 2 "command-intents", 3 "command-ceremony", 4 "command-open", 5 "command-step",
        6 "command-governance", 7 "command-checkpoint", 8 "command-collateral",
        9 "command-sign", 10 "command-signed", 11 "command-env", 12 "command-adopt", 13 "command-recover", 14 "command-retire",
        15 "command-support", 16 "command-upgrade", 17 "command-removal", 18 "command-renew"));
    all.extend(variants!(SignObject:
        0 "sign-object-root-ca", 1 "sign-object-app-ca", 2 "sign-object-server", 3 "sign-object-generation",
        4 "sign-object-app-key", 5 "sign-object-env-key", 6 "sign-object-env-key-at", 7 "sign-object-sealed-env-key-at"));
    all.extend(variants!(SignAsk: 0 "sign-ask", 1 "sign-ask-release", 5 "sign-ask-claim"));
    all.extend(variants!(Entry: 0 "entry-propose", 1 "entry-approve", 1 "entry-approve-given", 2 "entry-activate"));
    all
}
