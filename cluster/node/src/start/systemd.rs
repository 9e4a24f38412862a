//! systemd integration: the inherited socket of `node.listen`, and state notifications.
//!
//! Never: uses the watchdog, which would kill a slow node together with a share that exists only in memory.
//! Source: sd_listen_fds(3), sd_notify(3); ADR 0054.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use listenfd::ListenFd;
use sd_notify::NotifyState;
use tokio::net::TcpListener;

/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The source of the native listener. An inherited socket outlives each start of the node within its process.
pub(crate) struct NativeSocket {
    address: SocketAddr,
    inherited: Option<std::net::TcpListener>,
}

impl NativeSocket {
    /// Takes the socket that systemd opened, if there is one. This changes the environment, so call it before any thread starts.
    ///
    /// # Errors
    /// The process inherited anything but one TCP socket at `address`.
    pub(crate) fn take(address: SocketAddr) -> anyhow::Result<Self> {
        const FIX: &str = "to do: give the socket unit one ListenStream= that equals node.listen (systemctl edit dstack-kms.socket)";
        let mut sockets = ListenFd::from_env();
        ensure!(sockets.len() <= 1, "expected one socket from systemd; got {}; {FIX}", sockets.len());
        let inherited = sockets.take_tcp_listener(0).with_context(|| format!("expected a TCP socket from systemd; {FIX}"))?;
        if let Some(socket) = &inherited {
            let got = socket.local_addr()?;
            ensure!(got == address, "expected a socket from systemd at {address}; got {got}; {FIX}");
            socket.set_nonblocking(true)?;
        }
        Ok(Self { address, inherited })
    }

    pub(crate) async fn listen(&self) -> anyhow::Result<TcpListener> {
        let listener = match &self.inherited {
            Some(socket) => socket.try_clone().and_then(TcpListener::from_std),
            None => TcpListener::bind(self.address).await,
        };
        listener.with_context(|| format!("cannot listen on {}", self.address))
    }

    /// Closes every connection at once, until it is dropped. An inherited socket would queue them while nothing serves, and callers would
    /// wait for their timeouts instead of trying another node.
    pub(crate) async fn refuse(&self) {
        if self.inherited.is_some()
            && let Ok(listener) = self.listen().await
        {
            loop {
                if listener.accept().await.is_err() {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        std::future::pending().await
    }
}

/// Reports that the node listens. Waiting for a majority instead would block the start of a cluster's first node.
pub(crate) fn listening() {
    notify(&[NotifyState::Ready, NotifyState::Status("listening; `dstack cluster status` shows whether keys are served")]);
}

/// Reports a failure that the process survives to keep its share.
pub(crate) fn starting_again() {
    notify(&[NotifyState::Status("failed, and starts again within the process to keep its share; do not restart it")]);
}

pub(crate) fn stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping; waits up to 60 s if another node needs a share")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(reason = %error, "systemd was not told");
    }
}
