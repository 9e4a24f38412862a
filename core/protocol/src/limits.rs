//! Limits and time bounds of the protocol.
//!
//! Units are part of the names. Relations between limits are asserted at compile time.

/// Evidence of one attestation, bytes (dstack allows 10 MiB; ours is what fits one frame with room to spare).
pub const EVIDENCE_BYTES_MAX: usize = 256 * 1024;
/// DER of a SubjectPublicKeyInfo, bytes.
pub const SPKI_BYTES_MAX: usize = 512;
/// Caller's path of class 0x04, bytes.
pub const PATH_BYTES_MAX: usize = 1024;
/// Keys of one request.
pub const KEY_REQUESTS_MAX: usize = 16;
/// Encoded release request, bytes.
pub const RELEASE_REQUEST_BYTES_MAX: usize = 32 * 1024;
/// Nodes of a cluster.
pub const NODES_MAX: usize = 64;
/// Operators of a cluster.
pub const OPERATORS_MAX: usize = 64;
/// Custodians of a cluster.
pub const CUSTODIANS_MAX: usize = 7;
/// Allowed node measurements.
pub const MEASUREMENTS_MAX: usize = 256;
/// One measurement, bytes.
pub const MEASUREMENT_BYTES_MAX: usize = 512;
/// One platform identity, bytes.
pub const PLATFORM_IDENTITY_BYTES_MAX: usize = 64;
/// A node's address, bytes of text.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// On-chain settings of the genesis document, bytes.
pub const CHAIN_SETTINGS_BYTES_MAX: usize = 4096;
/// Genesis document, bytes.
pub const GENESIS_BYTES_MAX: usize = 256 * 1024;
/// Collateral bundle, bytes.
pub const COLLATERAL_BYTES_MAX: usize = 1024 * 1024;
/// Platforms that one pin may drop.
pub const COLLATERAL_PLATFORMS_MAX: usize = 256;
/// Bundles that the state keeps at once: the one in force and those that open intents name.
pub const COLLATERALS_KEPT_MAX: usize = 8;
/// `tcbDate`s whose first pinning the state remembers: Intel has had fewer than twenty for each family.
pub const TCB_DATES_MAX: usize = 64;
/// Governance action, bytes.
pub const ACTION_BYTES_MAX: usize = 64 * 1024;
/// Names of sealed files for which one policy has a minimum version.
pub const POLICY_FILES_MAX: usize = 128;
/// App policy, bytes.
pub const POLICY_BYTES_MAX: usize = 48 * 1024;
/// Hashes in one list of a policy.
pub const POLICY_HASHES_MAX: usize = 256;
/// Path rules of a policy.
pub const POLICY_PATHS_MAX: usize = 64;
/// Advisories that a policy refuses.
pub const POLICY_ADVISORIES_MAX: usize = 64;
/// Name of an advisory, bytes.
pub const ADVISORY_BYTES_MAX: usize = 32;
/// Longest grace for an outdated TCB, seconds (two years).
pub const TCB_GRACE_S_MAX: u32 = 2 * 366 * 86_400;
/// Apps adopted because a guest booted; each node has a quota. Further adoptions are refused, because an app with keys is never evicted.
pub const ADOPTED_APPS_MAX: usize = 65_536;
/// Apps adopted because their env key was requested. The oldest is evicted; a later request derives the same key again.
pub const ASKED_APPS_MAX: usize = 4096;
/// Approvals in one entry.
pub const APPROVALS_MAX: usize = OPERATORS_MAX;
/// Intents in one Raft command.
pub const INTENT_BATCH_MAX: usize = 256;
/// One Raft command, bytes.
pub const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Host names of one seat, and of one server certificate.
pub const SEAT_HOSTS_MAX: usize = 8;
/// A host name, bytes of text.
pub const HOST_BYTES_MAX: usize = 253;
/// A stored signature: a certificate's DER or 65 bytes. That of an app's CA names the hosts of all seats.
pub const SIGNED_BYTES_MAX: usize = 60 * 1024;
/// Ceremony message body, bytes.
pub const CEREMONY_BODY_BYTES_MAX: usize = EVIDENCE_BYTES_MAX + 64 * 1024;
/// Hashes of an inclusion proof.
pub const PROOF_HASHES_MAX: usize = 64;
/// One frame or HTTP body between nodes, bytes.
pub const FRAME_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Body of a client's request, bytes.
pub const CLIENT_BODY_BYTES_MAX: usize = 512 * 1024;

