//! Genesis document, signing keys and app policy of every test cluster.
//!
//! All are the same in every run. A test changes the fields that it is about with `Genesis { …, ..document(n) }`.

use dstack_protocol::genesis::{AllowedNode, Authority, CaAlgorithm, Genesis, SeatGrant, collateral_id};
use dstack_protocol::policy::{AppPolicy, GpuRules, PathRule, Rate, TcbRules};
use dstack_protocol::release::KeyClass;
use dstack_protocol::{AppId, Platform, Seat, TcbStatus};
use ed25519_dalek::SigningKey;

/// The app that tests register and that their guests run.
pub const APP: AppId = AppId([1; 20]);
/// The empty collateral bundle that [`document`] names.
pub const COLLATERAL: &[u8] = br#"{"format":1,"tdx":{}}"#;

/// A fixed key. Operators take the seeds 1 to 3, and nodes those from 11 on.
pub fn key(seed: u8) -> SigningKey {
    SigningKey::from_bytes(&[seed; 32])
}

/// The key of the first node on `seat`, whose index is the seat's number.
pub fn node_key(seat: u16) -> SigningKey {
    key(10 + u8::try_from(seat).unwrap())
}

pub fn operators() -> [SigningKey; 3] {
    [1, 2, 3].map(key)
}

/// Platform and measurement of a node whose evidence is never verified.
pub fn node_kind() -> AllowedNode {
    AllowedNode { platform: Platform::Tdx, measurement: vec![1; 224] }
}

/// A cluster of `n` seats without a timelock. Two of the three operators approve an action, and one revokes.
pub fn document(n: u16) -> Genesis {
    let mut operators = operators().map(|key| key.verifying_key().to_bytes());
    operators.sort_unstable();
    let grant = |seat: u16| SeatGrant {
        seat: Seat(seat),
        address: format!("127.0.0.1:{seat}"),
        platform_identity: vec![seat as u8; 16],
        hosts: vec!["kms.example".to_owned()],
    };
    Genesis {
        random: [7; 32],
        n,
        t: Genesis::threshold_for(n),
        f: 0,
        ca_algorithm: CaAlgorithm::Ed25519,
        authority: Authority::OperatorQuorum,
        chain_settings: vec![],
        k: 2,
        r: 1,
        timelock_s: 0,
        operators: operators.to_vec(),
        allowed_nodes: vec![node_kind()],
        software_roots: vec![],
        seats: (1..=n).map(grant).collect(),
        collateral_id: collateral_id(COLLATERAL),
    }
}

/// The policy of an app that runs one compose document under one OS image.
pub fn policy(compose_hash: [u8; 32], os_image: [u8; 32]) -> AppPolicy {
    AppPolicy {
        name: "web".into(),
        platforms: vec![Platform::Tdx],
        compose_hashes: vec![compose_hash],
        any_os_image: false,
        os_images: vec![os_image],
        tcb_allowed: vec![TcbStatus::UpToDate],
        classes: vec![KeyClass::Disk, KeyClass::K256, KeyClass::Custom],
        paths: vec![PathRule::Prefix("db/".into())],
        rate: Rate { per_second: 1000, burst: 100_000 },
        session_ms: 3_600_000,
        allow_legacy: false,
        tcb: TcbRules::default(),
        ask_authority: false,
        boot_only: vec![],
        gpu: GpuRules::default(),
        min_file_versions: Default::default(),
    }
}
