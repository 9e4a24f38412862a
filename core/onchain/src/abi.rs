//! The functions that are read from dstack's contracts, from OpenZeppelin's `AccessManager` and from a Safe.

use alloy_sol_types::{Panic, Revert, SolError as _, sol};

sol! {
    #![sol(all_derives)]

    struct AppBootInfo {
        address appId;
        bytes32 composeHash;
        address instanceId;
        bytes32 deviceId;
        bytes32 mrAggregated;
        bytes32 mrSystem;
        bytes32 osImageHash;
        string tcbStatus;
        string[] advisoryIds;
    }

    struct Epoch {
        bool isSet;
        uint256 value;
    }

    struct Authorization {
        bool authorized;
        string rejectionReason;
        string gatewayAppId;
        uint256 currentRootEpoch;
        bytes32 currentRootEpochHash;
        uint256 currentAppEpoch;
        uint256 latestRootEpoch;
        bytes32 latestRootEpochHash;
    }

    struct Request {
        AppBootInfo info;
        bytes32 operation;
        Epoch requestedAppEpoch;
        Epoch requestedRootEpoch;
        string teeVariant;
        bytes32 launchTicketHash;
    }

    struct RequestWithoutTicket {
        AppBootInfo info;
        bytes32 operation;
        Epoch requestedAppEpoch;
        Epoch requestedRootEpoch;
        string teeVariant;
    }

    /// `DstackKms` of all versions. The functions with epochs are those of 0.6.5 and later.
    interface Kms {
        event AppRegistered(address app);

        function isAppAllowed(AppBootInfo info) returns (bool allowed, string reason);
        function isKmsAllowed(AppBootInfo info) returns (bool allowed, string reason);
        function authorizeApp(Request request) returns (Authorization);
        function authorizeKms(Request request) returns (Authorization);
        function gatewayAppId() returns (string);
        function appImplementation() returns (address);
        function currentRootEpoch() returns (uint256 epoch, bytes32 hash);
        function rootEpochCount() returns (uint256);
        function currentAppEpoch(address app) returns (uint256);
        function registerApp(address app);
        function deployAndRegisterApp(address owner, bool disableUpgrades, bool allowAnyDevice, bytes32 deviceId, bytes32 composeHash)
            returns (address app);
    }

    /// `DstackKms` of 0.6.4.
    interface KmsWithoutTickets {
        function authorizeApp(RequestWithoutTicket request) returns (Authorization);
        function authorizeKms(RequestWithoutTicket request) returns (Authorization);
    }

    interface App {
        function currentAppEpoch() returns (uint256);
        function allowAnyDevice() returns (bool);
    }

    interface Ownable {
        function owner() returns (address);
        function pendingOwner() returns (address);
        function transferOwnership(address next);
        function acceptOwnership();
    }

    interface Safe {
        function getThreshold() returns (uint256);
        function getOwners() returns (address[]);
    }

    interface Manager {
        event OperationScheduled(bytes32 indexed id, uint32 indexed nonce, uint48 due, address caller, address target, bytes data);
        event RoleGranted(uint64 indexed role, address indexed account, uint32 delay, uint48 since, bool isNew);

        function getSchedule(bytes32 id) returns (uint48);
        function hasRole(uint64 role, address account) returns (bool isMember, uint32 delay);
        function getTargetFunctionRole(address target, bytes4 selector) returns (uint64);
        function getRoleGuardian(uint64 role) returns (uint64);
        function grantRole(uint64 role, address account, uint32 delay);
        function setRoleGuardian(uint64 role, uint64 guardian);
        function setTargetFunctionRole(address target, bytes4[] selectors, uint64 role);
        function schedule(address target, bytes data, uint48 when);
        function execute(address target, bytes data);
        function cancel(address caller, address target, bytes data);
    }
}

