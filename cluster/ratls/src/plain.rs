//! Listeners without TLS: administration over TCP, and the agent's Unix socket.
//!
//! They share no limit with the TLS listener, so a flood there does not affect them.

use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::accept_loop::{self, ConnectionLimit, Source};
use crate::error::RatlsError;
use crate::http_server::{self, End, Stamp, Version};
use crate::limits::HttpLimits;

/// Limits of a plain listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainLimits {
    /// Open connections; more wait in the kernel's queue.
    pub connections_max: usize,
    pub http: HttpLimits,
    /// How long requests may still run after the shutdown began.
    pub drain_timeout: Duration,
}

impl Default for PlainLimits {
    fn default() -> Self {
        Self { connections_max: 64, http: HttpLimits::client(), drain_timeout: Duration::from_secs(5) }
    }
}

/// The process at the other end of a Unix socket; an extension of each of its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnixPeer {
    /// `None` if the kernel does not report it.
    pub pid: Option<i32>,
    pub uid: u32,
    pub gid: u32,
}

/// The address of a plain TCP client; an extension of each of its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlainPeer(pub SocketAddr);

/// HTTP/1.1 on TCP. Bind it to loopback or a management network: there is no authentication here.
#[derive(Debug)]
pub struct PlainServer {
    listener: TcpListener,
    limits: PlainLimits,
    places: Arc<Semaphore>,
}

/// View of a running listener's free capacity.
#[derive(Debug, Clone)]
pub struct Fullness(Arc<Semaphore>);

impl Fullness {
    /// Whether the listener is at its connection limit, so that the next connection waits.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.available_permits() == 0
    }
}

impl PlainServer {
    pub async fn bind(address: SocketAddr, limits: PlainLimits) -> Result<Self, RatlsError> {
        let listener = accept_loop::bind(address).await?;
        let places = Arc::new(Semaphore::new(limits.connections_max));
        Ok(Self { listener, limits, places })
    }

    #[must_use]
    pub fn fullness(&self) -> Fullness {
        Fullness(Arc::clone(&self.places))
    }

    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until `shutdown`.
    pub async fn run(self, router: Router, shutdown: CancellationToken) {
        let Self { listener, limits, places } = self;
        let stamp = |peer: PlainPeer| -> Stamp {
            Arc::new(move |extensions| {
                extensions.insert(peer);
            })
        };
        accept_loop::run(listener, ConnectionLimit::shared(places), limits.drain_timeout, shutdown.clone(), |stream, address| {
            Some(serve(stream, router.clone(), stamp(PlainPeer(address)), &limits, &shutdown))
        })
        .await;
    }
}

/// HTTP/1.1 on a Unix socket. The socket file is removed on drop.
#[derive(Debug)]
pub struct UnixServer {
    socket: Socket,
    limits: PlainLimits,
}

impl UnixServer {
    /// Binds the path; [`prepare_socket_path`] first. `mode`: permissions of the socket file.
    ///
    /// # Errors
    /// [`RatlsError::Bind`].
    pub fn bind(path: &Path, mode: u32, limits: PlainLimits) -> Result<Self, RatlsError> {
        let refused = |reason: String| RatlsError::Bind { address: path.display().to_string(), reason };
        prepare_socket_path(path)?;
        let listener = UnixListener::bind(path).map_err(|error| refused(error.to_string()))?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(|error| refused(error.to_string()))?;
        Ok(Self { socket: Socket { listener, path: Some(path.to_owned()) }, limits })
    }

    /// Adopts a socket that systemd opened. Its file is not removed.
    ///
    /// # Errors
    /// [`RatlsError::Bind`].
    pub fn from_listener(listener: std::os::unix::net::UnixListener, limits: PlainLimits) -> Result<Self, RatlsError> {
        let refused = |error: std::io::Error| RatlsError::Bind { address: "a socket handed over".to_owned(), reason: error.to_string() };
        listener.set_nonblocking(true).map_err(refused)?;
        let listener = UnixListener::from_std(listener).map_err(refused)?;
        Ok(Self { socket: Socket { listener, path: None }, limits })
    }

