//! systemd integration: socket activation, readiness and the watchdog.
//!
//! Owns: the order of inherited sockets, the self-check before each watchdog notification.
//! Never: notifies the watchdog without an answer from its own port, unless that port is at its connection limit; otherwise any external
//! caller could have the agent killed.
//! Source: dstack/guest-api.md §1; sd_listen_fds(3), sd_notify(3), sd_watchdog_enabled(3).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixListener;
use std::time::Duration;

use dstack_ratls::plain::Fullness;
use listenfd::ListenFd;
use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

use crate::outgoing::{OutgoingError, collect_body, get_tcp};

/// Path of the self-check.
const PING: &str = "/prpc/Worker.Version";
/// Shortest pause between pings.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Sockets that systemd opened: index 0 is dstack.sock, 1 is tappd.sock.
#[derive(Debug, Default)]
pub struct Sockets {
    /// For the guest API.
    pub dstack: Option<UnixListener>,
    /// For the legacy API.
    pub tappd: Option<UnixListener>,
}

impl Sockets {
    /// Takes what was handed over to this process.
    ///
    /// # Errors
    /// A descriptor that is not a listening unix socket.
    pub fn take() -> std::io::Result<Self> {
        let mut handed = ListenFd::from_env();
        let mut take = |index| if handed.len() > index { handed.take_unix_listener(index) } else { Ok(None) };
        Ok(Self { dstack: take(0)?, tappd: take(1)? })
    }
}

/// Notifies systemd that the agent listens.
pub fn ready() {
    notify_systemd(&[NotifyState::Ready]);
}

/// Notifies systemd that the agent shuts down.
pub fn stopping() {
    notify_systemd(&[NotifyState::Stopping]);
}

fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(reason = %error, "systemd was not told");
    }
}

/// Pings the agent's external port at half the watchdog interval, and notifies the watchdog after each answer, until `shutdown`.
///
/// Does nothing if the watchdog is off. After unanswered pings systemd restarts the agent. A port at its connection limit counts as
/// healthy: those connections are served, or end by their own limits.
pub async fn watchdog(external: SocketAddr, fullness: Fullness, shutdown: CancellationToken) {
    let Some(limit) = sd_notify::watchdog_enabled() else {
        tracing::info!("no watchdog: systemd does not watch this process");
        return;
    };
    let address = own_address(external);
    let mut pings = tokio::time::interval((limit / 2).max(PAUSE_MIN));
    tracing::info!(limit_ms = limit.as_millis(), "watchdog");
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = pings.tick() => {}
        }
        let ping = async {
            let response = get_tcp(address, PING).await?;
            collect_body(response, "own port", 4096).await
        };
        // Half the pause, so that a notification after a timed-out ping is still in time.
        match tokio::time::timeout(limit / 4, ping).await {
            // The ping carries no token. A refusal also shows that the port is served.
            Ok(Ok(_) | Err(OutgoingError::Status { status: 401, .. })) => notify_systemd(&[NotifyState::Watchdog]),
            _ if fullness.is_full() => {
                tracing::warn!("watchdog: callers hold all connections of the external port");
                notify_systemd(&[NotifyState::Watchdog]);
            }
            Ok(Err(error)) => tracing::warn!(reason = %error, "watchdog: the own port does not answer"),
            Err(_elapsed) => tracing::warn!("watchdog: the own port answers too late"),
        }
    }
}

/// The address at which the agent reaches its own external port.
fn own_address(external: SocketAddr) -> SocketAddr {
    let ip = match external.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, external.port())
}
