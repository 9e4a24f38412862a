//! One row of a crate's list of metrics.

#[derive(Debug, PartialEq, PartialOrd, Eq, Ord)]
pub(crate) struct Metric {
    pub(crate) name: String,
    /// `counter`, `gauge` or `histogram`.
    pub(crate) kind: String,
    /// Separated by spaces.
    pub(crate) labels: String,
    pub(crate) meaning: String,
}