    /// Serves until `shutdown`, then removes the socket file.
    pub async fn run(self, router: Router, shutdown: CancellationToken) {
        let Self { socket, limits } = self;
        let stamp = |peer: UnixPeer| -> Stamp {
            Arc::new(move |extensions| {
                extensions.insert(peer);
            })
        };
        accept_loop::run(socket, ConnectionLimit::of(limits.connections_max), limits.drain_timeout, shutdown.clone(), |stream, peer| {
            Some(serve(stream, router.clone(), stamp(peer), &limits, &shutdown))
        })
        .await;
    }
}

/// A Unix listener that removes its file on drop.
#[derive(Debug)]
struct Socket {
    listener: UnixListener,
    /// `None` for an adopted socket.
    path: Option<PathBuf>,
}

impl Source for Socket {
    type Stream = UnixStream;
    type Peer = UnixPeer;

    async fn accept(&self) -> std::io::Result<(UnixStream, UnixPeer)> {
        let (stream, _) = self.listener.accept().await?;
        let credentials = stream.peer_cred()?;
        Ok((stream, UnixPeer { pid: credentials.pid(), uid: credentials.uid(), gid: credentials.gid() }))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(path) = &self.path
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::debug!(path = %path.display(), reason = %error, "socket file not removed");
        }
    }
}

/// HTTP/1.1 on a connection that the caller accepted (vsock). Returns when it ends.
pub async fn serve_connection<IO>(io: IO, router: Router, limits: &PlainLimits, shutdown: &CancellationToken)
where
    IO: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    serve(io, router, Arc::new(|_| {}), limits, shutdown).await;
}

/// Serves one connection until it ends.
fn serve<IO>(
    io: IO,
    router: Router,
    stamp: Stamp,
    limits: &PlainLimits,
    shutdown: &CancellationToken,
) -> impl Future<Output = ()> + Send + use<IO>
where
    IO: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let end = End { drain: shutdown.clone(), drain_timeout: limits.drain_timeout, now: CancellationToken::new() };
    http_server::serve(io, Version::One, router, stamp, limits.http.clone(), end)
}

/// Creates the directory of a socket and clears its path. It removes a stale socket, and the empty directory that container engines create
/// when a volume names a socket that does not exist yet.
///
/// # Errors
/// [`RatlsError::Bind`] if anything else is in the way.
pub fn prepare_socket_path(path: &Path) -> Result<(), RatlsError> {
    let refused = |reason: String| RatlsError::Bind { address: path.display().to_string(), reason };
    let failed = |error: std::io::Error| refused(error.to_string());
    let Ok(metadata) = std::fs::symlink_metadata(path) else {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        return folder.map_or(Ok(()), std::fs::create_dir_all).map_err(failed);
    };
    if metadata.is_dir() {
        let stays = |error| refused(format!("a folder is in its place and cannot be taken away ({error}): empty it, then `rmdir` it"));
        return std::fs::remove_dir(path).map_err(stays);
    }
    if !metadata.file_type().is_socket() {
        return Err(refused("the path exists and is no socket".to_owned()));
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(refused("another process serves this socket".to_owned()));
    }
    std::fs::remove_file(path).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn binding_replaces_a_stale_socket_or_an_empty_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/dstack/dstack.sock");
        let bind = || UnixServer::bind(&path, 0o666, PlainLimits::default());
        let refused = |words: &str| match bind() {
            Err(RatlsError::Bind { reason, .. }) => assert!(reason.contains(words), "{reason}"),
            other => panic!("{other:?}"),
        };
        // The directory is created, and a socket in use cannot be bound again.
        let served = bind().unwrap();
        refused("another process serves this socket");
        drop(served);
        // `docker run -v` leaves a directory if the agent starts too late.
        std::fs::create_dir(&path).unwrap();
        drop(bind().unwrap());
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("kept"), "").unwrap();
        refused("`rmdir`");
        std::fs::remove_dir_all(&path).unwrap();
        std::fs::write(&path, "kept").unwrap();
        refused("is no socket");
        assert_eq!(std::fs::read(&path).unwrap(), b"kept");
        std::fs::remove_file(&path).unwrap();
        // A socket whose process was killed.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists() && bind().is_ok());
    }
}
