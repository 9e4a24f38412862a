//! Named checks and the trace of one verification.
//!
//! The table in `docs/attestation.md` is generated from the [`Check`] values, and `xtask check` confirms that their tests exist.

use std::cell::RefCell;

use crate::Class;

/// One check of one platform's evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Check {
    /// Stable name, `platform.part`: `tdx.quote-signature`.
    pub id: &'static str,
    /// The condition checked, in one clause.
    pub what: &'static str,
    /// The document that specifies the rule.
    pub source: &'static str,
    /// Classes of the refusals it makes, the likeliest first.
    pub classes: &'static [Class],
    /// The negative test: the name of a test function, or of a derived vector as `vector:ID`.
    pub test: &'static str,
}

/// The checks that one verification entered. If it failed, the last one caused the refusal.
#[derive(Debug, Default)]
pub struct Trace(RefCell<Vec<&'static Check>>);

impl Trace {
    /// An empty trace.
    #[must_use]
    pub const fn new() -> Self {
        Self(RefCell::new(Vec::new()))
    }

    /// Records the start of `check`, which implies that all earlier checks passed.
    pub(crate) fn enter(&self, check: &'static Check) {
        self.0.borrow_mut().push(check);
    }

    /// The checks entered, in order.
    #[must_use]
    pub fn entered(&self) -> Vec<&'static Check> {
        self.0.borrow().clone()
    }
}
