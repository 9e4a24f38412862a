//! Registered apps and their policies, as a quorum of nodes reports them.
//!
//! Never: returns a name, a version or a policy that fewer than [`Nodes::enough`] nodes report.

use std::time::Duration;

use dstack_protocol::governance::Object;
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::rpc::PATH_POLICY;
use dstack_protocol::{AppId, RefusalCode, Wire as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::description::{self, Field};
use super::progress::APART_MS_MAX;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{CallError, Nodes};

/// A row of the list of apps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct App {
    /// In hex.
    pub(crate) app_id: String,
    pub(crate) name: Option<String>,
    pub(crate) version: u64,
    pub(crate) adopted: bool,
    pub(crate) revoked: bool,
}

#[derive(PartialEq, Deserialize)]
struct Page {
    apps: Vec<App>,
    more: bool,
}

/// All registered apps, ascending by id. `timeout` applies to each page.
pub(crate) async fn apps(nodes: &Nodes, timeout: Duration) -> Result<Vec<App>, Failure> {
    let mut apps: Vec<App> = Vec::new();
    loop {
        let path = apps.last().map_or_else(|| PATH_POLICY.to_owned(), |last| format!("{PATH_POLICY}?after={}", last.app_id));
        let page: Page = nodes.agreed(&path, timeout, |body| serde_json::from_slice(body).ok()).await.map_err(|error| error.failure())?;
        if !page.follows(apps.last()) {
            return Err(Failure::wrong("the nodes' lists of apps are out of order", "use a `dstack` of the cluster's version"));
        }
        apps.extend(page.apps);
        if !page.more {
            return Ok(apps);
        }
    }
}

/// The first page of the apps whose policy lists this compose hash.
pub(super) async fn allowing(nodes: &Nodes, compose_hash: &[u8; 32], timeout: Duration) -> Result<Vec<App>, Failure> {
    let path = format!("{PATH_POLICY}?compose_hash={}", hex::encode(compose_hash));
    match nodes.agreed(&path, timeout, |body| serde_json::from_slice::<Page>(body).ok()).await {
        Ok(page) => Ok(page.apps),
        // Nodes of the last release do not know the query.
        Err(CallError::Refused(refusal)) if refusal.code == RefusalCode::Malformed => Ok(Vec::new()),
        Err(error) => Err(error.failure()),
    }
}

impl Page {
    /// Whether the ids are well-formed and ascend from `last`. Otherwise the listing might never end.
    fn follows(&self, last: Option<&App>) -> bool {
        let ids: Option<Vec<AppId>> = last.into_iter().chain(&self.apps).map(|app| AppId::from_hex(&app.app_id)).collect();
        ids.is_some_and(|ids| ids.is_sorted_by(|left, right| left < right)) && !(self.more && self.apps.is_empty())
    }
}

/// The policy and the governance state of an object.
#[derive(Debug)]
pub(crate) struct Standing {
    /// 0 if no action has changed the object yet.
    pub(crate) version: u64,
    pub(crate) revoked: bool,
    /// Whether the app was admitted under the delegation, not by an action of its own.
    pub(crate) adopted: bool,
    /// `None` for an app that is not registered, and for objects that have no policy.
    pub(crate) policy: Option<AppPolicy>,
    /// Ids of pending actions, hex.
    pub(crate) pending: Vec<String>,
    log_time_ms: u64,
    /// The nodes' answer, with `log_time_ms` taken out.
    document: Value,
}

/// Tolerates the advance of log time between two answers.
impl PartialEq for Standing {
    fn eq(&self, other: &Self) -> bool {
        self.document == other.document && self.log_time_ms.abs_diff(other.log_time_ms) <= APART_MS_MAX
    }
}

impl Standing {
    pub(crate) async fn of(nodes: &Nodes, object: &Object, timeout: Duration) -> Result<Self, Failure> {
        nodes.agreed(&format!("{PATH_POLICY}/{}", object.path_name()), timeout, Self::read).await.map_err(|error| error.failure())
    }

