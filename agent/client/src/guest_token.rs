//! Bearer tokens of the guest agent's external listener: JSON Web Tokens signed with Ed25519.
//!
//! Owns: the token format, the app's internal issuer, the token that a gateway receives.
//! Never: takes an algorithm or a key from a token.
//! Source: dstack/0.6.7.md §10.3; RFC 7519, RFC 8037.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use dstack_protocol::{AppId, UnixMillis};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::guest_key;

/// The only header that is accepted.
const HEADER: &str = r#"{"alg":"EdDSA","typ":"JWT"}"#;
/// Domain of the internal issuer's key. An app that derives this key can issue tokens.
const INTERNAL_DOMAIN: &str = "dstack:guest-api:issuer:v1";
const TOKEN_BYTES_MAX: usize = 4096;
/// Tolerated difference between the clocks of issuer and guest.
const CLOCK_SKEW_S: u64 = 30;
const YEAR_S: u64 = 365 * 86_400;

/// A rejected token. The caller is at fault and needs another one.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token does not decode.
    #[error("expected a JWT of at most {TOKEN_BYTES_MAX} bytes with the header {HEADER} and the claims iss, aud, iat and exp")]
    Malformed,
    /// The issuer is unknown, or none of its keys verifies the signature.
    #[error("the token is not signed by a known key of its issuer")]
    Signature,
    /// The token is for another app.
    #[error("the token's aud is not this app's id in lowercase hex")]
    Audience,
    /// The token has expired or is not valid yet.
    #[error("the token is valid from {from_s} to {until_s}, and the guest's time is {now_s}")]
    Validity {
        /// The later of `iat` and `nbf`.
        from_s: u64,
        /// `exp`.
        until_s: u64,
        /// Unix seconds.
        now_s: u64,
    },
}

/// A trusted issuer of tokens.
#[derive(Debug, Clone)]
pub struct Issuer {
    /// The `iss` claim of its tokens.
    pub name: String,
    /// More than one during a key rotation.
    pub keys: Vec<VerifyingKey>,
}

impl Issuer {
    /// The issuer whose key is derived from the app key.
    #[must_use]
    pub fn internal(app_id: AppId, app_key: &[u8]) -> Self {
        Self { name: internal_name(app_id), keys: vec![internal_key(app_key).verifying_key()] }
    }
}

/// The token with which a gateway polls `Health`.
///
/// As in dstack, it changes once a year and is valid for ten, so that a guest that cannot register stays in the gateway's rotation.
#[must_use]
pub fn for_gateway(app_id: AppId, app_key: &[u8], now: UnixMillis) -> String {
    let iat = now.0 / 1000 / YEAR_S * YEAR_S;
    let exp = iat.saturating_add(10 * YEAR_S);
    let claims = json!({ "iss": internal_name(app_id), "aud": app_id.to_string(), "iat": iat, "exp": exp, "scope": "guest:health" });
    sign(&internal_key(app_key), HEADER, &claims)
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    iat: u64,
    exp: u64,
    #[serde(default)]
    nbf: u64,
    #[serde(default)]
    scope: String,
}

/// Verifies a token for `app_id` and returns its scope names, separated by spaces. Of several issuers with one name, the first counts.
pub fn verify(issuers: &[Issuer], app_id: AppId, now: UnixMillis, token: &str) -> Result<String, TokenError> {
    let (signed, signature, claims) = decode(token).ok_or(TokenError::Malformed)?;
    let issuer = issuers.iter().find(|issuer| issuer.name == claims.iss).ok_or(TokenError::Signature)?;
    if !issuer.keys.iter().any(|key| key.verify_strict(signed.as_bytes(), &signature).is_ok()) {
        return Err(TokenError::Signature);
    }
    if claims.aud != app_id.to_string() {
        return Err(TokenError::Audience);
    }
    let (from_s, until_s, now_s) = (claims.iat.max(claims.nbf), claims.exp, now.0 / 1000);
    if !(from_s.saturating_sub(CLOCK_SKEW_S)..=until_s.saturating_add(CLOCK_SKEW_S)).contains(&now_s) {
        return Err(TokenError::Validity { from_s, until_s, now_s });
    }
    Ok(claims.scope)
}

