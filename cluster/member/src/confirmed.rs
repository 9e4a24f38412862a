//! Flag that is set once a member trusts its state: it is the member's own, or other seats confirmed it.

use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct Confirmed(watch::Sender<bool>);

impl Confirmed {
    pub(crate) fn set(&self) {
        self.0.send_replace(true);
    }

    #[cfg(test)]
    pub(crate) fn unset(&self) {
        self.0.send_replace(false);
    }

    pub(crate) fn get(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) async fn wait(&self) {
        // This cannot fail while `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|confirmed| *confirmed).await;
    }
}