/// Errors of `AccessManager` and of `DstackKms` that a sender can mend.
const KNOWN_ERRORS: &[(&str, &str)] = &[
    ("AccessManagerNotReady(bytes32)", "the delay of this call has not passed"),
    ("AccessManagerNotScheduled(bytes32)", "this call is not scheduled by this sender, or it was cancelled"),
    ("AccessManagerExpired(bytes32)", "this call has expired; schedule it again"),
    ("AccessManagerAlreadyScheduled(bytes32)", "this call is scheduled already"),
    ("AccessManagerUnauthorizedCall(address,address,bytes4)", "the sender lacks the role for this call"),
    ("AccessManagerUnauthorizedCancel(address,address,address,bytes4)", "the sender may not cancel this call"),
    ("OwnableUnauthorizedAccount(address)", "the sender is not the owner"),
    ("InvalidEpochCaPubkey()", "the root CA's key must be P-256; with an Ed25519 root, nodes need api = \"boot-auth\" and no root epoch"),
    ("InvalidEpochK256Pubkey()", "the second key must be the k256_pubkey of `dstack cluster root-epoch`"),
    ("EmptyEpochEvidenceUrl()", "the evidence URL must not be empty; name the place at which you publish the genesis folder and the pin"),
    ("Epoch0KeysDifferFromKmsInfo()", "this contract has the keys of another KMS; deploy a new one for this cluster"),
    ("InvalidRootEpochActivation()", "only the registered root epoch after the current one can be activated"),
    ("NotPendingRootEpoch()", "only the last root epoch can be dropped, and only before it is activated"),
    ("RootEpochChainHashMismatch()", "that root epoch has another chain hash; `dstack cluster root-epoch` prints the cluster's"),
    ("UnknownRootEpoch()", "that root epoch is not registered"),
    ("AppImplementationNotSet()", "it has no code for new apps; its owner names some with `set-app-implementation`"),
];

/// The reason in the data of a revert. The contract chooses the text, so make it printable before showing it.
#[must_use]
pub fn revert_reason(data: &[u8]) -> String {
    if let Ok(revert) = Revert::abi_decode(data) {
        return revert.reason;
    }
    if let Ok(panic) = Panic::abi_decode(data) {
        return format!("panic {}", panic.code);
    }
    match (data.get(..4), KNOWN_ERRORS.iter().find(|(error, _)| data.starts_with(&crate::functions::selector(error)))) {
        (_, Some((_, meaning))) => (*meaning).to_owned(),
        (Some(selector), None) => format!("error 0x{}", hex::encode(selector)),
        (None, None) => "no reason".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use alloy_sol_types::SolCall as _;

    use super::*;

    #[test]
    fn the_selectors_are_upstreams() {
        let ours = [
            Kms::isAppAllowedCall::SELECTOR,
            Kms::isKmsAllowedCall::SELECTOR,
            Kms::authorizeAppCall::SELECTOR,
            Kms::authorizeKmsCall::SELECTOR,
            Kms::gatewayAppIdCall::SELECTOR,
            Kms::appImplementationCall::SELECTOR,
            Kms::currentRootEpochCall::SELECTOR,
            Kms::rootEpochCountCall::SELECTOR,
            Kms::currentAppEpochCall::SELECTOR,
            App::currentAppEpochCall::SELECTOR,
            App::allowAnyDeviceCall::SELECTOR,
            Kms::deployAndRegisterAppCall::SELECTOR,
        ];
        // The first is the interface id that upstream's contracts have as a constant.
        let theirs = "1e079198 e067ec9d 5e22d373 95d9d342 95f51931 25a992da 8e427962 b6b6d452 13204e16 9db412c3 3440a16a 8618169d";
        assert_eq!(ours.map(hex::encode).join(" "), theirs);
        // Upstream publishes only the id of the interface of 0.6.4, which also has `currentAppEpoch()`.
        let interface = [KmsWithoutTickets::authorizeAppCall::SELECTOR, App::currentAppEpochCall::SELECTOR].map(u32::from_be_bytes);
        assert_eq!(interface[0] ^ interface[1], 0xd338_35bd);
    }

    #[test]
    fn the_refusals_of_a_root_epoch_are_put_into_words() {
        // Upstream's contract gave these.
        assert!(revert_reason(&[0x3e, 0x37, 0xf9, 0xc9]).starts_with("the evidence URL must not be empty"));
        assert!(revert_reason(&[0x3c, 0x55, 0xc7, 0xc4]).starts_with("the root CA's key must be P-256"));
    }
}
