//! Answers of an authority, and the conditions under which one is an approval.
//!
//! Source: dstack/kms-api.md §9; dstack/0.6.7.md §9; ADR 0048.

use dstack_protocol::UnixMillis;
use dstack_protocol::authorization::KeyEpochs;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{AuthorityError, printable};
use crate::query::Query;

/// Longest gateway id and reason that are passed on, characters.
pub const TEXT_CHARS_MAX: usize = 256;
/// Reasons that ask for another remedy than a registration of the guest. Authorities differ in their case.
const NO_ROOT: &str = "Root epoch not registered";
const BAD_TICKET: &str = "Invalid launch ticket";
const ROTATED: &str = "App epoch requires epoch-aware authorization";
pub(crate) const UNKNOWN_APP: &str = "App not registered";
/// The upgrade that a launch ticket needs.
pub const FOR_TICKETS: &str = "authorizeApp of dstack 0.6.5 or later, which checks launch tickets";

/// An approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowed {
    /// The gateway that the guest may register with; may be empty, or `any`.
    pub gateway_app_id: String,
    /// The current epochs; `None` if the authority predates them.
    pub current: Option<KeyEpochs>,
    /// End of the lease.
    pub until: UnixMillis,
}

/// The authority's description of itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct About {
    /// `ok` if it is healthy.
    pub status: String,
    /// Address of the KMS contract.
    pub kms_contract_addr: String,
    /// Gateway of the deployment.
    pub gateway_app_id: String,
    pub chain_id: u64,
    /// Implementation contract of apps.
    pub app_implementation: String,
    /// Public JSON text about the authority, from dstack 0.6.7 on.
    pub auth_api_info: Option<String>,
    /// The current root epoch, if one is registered.
    pub root_epoch: Option<u32>,
    /// Its chain hash.
    pub root_epoch_hash: Option<ChainHash>,
}

/// A root chain hash: 64 hex digits with an optional `0x`. Zeros stand for none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ChainHash(pub [u8; 32]);

impl TryFrom<String> for ChainHash {
    type Error = hex::FromHexError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        hex::FromHex::from_hex(text.strip_prefix("0x").unwrap_or(&text)).map(Self)
    }
}

impl ChainHash {
    pub(crate) fn check(self, root_epoch: u32, own: &[[u8; 32]]) -> Result<(), AuthorityError> {
        if usize::try_from(root_epoch).ok().and_then(|epoch| own.get(epoch)) == Some(&self.0) {
            Ok(())
        } else {
            Err(AuthorityError::Root { registered: (self.0 != [0; 32]).then_some(self.0) })
        }
    }
}

/// The current epochs that an answer names, and the gateway of an approval or the refusal.
pub type Verdict = (Option<KeyEpochs>, Result<String, AuthorityError>);

/// An answer of `authorizeApp` or `authorizeKms`. The latest root epoch is not read, because it counts only once it is the current one.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authorization {
    pub authorized: bool,
    pub rejection_reason: String,
    pub gateway_app_id: String,
    pub current_root_epoch: u32,
    pub current_app_epoch: u32,
    pub current_root_epoch_hash: ChainHash,
}

impl Authorization {
    pub fn verdict(self, query: &Query) -> Result<Verdict, AuthorityError> {
        let current = Some(KeyEpochs { root: self.current_root_epoch, app: self.current_app_epoch });
        if self.authorized {
            self.current_root_epoch_hash.check(self.current_root_epoch, &query.root_hashes)?;
            return Ok((current, Ok(gateway(self.gateway_app_id)?)));
        }
        let mut reason = printable(&self.rejection_reason, TEXT_CHARS_MAX);
        // An app's contract can give this reason too, but not this hash.
        if reason.eq_ignore_ascii_case(NO_ROOT) && self.current_root_epoch_hash.0 == [0; 32] {
            return Err(AuthorityError::Root { registered: None });
        }
        if reason.eq_ignore_ascii_case(BAD_TICKET) && query.launch_ticket_hash.is_none() {
            reason += ": no launch ticket was presented; give the VM one, on a guest OS of dstack 0.5.15, 0.6.5 or later";
        }
        Ok((current, Err(AuthorityError::Denied { reason })))
    }
}

pub(crate) fn of_authorize(body: &[u8], query: &Query) -> Result<Verdict, AuthorityError> {
    let expected = "JSON with authorized, rejectionReason, gatewayAppId, currentRootEpoch, currentAppEpoch and currentRootEpochHash";
    parse::<Authorization>(body, expected)?.verdict(query)
}

/// Judges an answer of `bootAuth/*`, and returns the gateway of an approval.
pub(crate) fn of_boot_auth(body: &[u8]) -> Result<String, AuthorityError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Answer {
        is_allowed: bool,
        gateway_app_id: String,
        reason: String,
    }
    let answer: Answer = parse(body, "JSON with isAllowed (bool), gatewayAppId and reason (strings)")?;
    if answer.is_allowed { gateway(answer.gateway_app_id) } else { Err(older_denial(&answer.reason)) }
}

/// The error for a reason that `bootAuth/*` or `isAppAllowed` gives.
pub fn older_denial(reason: &str) -> AuthorityError {
    let mut reason = printable(reason, TEXT_CHARS_MAX);
    if reason.eq_ignore_ascii_case(BAD_TICKET) {
        return AuthorityError::Version { needed: FOR_TICKETS, got: format!("bootAuth, which answers: {reason}") };
    }
    if reason.eq_ignore_ascii_case(ROTATED) {
        reason += ": the app has left epoch 0, so this node must use authorizeApp; see `api` in section [authority]";
    }
    AuthorityError::Denied { reason }
}

/// Reads the current app epoch from an answer of `app/<app id>`.
pub(crate) fn of_app(body: &[u8]) -> Result<u32, AuthorityError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Answer {
        current_app_epoch: u32,
    }
    Ok(parse::<Answer>(body, "JSON with currentAppEpoch (number)")?.current_app_epoch)
}

pub(crate) fn parse<T: DeserializeOwned>(body: &[u8], expected: &'static str) -> Result<T, AuthorityError> {
    serde_json::from_slice(body).map_err(|_| AuthorityError::Answer { expected })
}

pub fn gateway(app_id: String) -> Result<String, AuthorityError> {
    if app_id.chars().count() > TEXT_CHARS_MAX || app_id.chars().any(char::is_control) {
        return Err(AuthorityError::Answer { expected: "a gatewayAppId of at most 256 printable characters" });
    }
    Ok(app_id)
}
