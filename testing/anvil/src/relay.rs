//! A provider in front of anvil, whose answers a test can change.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::sync::{Arc, PoisonError, RwLock};

use serde_json::{Value, json};

use super::{Anvil, Result, Rpc, unexpected};
use dstack_emulator::listening::Listening;

/// An HTTP status and a body.
pub type Reply = (u16, Value);
/// Gets a request, and a way to ask anvil.
type Conduct = Arc<dyn Fn(Value, &dyn Fn(&Value) -> Value) -> Reply + Send + Sync>;

pub struct Relay {
    listening: Listening,
    conduct: Arc<RwLock<Option<Conduct>>>,
}

impl Anvil {
    /// An honest provider at each of [`super::HOSTS`].
    pub fn relays(&self) -> Result<Vec<Relay>> {
        let relay = |last| {
            let (rpc, conduct) = (Rpc::new(&self.rpc.url), Arc::<RwLock<Option<Conduct>>>::default());
            let shared = Arc::clone(&conduct);
            let listening = Listening::start_at("relay", (Ipv4Addr::new(127, 0, 0, last), 0).into(), move |mut stream| {
                let Some((_, request)) = dstack_fixtures::auth_simple::request(&mut stream) else { return };
                let (request, ask) =
                    (serde_json::from_slice(&request).unwrap_or_default(), |request: &Value| rpc.post(request).unwrap_or_default());
                let conduct = shared.read().unwrap_or_else(PoisonError::into_inner).clone();
                let (status, body) = match conduct {
                    Some(conduct) => conduct(request, &ask),
                    None => (200, ask(&request)),
                };
                let body = body.to_string();
                // The client may have disconnected.
                let _ = stream.write_all(
                    format!("HTTP/1.1 {status} Test\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len()).as_bytes(),
                );
            });
            Ok(Relay { listening: listening.map_err(unexpected)?, conduct })
        };
        (1..=3).map(relay).collect()
    }
}

impl Relay {
    #[must_use]
    pub fn url(&self) -> String {
        self.listening.url()
    }

    pub fn behave(&self, conduct: impl Fn(Value, &dyn Fn(&Value) -> Value) -> Reply + Send + Sync + 'static) {
        *self.conduct.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(conduct));
    }

    /// Puts `value` at the JSON pointer `place` in each answer to `method`.
    pub fn falsify(&self, method: &'static str, place: &'static str, value: Value) {
        self.behave(move |request, ask| {
            let mut answer = ask(&request);
            let is_meant = request.get("method").is_some_and(|asked| asked == method);
            answer.pointer_mut(place).filter(|_| is_meant).into_iter().for_each(|place| *place = value.clone());
            (200, answer)
        });
    }

    /// Shows the block with this number, in hex, as the newest from now on.
    pub fn freeze(&self, number: Value) {
        self.behave(move |mut request, ask| {
            let is_tag = |tag: &&mut Value| ["latest", "safe", "finalized"].contains(&tag.as_str().unwrap_or_default());
            request.pointer_mut("/params/0").filter(is_tag).into_iter().for_each(|tag| *tag = number.clone());
            (200, ask(&request))
        });
    }

    /// Answers each request about the state from the block with this hash.
    pub fn prove_at(&self, hash: Value) {
        self.behave(move |mut request, ask| {
            let params = request.get_mut("params").and_then(Value::as_array_mut).into_iter().flatten();
            params.filter_map(|param| param.get_mut("blockHash")).for_each(|asked| *asked = hash.clone());
            (200, ask(&request))
        });
    }

    /// Gives blocks and logs, but no state, as a pruned node does.
    pub fn withhold_state(&self) {
        self.behave(|request, ask| {
            let is_of_state = request.get("params").and_then(Value::as_array).into_iter().flatten().any(|it| it.get("blockHash").is_some());
            (200, if is_of_state { json!({"error": {"message": "missing trie node"}}) } else { ask(&request) })
        });
    }

    pub fn be_honest(&self) {
        *self.conduct.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}
