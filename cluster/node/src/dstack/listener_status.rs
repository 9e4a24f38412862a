//! Status of the dstack listener's certificates, for operators.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_protocol::sign::ServerForm;
use dstack_protocol::{Generation, UnixMillis};
use serde_json::{Value, json};

/// Longest text, characters.
const TEXT_CHARS_MAX: usize = 600;

#[derive(Debug, Default)]
struct Status {
    /// The end of the installed certificate or of its evidence; 0 without one.
    usable_until: UnixMillis,
    /// The generation whose root CA has signed it.
    generation: Option<Generation>,
    /// The obstacle to the first certificate, or to a renewal that is due.
    waits_for: Option<String>,
}

/// Empty where the configuration has no such listener.
#[derive(Debug, Default)]
pub(crate) struct ListenerStatus(Mutex<BTreeMap<ServerForm, Status>>);

impl ListenerStatus {
    pub(super) fn installed(&self, form: ServerForm, generation: Generation, usable_until: UnixMillis) {
        let mut forms = self.lock();
        let status = forms.entry(form).or_default();
        (status.generation, status.usable_until) = (Some(generation), usable_until);
    }

    /// The generation whose root CA has signed the attested certificate in use.
    pub(super) fn generation(&self) -> Option<Generation> {
        self.lock().get(&ServerForm::Attested)?.generation
    }

    pub(super) fn waits(&self, form: ServerForm, what: &str) {
        self.lock().entry(form).or_default().waits_for = Some(what.chars().take(TEXT_CHARS_MAX).collect());
    }

    pub(super) fn up_to_date(&self, form: ServerForm) {
        self.lock().entry(form).or_default().waits_for = None;
    }

    pub(crate) fn is_configured(&self) -> bool {
        !self.lock().is_empty()
    }

    /// Why guests would refuse this listener at one of its hosts; `None` if every certificate is usable.
    pub(crate) fn not_ready(&self, now: UnixMillis) -> Option<String> {
        let forms = self.lock();
        if forms.is_empty() {
            return Some("the configuration has no section [dstack]".to_owned());
        }
        let (form, status) = forms.iter().find(|(_, status)| status.usable_until <= now)?;
        Some(format!("no usable {} server certificate: waits for {}", form.name(), status.waits_for.as_deref().unwrap_or("its renewal")))
    }

    /// For the status document: `null` where the configuration has no such listener.
    pub(crate) fn json(&self, now: UnixMillis) -> Value {
        let serves = self.not_ready(now).is_none();
        let forms = self.lock();
        let waits_for = forms.values().find_map(|status| status.waits_for.as_ref());
        if forms.is_empty() { Value::Null } else { json!({ "serves": serves, "waits_for": waits_for }) }
    }

    pub(crate) fn gauges(&self, now: UnixMillis) {
        for (form, status) in self.lock().iter() {
            let left = std::time::Duration::from_millis(status.usable_until.since(now));
            metrics::gauge!("kms_node_server_certificate_expires_seconds", "form" => form.name()).set(left.as_secs_f64());
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ServerForm, Status>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
