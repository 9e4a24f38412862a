//! One JSON-RPC provider.
//!
//! Never: shows more of its URL than the host, because the rest often is a key; accepts other roots than those of the Web PKI.

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dstack_authority::chain::{ProviderUrl, Standing};
use dstack_authority::{AuthorityError, bearer, printable};
use dstack_http::{Client, Config, Destinations, HeaderValue, HttpError};
use dstack_secret::SecretBytes;
use serde_json::{Value, json};

const ANSWER_BYTES_MAX: u64 = 1024 * 1024;
/// Whoever schedules a call chooses the length of its log, and must not hide it thereby.
const LOGS_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Limit on the requests that wait for one provider, and so on the threads that a silent one holds. Guests' calls get half of it.
const RUNNING_MAX: usize = 256;
const FOR_CALLS: [&str; 3] = ["eth_getProof", "eth_getCode", "eth_createAccessList"];
/// Longest pause that `Retry-After` can ask for, seconds.
const PAUSE_S_MAX: u64 = 30;
/// How long a provider counts as slow after it has taken half its time limit for a block. An idle node asks more often than that.
const SLOW_FOR: Duration = Duration::from_secs(300);
const SHOWN_CHARS: usize = 120;

/// Why a request has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fault {
    /// The message of a JSON-RPC error.
    Error(String),
    /// Its proof or code does not have the hashes that the state root commits to.
    Disproved(String),
    Other(String),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error(message) => write!(f, "answered the error \"{message}\""),
            Self::Disproved(what) => write!(f, "contradicted the state root, and gave {what}"),
            Self::Other(what) => f.write_str(what),
        }
    }
}

pub struct Provider {
    url: ProviderUrl,
    token: Option<SecretBytes>,
    client: Client,
    /// The chain that it last said it serves.
    chain_id: AtomicU64,
    pub(super) running: AtomicUsize,
    paused_until: Mutex<Option<Instant>>,
    timeout: Duration,
    slow_at: Mutex<Option<Instant>>,
    standing: Mutex<Standing>,
}

impl Provider {
    pub(super) fn new(url: ProviderUrl, token: Option<SecretBytes>, timeout: Duration) -> Self {
        let client = Client::new(Config {
            user_agent: concat!("dstack-kms/", env!("CARGO_PKG_VERSION")),
            roots: &[],
            destinations: Destinations::Any,
            resolve_timeout: None,
            connect_timeout: timeout,
            read_timeout: None,
            total_timeout: timeout,
        });
        let standing = Mutex::new(Standing { host: url.host().to_owned(), ..Standing::default() });
        let (chain_id, running, paused_until, slow_at) = Default::default();
        Self { url, token, client, chain_id, running, paused_until, timeout, slow_at, standing }
    }

    #[must_use]
    pub fn host(&self) -> &str {
        self.url.host()
    }

    #[must_use]
    pub fn standing(&self) -> Standing {
        lock(&self.standing).clone()
    }

    /// This provider's own word, for checking it and for sending transactions.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`] names the host and its fault.
    pub fn request(&self, method: &str, params: &Value) -> Result<Value, AuthorityError> {
        self.send(method, params).map_err(|fault| AuthorityError::Chain(format!("{} {fault}", self.host())))
    }

    /// As [`Self::request`], for a result that is a number.
    ///
    /// # Errors
    /// The same.
    pub fn request_number(&self, method: &str, params: &Value) -> Result<u64, AuthorityError> {
        quantity(&self.request(method, params)?).map_err(|fault| AuthorityError::Chain(format!("{} {fault}", self.host())))
    }

    pub(super) fn was_slow(&self) -> bool {
        lock(&self.slow_at).is_some_and(|at| at.elapsed() < SLOW_FOR)
    }

    /// How long a view waits for an answer that it can do without.
    pub(super) fn due_after(&self) -> Duration {
        self.timeout / if self.was_slow() { 4 } else { 2 }
    }

    /// Sends a request once the provider has said that it serves this chain.
    pub(super) fn send_on(&self, chain_id: u64, method: &str, params: &Value) -> Result<Value, Fault> {
        let (begun, answer) = (Instant::now(), self.send_checked(chain_id, method, params));
        // An app can make its proofs slow, but not a block.
        if method == "eth_getBlockByNumber" && begun.elapsed() > self.timeout / 2 {
            *lock(&self.slow_at) = Some(Instant::now());
        }
        answer
    }

    fn send_checked(&self, chain_id: u64, method: &str, params: &Value) -> Result<Value, Fault> {
        if self.running.load(Ordering::Acquire) > if FOR_CALLS.contains(&method) { RUNNING_MAX / 2 } else { RUNNING_MAX } {
            return Err(Fault::Other("has too many requests open".to_owned()));
        }
        if self.chain_id.load(Ordering::Acquire) != chain_id {
            let serves =
                self.send("eth_chainId", &json!([])).and_then(|id| quantity(&id)).map_err(|fault| Fault::Other(fault.to_string()))?;
            if serves != chain_id {
                return Err(Fault::Other(format!("serves chain {serves}, and not {chain_id}")));
            }
            self.chain_id.store(serves, Ordering::Release);
        }
        self.send(method, params)
    }

