//! Graceful shutdown on signals.
//!
//! SIGTERM and SIGINT cancel a token that every task can await, and a second one ends the process at once. SIGHUP, SIGUSR1 and SIGUSR2 are
//! ignored.

use std::future::Future;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Signals that would kill the process by default. Closed terminals and log rotation send them, and a node without a sealing key would lose
/// its share.
fn ignored() -> [(&'static str, SignalKind); 3] {
    [("SIGHUP", SignalKind::hangup()), ("SIGUSR1", SignalKind::user_defined1()), ("SIGUSR2", SignalKind::user_defined2())]
}

/// Shutdown signal. Clones share one state.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    token: CancellationToken,
}

impl Shutdown {
    /// A shutdown that no signal triggers, for tests and for parts that end on their own.
    pub fn new() -> Self {
        Self::default()
    }

    /// Listens for SIGTERM and SIGINT. The first requests shutdown; the second ends the process with status 130. From here on SIGHUP,
    /// SIGUSR1 and SIGUSR2 are ignored.
    ///
    /// # Errors
    /// The operating system refused to install a handler, or there is no tokio runtime with I/O.
    pub fn on_signals() -> std::io::Result<Self> {
        for (name, kind) in ignored() {
            // The handler stays for the life of the process, also after the task ended.
            let mut received = signal(kind)?;
            tokio::spawn(async move {
                while received.recv().await.is_some() {
                    tracing::info!(signal = name, "signal ignored: SIGTERM ends a service");
                }
            });
        }
        let shutdown = Self::new();
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let requested = shutdown.clone();
        tokio::spawn(async move {
            let name = either(&mut terminate, &mut interrupt).await;
            tracing::info!(signal = name, "shutdown requested");
            requested.request();
            let name = either(&mut terminate, &mut interrupt).await;
            tracing::warn!(signal = name, "second signal, ending at once");
            crate::telemetry::flush_log();
            std::process::exit(130);
        });
        Ok(shutdown)
    }

    /// As [`Self::on_signals`], for interactive programs: closing the terminal also requests shutdown.
    pub fn on_signals_of_terminal() -> std::io::Result<Self> {
        let shutdown = Self::on_signals()?;
        let (mut hangup, closed) = (signal(SignalKind::hangup())?, shutdown.clone());
        tokio::spawn(async move {
            hangup.recv().await;
            closed.request();
        });
        Ok(shutdown)
    }

    /// Requests shutdown, as a signal would.
    pub fn request(&self) {
        self.token.cancel();
    }

    pub fn is_requested(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Ends when shutdown is requested. Safe to drop and call again.
    pub fn requested(&self) -> impl Future<Output = ()> + Send + '_ {
        self.token.cancelled()
    }

    /// The token itself, for parts that know `tokio_util` and not this crate.
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }
}

async fn either(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn sigterm_requests_shutdown() {
        let shutdown = Shutdown::on_signals().unwrap();
        assert!(!shutdown.is_requested());
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM).unwrap();
        tokio::time::timeout(Duration::from_secs(60), shutdown.requested()).await.unwrap();
        assert!(shutdown.clone().is_requested());
    }

    #[tokio::test]
    async fn a_closed_terminal_ends_what_belongs_to_it() {
        let shutdown = Shutdown::on_signals_of_terminal().unwrap();
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::HUP).unwrap();
        tokio::time::timeout(Duration::from_secs(60), shutdown.requested()).await.unwrap();
    }

    #[tokio::test]
    async fn other_signals_end_nothing() {
        use rustix::process::Signal;
        let shutdown = Shutdown::on_signals().unwrap();
        let mut hangup = signal(SignalKind::hangup()).unwrap();
        for signal in [Signal::USR1, Signal::USR2, Signal::HUP] {
            rustix::process::kill_process(rustix::process::getpid(), signal).unwrap();
        }
        tokio::time::timeout(Duration::from_secs(60), hangup.recv()).await.unwrap();
        // Another test of this process may have sent SIGTERM, so only survival is checked.
        drop(shutdown);
    }
}
