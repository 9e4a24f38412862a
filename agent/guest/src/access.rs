//! Access control of the external listener.
//!
//! Owns: the scopes, the host's settings for them, the scopes of a caller.
//! Never: protects data from the host, which can grant itself every scope. The measured `public_*` switches do that.
//! Source: dstack/0.6.7.md §10.3; RFC 6750.

use std::collections::BTreeSet;
use std::fmt;

use dstack_client::guest_token::{self, Issuer, TokenError};
use dstack_protocol::{AppId, UnixMillis};
use dstack_secret::Locked;
use ed25519_dalek::VerifyingKey;
use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

use crate::null::or_default;

/// Permission to use one part of the external listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    #[serde(rename = "guest:version")]
    Version,
    #[serde(rename = "guest:health")]
    Health,
    #[serde(rename = "guest:info")]
    Info,
    #[serde(rename = "guest:attest-app-key")]
    AttestAppKey,
    #[serde(rename = "guest:dashboard")]
    Dashboard,
    #[serde(rename = "guest:containers")]
    Containers,
    #[serde(rename = "guest:logs")]
    Logs,
    #[serde(rename = "guest:metrics")]
    Metrics,
}

impl fmt::Display for Scope {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(out)
    }
}

pub type Scopes = BTreeSet<Scope>;

/// `guest_agent_api` of the host's sys-config.
#[derive(Debug, Default, Deserialize)]
pub struct AccessSettings {
    #[serde(default, deserialize_with = "or_default")]
    pub anonymous_scopes: Scopes,
    #[serde(default, deserialize_with = "or_default")]
    pub external_issuers: Vec<ExternalIssuer>,
}

#[derive(Debug, Deserialize)]
pub struct ExternalIssuer {
    name: String,
    #[serde(default, deserialize_with = "or_default")]
    public_keys: Vec<PublicKey>,
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct PublicKey(VerifyingKey);

impl TryFrom<String> for PublicKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let key = hex::decode(text).ok().and_then(|bytes| VerifyingKey::try_from(bytes.as_slice()).ok());
        key.map(Self).ok_or("guest_agent_api.external_issuers: expected an Ed25519 public key of 64 hex digits")
    }
}

/// Anonymous scopes and trusted issuers of one guest.
#[derive(Debug)]
pub struct Access {
    app_id: AppId,
    anonymous: Scopes,
    /// The internal issuer comes first, so that an external one cannot take its name.
    issuers: Vec<Issuer>,
}

impl Access {
    /// Without an app key there is no internal issuer.
    #[must_use]
    pub fn new(settings: AccessSettings, app_id: AppId, app_key: Option<&Locked<32>>) -> Self {
        let mut issuers = Vec::from_iter(app_key.map(|key| key.expose(|key| Issuer::internal(app_id, key))));
        for ExternalIssuer { name, public_keys } in settings.external_issuers {
            issuers.push(Issuer { name, keys: public_keys.into_iter().map(|key| key.0).collect() });
        }
        Self { app_id, anonymous: settings.anonymous_scopes, issuers }
    }

    /// The anonymous scopes, and those of a bearer token in the value of an `Authorization` header.
    ///
    /// # Errors
    /// The token is invalid. Its bearer is not treated as anonymous, so that the mistake is noticed.
    pub fn scopes(&self, now: UnixMillis, authorization: &str) -> Result<Scopes, TokenError> {
        let mut scopes = self.anonymous.clone();
        if let Some((scheme, token)) = authorization.split_once(' ')
            && scheme.eq_ignore_ascii_case("Bearer")
        {
            let names = guest_token::verify(&self.issuers, self.app_id, now, token.trim())?;
            // A token may also carry scopes of other services.
            scopes.extend(names.split_whitespace().filter_map(|name| Scope::deserialize(StrDeserializer::<Error>::new(name)).ok()));
        }
        Ok(scopes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_counts_as_absent() {
        let read = |text| serde_json::from_str::<AccessSettings>(text).unwrap();
        assert!(read(r#"{"anonymous_scopes":null,"external_issuers":null}"#).anonymous_scopes.is_empty());
        assert!(read(r#"{"external_issuers":[{"name":"a","public_keys":null}]}"#).external_issuers[0].public_keys.is_empty());
    }
}
