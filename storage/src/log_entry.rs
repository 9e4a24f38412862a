//! Entries of the Raft log and their positions.

/// Index and term of a log entry. Other parts of the consensus library's log id, such as the leader's seat, belong to the payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// Consecutive, without gaps.
    pub index: u64,
    /// Never lower than the term of the entry before.
    pub term: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    pub term: u64,
    /// At most [`crate::log_store::ENTRY_BYTES_MAX`] bytes.
    pub payload: Vec<u8>,
}

impl LogEntry {
    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }
}
