//! The functions by which owners change dstack's contracts, and the role that may call each.

use alloy_dyn_abi::{DynSolType, DynSolValue};
use alloy_primitives::keccak256;

use crate::CallError;

/// Longest call that is put into words, bytes. Lists of strings that overlap would take quadratic memory.
const DESCRIBED_BYTES_MAX: usize = 4096;

/// A role in the `AccessManager`, with its number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Changes roles, and calls whatever has no role.
    Admin = 0,
    /// Allows more, after the delay.
    Governor = 1,
    /// Allows less at once, and cancels what waits.
    Guardian = 2,
    /// Replaces code and owners, after the admin's delay. Unlike the admin's, its calls can be cancelled.
    Upgrader = 3,
}

impl Role {
    pub const ALL: [Self; 4] = [Self::Admin, Self::Governor, Self::Guardian, Self::Upgrader];

    /// The signatures of this role's functions, in `DstackKms` and `DstackApp` of all versions. Those of the admin are the manager's own.
    pub fn functions(self) -> impl Iterator<Item = &'static str> {
        let signatures = match self {
            Self::Admin => {
                "grantRole(uint64,address,uint32) revokeRole(uint64,address) setRoleAdmin(uint64,uint64) setRoleGuardian(uint64,uint64)
                 setGrantDelay(uint64,uint32) setTargetAdminDelay(address,uint32) setTargetClosed(address,bool)
                 setTargetFunctionRole(address,bytes4[],uint64)"
            }
            Self::Governor => {
                "addComposeHashAtEpochs(uint256,uint256,bytes32) addComposeHashAtEpoch(uint256,bytes32) addComposeHash(bytes32)
                 addDeviceAtEpochs(uint256,uint256,bytes32) addDeviceAtEpoch(uint256,bytes32) addDevice(bytes32)
                 addOsImageHashAtEpochs(uint256,uint256,bytes32) addOsImageHash(bytes32)
                 addKmsAggregatedMrAtEpochs(uint256,uint256,bytes32) addKmsAggregatedMr(bytes32)
                 addKmsDeviceAtEpochs(uint256,uint256,bytes32) addKmsDevice(bytes32)
                 addLaunchTicket(bytes32,string) addKmsLaunchTicket(bytes32,string) setRequireLaunchTicket(bool)
                 setRequireKmsLaunchTicket(bool) setAllowAnyDevice(bool) setRequireTcbUpToDate(bool) setAllowAnyTeeVariant(bool)
                 setAllowedTeeVariants(string[]) setGatewayAppId(string) setKmsInfo((bytes,bytes,bytes,bytes)) setKmsQuote(bytes)
                 setKmsEventlog(bytes) advanceAppEpoch(uint256) registerRootEpoch(bytes,bytes,string)
                 activateRootEpoch(uint256,bytes32) popRootEpoch(uint256,bytes32) setRootEpochEvidenceUrl(uint256,string)
                 setTcbPolicy(string,string[],string[])"
            }
            Self::Guardian => {
                "removeComposeHashAtEpochs(uint256,uint256,bytes32) removeComposeHashAtEpoch(uint256,bytes32) removeComposeHash(bytes32)
                 removeDeviceAtEpochs(uint256,uint256,bytes32) removeDeviceAtEpoch(uint256,bytes32) removeDevice(bytes32)
                 removeOsImageHashAtEpochs(uint256,uint256,bytes32) removeOsImageHash(bytes32)
                 removeKmsAggregatedMrAtEpochs(uint256,uint256,bytes32) removeKmsAggregatedMr(bytes32)
                 removeKmsDeviceAtEpochs(uint256,uint256,bytes32) removeKmsDevice(bytes32)
                 removeLaunchTicket(bytes32) removeKmsLaunchTicket(bytes32)"
            }
            Self::Upgrader => {
                "upgradeToAndCall(address,bytes) disableUpgrades() setAppImplementation(address) transferOwnership(address)
                 renounceOwnership()"
            }
        };
        signatures.split_whitespace()
    }
}

fn all() -> impl Iterator<Item = &'static str> {
    Role::ALL.into_iter().flat_map(Role::functions)
}

#[must_use]
pub fn selector(signature: &str) -> [u8; 4] {
    let [a, b, c, d, ..] = keccak256(signature).0;
    [a, b, c, d]
}

/// The name of a function without its parameters.
#[must_use]
pub fn name(signature: &str) -> &str {
    signature.split('(').next().unwrap_or_default()
}

/// The signature of a call, if it is one of a role.
#[must_use]
pub fn signature_of(data: &[u8]) -> Option<&'static str> {
    all().find(|signature| data.starts_with(&selector(signature)))
}

/// The functions that a command such as `add-compose-hash` stands for, the one of newer contracts first.
///
/// A whole signature stands for itself, because dstack adds functions faster than this list follows.
#[must_use]
pub fn named(command: &str) -> Vec<&str> {
    if is_signature(command) {
        return vec![command];
    }
    let wanted = command.replace('-', "").replace("osimagehash", "osimage");
    let stem = |signature| name(signature).trim_end_matches("AtEpochs").to_ascii_lowercase().replace("osimagehash", "osimage");
    all().filter(|signature| stem(signature) == wanted).collect()
}

/// Whether `text` is a signature in the one spelling whose hash is the selector. With a blank, or `uint` for `uint256`, it is not.
#[must_use]
pub fn is_signature(text: &str) -> bool {
    let function = name(text);
    let is_identifier = !function.is_empty() && function.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let spelled = |types: Vec<DynSolType>| Vec::from_iter(types.iter().map(DynSolType::to_string)).join(",");
    is_identifier && parameters(text).is_some_and(|types| text == format!("{function}({})", spelled(types)))
}

