//! Flag that is set once a member trusts its state: other seats have confirmed it, or the position of the member's own records.

use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct Confirmed {
    has_records: bool,
    is_set: watch::Sender<bool>,
}

impl Confirmed {
    pub(crate) fn new(has_records: bool) -> Self {
        Self { has_records, is_set: watch::Sender::default() }
    }

    pub(crate) fn set(&self) {
        self.is_set.send_replace(true);
    }

    #[cfg(test)]
    pub(crate) fn unset(&self) {
        self.is_set.send_replace(false);
    }

    pub(crate) fn get(&self) -> bool {
        *self.is_set.borrow()
    }

    /// Whether the state is one that the cluster has had, though perhaps an old one.
    pub(crate) fn is_authentic(&self) -> bool {
        self.has_records || self.get()
    }

    pub(crate) async fn wait(&self) {
        // This cannot fail while `self` holds the sender.
        let _ = self.is_set.subscribe().wait_for(|confirmed| *confirmed).await;
    }
}