/// A beacon is fresh for this long, ms of log time.
pub const BEACON_FRESH_MS_MAX: u64 = 120_000;
/// A session ends this long after its beacon, ms of log time.
pub const SESSION_MS_MAX: u64 = 3_600_000;
/// Greatest age of an intent that a holder answers, ms. Before format 3, its row lives this long in log time.
pub const INTENT_ROW_MS_MAX: u64 = 240_000;
/// A node whose clock is further than this from log time does not serve, ms.
pub const CLOCK_SKEW_MS_MAX: u64 = 90_000;
/// Largest step of log time that is always allowed, as after a time without a leader, ms. Larger steps (leaps) draw on a budget.
pub const LOG_STEP_FREE_MS_MAX: u64 = 600_000;
/// State keeps beacons for this long, ms of log time.
pub const BEACON_KEEP_MS: u64 = 4_000_000;
/// Interval at which the leader proposes beacons, ms.
pub const BEACON_EVERY_MS: u64 = 30_000;
/// Timeout of an env attempt, ms of log time.
pub const ENV_ATTEMPT_MS_MAX: u64 = 60_000;
/// Env attempts that need no operator.
pub const ENV_ATTEMPTS_FREE: u8 = 3;
/// Shortest interval between two timestamped signatures of an app's env key, ms of log time.
pub const ENV_KEY_AT_EVERY_MS: u64 = 60_000;
/// Window in which a node's requests for server certificates are counted, ms of log time.
pub const SERVER_ASKS_WINDOW_MS: u64 = 3_600_000;
/// Requests of one node for one form of server certificate in [`SERVER_ASKS_WINDOW_MS`].
pub const SERVER_ASKS_MAX: usize = 6;
/// Life of a server certificate from its request, seconds. dstack's guests accept a revoked node for at most this long.
pub const SERVER_CERTIFICATE_S: u64 = 12 * 3600;
/// Evidence for a server certificate, bytes. Common TLS clients refuse handshake messages above 64 KiB.
pub const SERVER_EVIDENCE_BYTES_MAX: usize = 56 * 1024;
/// Timeout of one round of a ceremony, ms of log time.
pub const CEREMONY_ROUND_MS_MAX: u64 = 60_000;
/// Age of an epoch, in log time, at which the leader refreshes the shares.
pub const REFRESH_EVERY_MS: u64 = 86_400_000;
/// Number of epochs with unerased shares at which refreshes stop and an alarm begins. A new node still gets its share.
pub const EPOCHS_KEPT_MAX: u64 = 4;
/// Least log time between two reports of one node that it has lost its share.
pub const LOSS_REPORT_EVERY_MS: u64 = 60_000;
/// Least log time between two proofs of one custodian for one package.
pub const PROOF_EVERY_MS: u64 = 3_600_000;
/// Admissions to one seat in an hour of log time.
pub const ADMISSIONS_PER_HOUR_MAX: usize = 20;
/// Admits that may wait for vouches at one time, for each seat.
pub const ADMITS_WAITING_MAX: usize = 16;
/// Legacy mode accepts evidence for this long after it first appeared in the log, ms of log time (24 h).
pub const SIGHTING_MS_MAX: u64 = 86_400_000;
/// Legacy mode: first sightings of evidence are kept this long, ms of log time (400 days).
pub const SIGHTING_KEEP_MS: u64 = 400 * 86_400_000;
/// First sightings kept for one app; above it, the app's oldest are evicted.
pub const SIGHTINGS_OF_APP_MAX: usize = 100_000;
/// First sightings kept for all apps; above it, the oldest of the app that has the most are evicted.
pub const SIGHTINGS_MAX: usize = 1_000_000;
/// A holder waits this long for an intent's position to be applied, ms.
pub const HOLDER_WAIT_MS_MAX: u64 = 500;
/// Timeout of a signing run, ms of the signer's own clock.
pub const SIGN_RUN_MS_MAX: u64 = 20_000;
/// Signing runs that a node takes part in at once.
pub const SIGN_RUNS_MAX: usize = 64;
/// Signing runs that a node takes part in at once for one coordinator.
pub const SIGN_RUNS_OF_ONE_MAX: usize = 16;
/// Ids of signing runs that a node remembers, so that it starts none twice.
pub const SIGN_RUNS_REMEMBERED: usize = 8192;
/// Longest time until the `not_after` of a governance action, ms (90 days).
pub const ACTION_AHEAD_MS_MAX: u64 = 90 * 86_400_000;
/// Interval between checkpoints, in leaves.
pub const CHECKPOINT_EVERY_LEAVES: u64 = 10_000;
/// Most app epochs above 0 for which the state keeps an app's env key, or one kind of its signatures. Others are made again on demand.
pub const APP_EPOCHS_KEPT_MAX: usize = 4;

const _: () = assert!(EVIDENCE_BYTES_MAX + RELEASE_REQUEST_BYTES_MAX + 4096 <= CLIENT_BODY_BYTES_MAX);
const _: () = assert!(CEREMONY_BODY_BYTES_MAX + 4096 <= COMMAND_BYTES_MAX);
const _: () = assert!(COLLATERAL_BYTES_MAX + GENESIS_BYTES_MAX <= COMMAND_BYTES_MAX);
const _: () = assert!(COLLATERAL_BYTES_MAX + 6 * COLLATERAL_PLATFORMS_MAX + 4096 <= COMMAND_BYTES_MAX);
const _: () = assert!(COMMAND_BYTES_MAX + 65_536 <= FRAME_BYTES_MAX);
const _: () = assert!(SERVER_EVIDENCE_BYTES_MAX + (HOST_BYTES_MAX + 3) * SEAT_HOSTS_MAX + 1024 <= SIGNED_BYTES_MAX);
const _: () = assert!(SIGNED_BYTES_MAX + 4096 <= COMMAND_BYTES_MAX);
const _: () = assert!(BEACON_KEEP_MS > SESSION_MS_MAX + INTENT_ROW_MS_MAX);
const _: () = assert!(SIGHTING_KEEP_MS > SIGHTING_MS_MAX && SIGHTINGS_MAX >= SIGHTINGS_OF_APP_MAX);
const _: () = assert!(KEY_REQUESTS_MAX * (PATH_BYTES_MAX + 25) + 512 <= RELEASE_REQUEST_BYTES_MAX);
