//! Admission control of requests: rates, concurrency, and shared linearizable reads.

pub(crate) mod concurrency;
pub(crate) mod disk_reads;
pub(crate) mod rates;
pub(crate) mod reads;