    pub(super) fn read(body: &[u8]) -> Option<Self> {
        let mut document: Value = serde_json::from_slice(body).ok()?;
        let log_time_ms = document.get_mut("log_time_ms")?.take().as_u64()?;
        let policy = match document.get("policy_bytes")? {
            Value::Null => None,
            bytes => Some(AppPolicy::decode(&hex::decode(bytes.as_str()?).ok()?).ok()?),
        };
        Some(Self {
            version: document.get("version")?.as_u64()?,
            revoked: document.get("revoked")?.as_bool()?,
            adopted: !document.get("adopted")?.is_null(),
            pending: Vec::deserialize(document.get("pending_actions")?).ok()?,
            policy,
            log_time_ms,
            document,
        })
    }

    /// The answer that the nodes agree on.
    pub(crate) fn json(&self) -> Value {
        let mut document = self.document.clone();
        if let Some(time) = document.get_mut("log_time_ms") {
            *time = self.log_time_ms.into();
        }
        document
    }

    pub(crate) fn state(&self) -> &'static str {
        state(self.policy.is_some(), self.revoked, self.adopted)
    }

    /// The policy in words; empty if there is none.
    pub(crate) fn fields(&self) -> Vec<Field> {
        self.policy.as_ref().map(description::policy_fields).unwrap_or_default()
    }

    /// Returns `text`, as a failure if the object has no policy.
    pub(crate) fn shown(&self, object: &Object, text: String) -> CommandResult {
        let hint = match (&self.policy, self.pending.is_empty()) {
            (Some(_), _) => return Ok(text),
            (None, true) => RefusalCode::AppUnknown.fix(),
            (None, false) => "its first policy is pending; `dstack policy list --pending` says what it waits for",
        };
        Err(Failure::wrong(format!("{} is not registered", object.path_name()), hint).with_stdout(text))
    }

    /// A headline, then one field per line.
    pub(crate) fn describe(&self, object: &Object) -> String {
        let fields: String = self.fields().iter().map(|field| format!("{field}\n")).collect();
        format!("{}: {}, version {}\n{fields}", description::object(object), self.state(), self.version)
    }
}

impl App {
    pub(crate) fn state(&self) -> &'static str {
        state(true, self.revoked, self.adopted)
    }
}

fn state(registered: bool, revoked: bool, adopted: bool) -> &'static str {
    match (registered, revoked, adopted) {
        (_, true, _) => "REVOKED",
        (false, false, _) => "not registered",
        (true, false, true) => "adopted",
        (true, false, false) => "in force",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_listing_that_would_not_end_is_refused() {
        let app = |byte: u8| App { app_id: AppId([byte; 20]).to_string(), name: None, version: 1, adopted: false, revoked: false };
        let page = |bytes: &[u8], more: bool| Page { apps: bytes.iter().copied().map(app).collect(), more };
        assert!(page(&[2, 3], true).follows(Some(&app(1))) && page(&[], false).follows(None));
        assert!(!page(&[1, 3], true).follows(Some(&app(1))) && !page(&[3, 2], true).follows(None) && !page(&[], true).follows(None));
        assert!(!Page { apps: vec![App { app_id: "../status".to_owned(), ..app(1) }], more: true }.follows(None));
    }

    #[test]
    fn answers_agree_only_if_all_but_log_time_is_equal() {
        let honest = json!({
            "version": 1, "revoked": false, "adopted": null, "policy": {"name": "web"}, "policy_bytes": null, "pending_actions": ["aa"],
            "log_time_ms": 1_000_000,
        });
        let with = |name: &str, value: Value| {
            let mut changed = honest.clone();
            changed[name] = value;
            Standing::read(changed.to_string().as_bytes())
        };
        let agreed = with("log_time_ms", json!(1_000_000));
        assert_eq!(agreed.as_ref().unwrap().json(), honest);
        assert_eq!(with("log_time_ms", json!(1_030_000)), agreed);
        for (name, lie) in [
            ("revoked", json!(true)),
            ("policy", json!({"name": "bank"})),
            ("policy_bytes", json!("00")),
            ("pending_actions", json!([])),
            ("log_time_ms", json!(90_000_000)),
        ] {
            assert_ne!(with(name, lie), agreed, "{name}");
        }
    }
}