fn parameters(signature: &str) -> Option<Vec<DynSolType>> {
    match DynSolType::parse(signature.strip_prefix(name(signature))?).ok()? {
        DynSolType::Tuple(types) => Some(types),
        _ => None,
    }
}

/// Encodes a call whose arguments are written as in Solidity. Byte strings of a fixed size must be whole.
pub fn encode(signature: &str, arguments: &[impl AsRef<str>]) -> Result<Vec<u8>, CallError> {
    let wrong = |expected: String, got: String| CallError { expected, got };
    let types = parameters(signature).ok_or_else(|| wrong("a function's signature".to_owned(), signature.to_owned()))?;
    if types.len() != arguments.len() {
        return Err(wrong(format!("the arguments of {signature}"), format!("{} arguments", arguments.len())));
    }
    let value = |(kind, text): (&DynSolType, &str)| match kind {
        DynSolType::Address => crate::address(text).map(DynSolValue::Address),
        DynSolType::String => Ok(DynSolValue::String(text.to_owned())),
        DynSolType::FixedBytes(size) if text.trim_start_matches("0x").len() != 2 * size => {
            Err(wrong(format!("{} hex digits", 2 * size), format!("{text:?}")))
        }
        _ => kind.coerce_str(text).map_err(|_| wrong(format!("a value of type {kind}"), format!("{text:?}"))),
    };
    let values = types.iter().zip(arguments.iter().map(AsRef::as_ref)).map(value).collect::<Result<_, _>>()?;
    Ok([&selector(signature)[..], &DynSolValue::Tuple(values).abi_encode_params()].concat())
}

/// A call in words, such as `addDevice(0x12…)`. Strings in it are escaped.
#[must_use]
pub fn describe(data: &[u8]) -> String {
    let Some(signature) = signature_of(data) else {
        return format!("unknown function 0x{} ({} bytes)", hex::encode(data.get(..4).unwrap_or(data)), data.len());
    };
    describe_as(signature, data)
}

/// As [`describe`], for a call whose signature the caller knows.
#[must_use]
pub fn describe_as(signature: &str, data: &[u8]) -> String {
    let arguments = data.get(4..).filter(|arguments| arguments.len() <= DESCRIBED_BYTES_MAX);
    match parameters(signature).zip(arguments).and_then(|(types, arguments)| DynSolType::Tuple(types).abi_decode_params(arguments).ok()) {
        Some(values) => format!("{}{}", name(signature), words(&values)),
        None => format!("{signature} with {} bytes that are not shown", data.len()),
    }
}

fn words(value: &DynSolValue) -> String {
    let list = |values: &[DynSolValue]| values.iter().map(words).collect::<Vec<_>>().join(", ");
    match value {
        DynSolValue::Bool(value) => value.to_string(),
        DynSolValue::Uint(value, _) => value.to_string(),
        DynSolValue::Address(address) => address.to_string(),
        DynSolValue::String(text) => format!("\"{}\"", text.escape_default()),
        DynSolValue::Array(values) => format!("[{}]", list(values)),
        DynSolValue::Tuple(values) => format!("({})", list(values)),
        other => format!("0x{}", hex::encode(other.abi_encode_packed())),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_function_has_one_role_and_the_guardian_only_removes() {
        assert_eq!(all().map(selector).collect::<BTreeSet<_>>().len(), all().count());
        assert!(all().all(|signature| parameters(signature).is_some()));
        assert!(Role::Guardian.functions().all(|signature| signature.starts_with("remove")));
        // From dstack/on-chain.md §6 and dstack/0.6.7.md §12.
        for theirs in "dfc77223 67b3f22c 2a819728 1d266200 06a3ae96 9425bac6 3e32d346 2adee48d 4d5922a1 9e6f3114 7c4beeb8 6e4c7422 \
                       ec669036 7d025352 3971db27 fefaf187 4c059d02 1c21681d"
            .split_whitespace()
        {
            assert!(signature_of(&hex::decode(theirs).unwrap()).is_some(), "{theirs}");
        }
    }

    #[test]
    fn a_function_that_is_not_listed_is_named_by_its_exact_signature() {
        assert!(all().all(is_signature));
        assert_eq!(named("setLimit(uint256,string[])"), ["setLimit(uint256,string[])"]);
        for other in ["setLimit(uint)", "setLimit(uint256, bool)", "setLimit(uint256 limit)", "(bool)", "set limit(bool)", "setLimit"] {
            assert_eq!(named(other), [""; 0], "{other}");
        }
    }

    #[test]
    fn calls_come_back_as_words() {
        assert_eq!(named("remove-os-image"), ["removeOsImageHashAtEpochs(uint256,uint256,bytes32)", "removeOsImageHash(bytes32)"]);
        let (signature, hash) = ("addLaunchTicket(bytes32,string)", "ab".repeat(32));
        let data = encode(signature, &[hash.as_str(), "a\n\u{1b}"]).unwrap();
        assert_eq!(describe(&data), format!("addLaunchTicket(0x{hash}, \"a\\n\\u{{1b}}\")"));
        assert!(describe(&data[..40]).contains("not shown") && describe(&[1]).starts_with("unknown function 0x01"));
        assert_eq!(describe(&encode("disableUpgrades()", &[""; 0]).unwrap()), "disableUpgrades()");
        assert_eq!(encode(signature, &["ab", ""]).unwrap_err().to_string(), "expected 64 hex digits, got \"ab\"");
        assert!(encode(signature, &[hash]).is_err());
        assert!(crate::address("0x4e59b44847b379578588920cA78FbF26c0B4956c").is_err(), "one letter has the wrong case");
    }
}
