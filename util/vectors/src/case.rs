//! Inputs and observed result of one vector.

use std::collections::BTreeMap;

use dstack_attest::{
    AttestError, TrustRoots,
    tdx::{self, TcbVerdict},
};

use crate::manifest::Vector;

/// Result of verifying one vector.
pub(crate) struct Observed {
    pub(crate) result: Result<(), AttestError>,
    /// TCB status, if verification got that far.
    pub(crate) tcb: Option<TcbVerdict>,
    /// The first identity field that differs from the manifest.
    pub(crate) difference: Option<String>,
}

impl From<Result<(), AttestError>> for Observed {
    fn from(result: Result<(), AttestError>) -> Self {
        Self { result, tcb: None, difference: None }
    }
}

pub(crate) type Contents<'a> = BTreeMap<&'a str, Vec<u8>>;

pub(crate) fn role<'c>(contents: &'c Contents<'_>, role: &str) -> Result<&'c [u8], String> {
    contents.get(role).map(Vec::as_slice).ok_or_else(|| format!("no file of role {role}"))
}

pub(crate) fn valid_at(vector: &Vector) -> Result<u64, String> {
    let text = vector.valid_at.as_deref().ok_or("no valid_at")?;
    tdx::millis_of_rfc3339(text).map_err(|error| match error {
        AttestError::Field { why, .. } => AttestError::Field { field: "valid_at", why }.to_string(),
        other => other.to_string(),
    })
}

pub(crate) fn expected(vector: &Vector) -> impl Iterator<Item = (&String, &String)> {
    vector.context.iter().filter_map(|context| context.expected.as_ref()).flatten()
}

/// The vendors' roots, or the vector's own in their place.
pub(crate) fn roots(vector: &Vector, contents: &Contents<'_>) -> Result<TrustRoots, String> {
    let replaced = vector.context.as_ref().is_some_and(|context| context.trust_root.is_some());
    if !replaced {
        return Ok(TrustRoots::production());
    }
    TrustRoots::none().with_software_root(role(contents, "trust_root")?).map_err(|error| format!("trust root: {error}"))
}
