//! Subject names, usage strings and extension identifiers of the certificates.
//!
//! Source: dstack/kms-api.md §8, dstack/attestation.md §1.

/// Organization of every CA and every node.
pub const ORGANIZATION: &str = "Dstack";
/// Common name of the root.
pub const ROOT_CA: &str = "Dstack KMS CA";
/// Common name of the temp CA.
pub const TEMP_CA: &str = "Dstack Client Temp CA";
/// Common name of an app's CA.
pub const APP_CA: &str = "Dstack App CA";
/// Common name of a node's server certificate; a space and the node index follow.
pub const NODE: &str = "Dstack KMS Node";
/// Common name of client certificates issued under the temp CA.
pub const RA_CLIENT: &str = "RA-TLS TEMP Cert";

/// Value of the usage extension in an app's CA.
pub const USAGE_APP_CA: &str = "app:ca";
/// Value of the usage extension in an app's leaf.
pub const USAGE_APP_LEAF: &str = "app:custom";
/// Value of the usage extension in a KMS server certificate. Guests refuse a server without it.
pub const USAGE_KMS_RPC: &str = "kms:rpc";

/// Last arc of the extension that holds the app id (20 bytes).
pub const APP_ID: u64 = 3;
/// Last arc of the extension that holds the usage string.
pub const USAGE: u64 = 4;
/// Last arc of the extension that holds the evidence.
pub const ATTESTATION: u64 = 8;
/// Last arc of the extension that holds the app info.
pub const APP_INFO: u64 = 9;

/// Object identifier of the dstack extension with this last arc: `1.3.6.1.4.1.62397.1.last`.
#[must_use]
pub fn oid(last: u64) -> [u64; 9] {
    [1, 3, 6, 1, 4, 1, 62397, 1, last]
}
