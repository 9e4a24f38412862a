//! Status of the dstack listener, for operators: off, waiting or serving.

use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};

/// Longest text, characters.
const TEXT_CHARS_MAX: usize = 400;

#[derive(Debug, Default)]
enum Status {
    #[default]
    Off,
    Serves,
    Waits(String),
}

#[derive(Debug, Default)]
pub(crate) struct ListenerStatus(Mutex<Status>);

impl ListenerStatus {
    /// Records that the listener has a certificate under the root.
    pub(super) fn serves(&self) {
        self.set(Status::Serves);
    }

    /// Records that the listener has no certificate yet, or is not bound.
    pub(super) fn waits(&self, what: &str) {
        self.set(Status::Waits(what.chars().take(TEXT_CHARS_MAX).collect()));
    }

    fn set(&self, word: Status) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = word;
    }

    /// For the status document: `null` where the configuration has no such listener.
    pub(crate) fn json(&self) -> Value {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Status::Off => Value::Null,
            Status::Serves => json!({ "serves": true, "waits_for": null }),
            Status::Waits(what) => json!({ "serves": false, "waits_for": what }),
        }
    }
}