    fn send(&self, method: &str, params: &Value) -> Result<Value, Fault> {
        let limited = || Fault::Other("limits requests with status 429, so it is left alone for a while".to_owned());
        if lock(&self.paused_until).is_some_and(|until| Instant::now() < until) {
            return Err(limited());
        }
        let token: Option<HeaderValue> = self.token.as_ref().and_then(bearer);
        let body = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).to_string();
        let bytes_max = if method == "eth_getLogs" { LOGS_BYTES_MAX } else { ANSWER_BYTES_MAX };
        let failed = |error: HttpError| match error {
            HttpError::TooLarge => Fault::Other(format!("answered more than {} MiB", bytes_max >> 20)),
            HttpError::Timeout => Fault::Other("did not answer in time".to_owned()),
            other => Fault::Other(format!("is unreachable: {}", self.shown(&other.to_string()))),
        };
        let post = || self.url.secret().expose(|url| self.client.post_json(&String::from_utf8_lossy(url), token.clone(), body.as_bytes()));
        // The provider may have closed a connection that was kept.
        let answer = post().or_else(|error| if error == HttpError::Timeout { Err(error) } else { post() }).map_err(failed)?;
        let status = answer.status();
        if status == 429 {
            let pause_s = answer.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(1);
            *lock(&self.paused_until) = Some(Instant::now() + Duration::from_secs(PAUSE_S_MAX.min(pause_s)));
            return Err(limited());
        }
        let mut answer: Value = serde_json::from_slice(&answer.read_body(bytes_max).map_err(failed)?).unwrap_or_default();
        if let Some(message) = answer.pointer("/error/message").and_then(Value::as_str) {
            return Err(Fault::Error(self.shown(message)));
        }
        match answer.get_mut("result").filter(|_| status == 200).map(Value::take) {
            Some(Value::Null) => Err(Fault::Other(format!("answered null to {method}: it is behind, or has pruned the block"))),
            Some(result) => Ok(result),
            None => Err(Fault::Other(format!("answered status {status} without a JSON-RPC result"))),
        }
    }

    /// A provider's text without the secrets that it may quote.
    fn shown(&self, text: &str) -> String {
        let hide = |text: String, secret: &[u8]| text.replace(&*String::from_utf8_lossy(secret), "…");
        let text = self
            .url
            .secret()
            .expose(|url| url.split(|byte| b"/?&=".contains(byte)).skip(3).filter(|part| part.len() >= 8).fold(text.to_owned(), hide));
        let without = |token: &SecretBytes| token.expose(|token| hide(text.clone(), token));
        printable(&self.token.as_ref().map_or_else(|| text.clone(), without), SHOWN_CHARS)
    }

    pub(super) fn note(&self, outcome: &'static str, problem: Option<String>) {
        metrics::counter!("kms_authority_provider_total", "host" => self.host().to_owned(), "outcome" => outcome).increment(1);
        let mut standing = lock(&self.standing);
        standing.problem = problem;
        standing.deviations += u64::from(outcome == "deviates");
    }

    pub(super) fn note_unnamed(&self) {
        lock(&self.standing).problem = Some("is not asked, because the operators have not named its host".to_owned());
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Only a value that is too short to be a key is shown.
pub(super) fn unexpected(expected: &str, got: &Value) -> Fault {
    let text = got.to_string();
    let shown = if text.len() < 10 { printable(&text, SHOWN_CHARS) } else { format!("another value of {} bytes", text.len()) };
    Fault::Other(format!("answered {shown} in place of {expected}"))
}

pub(super) fn list(value: Option<&Value>) -> Result<&Vec<Value>, Fault> {
    value.and_then(Value::as_array).ok_or_else(|| unexpected("a list", value.unwrap_or(&Value::Null)))
}

/// Reads `0x` and hex digits without leading zeros.
pub(super) fn quantity(value: &Value) -> Result<u64, Fault> {
    let number =
        |text: &str| u64::from_str_radix(text.strip_prefix("0x")?, 16).ok().filter(|number| format!("{number:#x}") == text.to_lowercase());
    value.as_str().and_then(number).ok_or_else(|| unexpected("a number in hex", value))
}

/// Reads `0x` and pairs of hex digits.
pub(super) fn bytes<T: TryFrom<Vec<u8>>>(value: &Value) -> Result<T, Fault> {
    let bytes = |text: &str| T::try_from(hex::decode(text.strip_prefix("0x")?).ok()?).ok();
    value.as_str().and_then(bytes).ok_or_else(|| unexpected("bytes in hex", value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_https_and_shows_only_its_host() {
        let url: ProviderUrl = "https://RPC.example:8545/v2/secret-key?k=other-secret".parse().unwrap();
        assert_eq!((format!("{url:?}"), json!(url)), ("rpc.example".to_owned(), json!("rpc.example")));
        let provider = Provider::new(url, Some(SecretBytes::take(b"token".to_vec())), Duration::from_secs(1));
        assert_eq!(provider.shown("bad secret-key, other-secret and token\n"), "bad …, … and … ");
        assert!(!quantity(&json!("secret-key")).unwrap_err().to_string().contains("secret"));
        for bad in ["secret", "http://rpc.example/secret", "https://a:secret@rpc.example", "ws://127.0.0.1/secret", "https:///secret"] {
            assert!(!bad.parse::<ProviderUrl>().unwrap_err().to_string().contains("secret"), "{bad}");
        }
    }

    #[test]
    fn numbers_have_one_form() {
        assert_eq!([json!("0x0"), json!("0x1A")].map(|value| quantity(&value)), [Ok(0), Ok(26)]);
        for bad in [json!(26), json!("26"), json!("0x"), json!("0x01"), json!("0x+1"), json!("0x10000000000000000"), Value::Null] {
            assert!(quantity(&bad).is_err(), "{bad}");
        }
    }
}