fn decode(token: &str) -> Option<(&str, Signature, Claims)> {
    let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
    let claims = signed.strip_prefix(&BASE64.encode(HEADER))?.strip_prefix('.')?;
    let signature = Signature::from_slice(&BASE64.decode(signature).ok()?).ok()?;
    Some((signed, signature, serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?))
}

fn sign(key: &SigningKey, header: &str, claims: &Value) -> String {
    let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims.to_string()));
    format!("{signed}.{}", BASE64.encode(key.sign(signed.as_bytes()).to_bytes()))
}

fn internal_name(app_id: AppId) -> String {
    format!("dstack:guest-api:{app_id}")
}

fn internal_key(app_key: &[u8]) -> SigningKey {
    guest_key::derive(app_key, "ed25519", INTERNAL_DOMAIN).expose(SigningKey::from_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const APP: AppId = AppId([0xab; 20]);
    const NOW: UnixMillis = UnixMillis(1_000_000);

    fn key(byte: u8) -> SigningKey {
        SigningKey::from_bytes(&[byte; 32])
    }

    fn check(token: &str) -> Result<String, TokenError> {
        let external = |name: String| Issuer { name, keys: vec![key(1).verifying_key(), key(2).verifying_key()] };
        verify(&[Issuer::internal(APP, &[7; 32]), external("ops".to_owned()), external(internal_name(APP))], APP, NOW, token)
    }

    #[test]
    fn each_claim_and_the_header_are_checked() {
        let valid = json!({ "iss": "ops", "aud": "ab".repeat(20), "iat": 900, "exp": 1100, "scope": "a b" });
        let outside = |from_s, until_s| Err(TokenError::Validity { from_s, until_s, now_s: 1000 });
        for (claim, value, expected) in [
            ("exp", json!(970), Ok("a b")),
            ("exp", json!(u64::MAX), Ok("a b")),
            ("iat", json!(1030), Ok("a b")),
            ("exp", json!(969), outside(900, 969)),
            ("iat", json!(1031), outside(1031, 1100)),
            ("nbf", json!(1031), outside(1031, 1100)),
            ("exp", Value::Null, Err(TokenError::Malformed)),
            ("scope", json!("x".repeat(TOKEN_BYTES_MAX)), Err(TokenError::Malformed)),
            ("aud", json!("cd".repeat(20)), Err(TokenError::Audience)),
            ("iss", json!("other"), Err(TokenError::Signature)),
            ("iss", json!(internal_name(APP)), Err(TokenError::Signature)),
        ] {
            let mut claims = valid.clone();
            claims[claim] = value;
            assert_eq!(check(&sign(&key(2), HEADER, &claims)), expected.map(str::to_owned), "{claims}");
        }
        assert_eq!(check(&sign(&key(3), HEADER, &valid)), Err(TokenError::Signature));
        for header in [r#"{"alg":"none","typ":"JWT"}"#, r#"{"alg":"EdDSA","typ":"JWT","jwk":{}}"#] {
            assert_eq!(check(&sign(&key(1), header, &valid)), Err(TokenError::Malformed));
        }
    }

    proptest! {
        #[test]
        fn a_changed_token_is_refused(at: prop::sample::Index, text in ".{0,2}|[A-Za-z0-9._=-]") {
            let token = for_gateway(APP, &[7; 32], NOW);
            prop_assert_eq!(check(&token), Ok("guest:health".to_owned()));
            let (at, mut changed) = (at.index(token.len()), token.clone());
            changed.replace_range(at..=at, &text);
            prop_assert_eq!(check(&changed).is_ok(), changed == token);
        }
    }
}
