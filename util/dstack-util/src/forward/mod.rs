//! `forward`, run on an enclave's parent: a CONNECT proxy with an allow-list, published ports, and the cluster's public files.
//!
//! Never: reads the tunnelled bytes, which are RA-TLS between enclave and node.
//! Source: dstack/util-and-deploy.md §10; ADR 0067. The client side is `dstack_client::route`.

pub(crate) mod listen;
mod publish;
mod share;
mod target;
mod tunnel;

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use listen::Stream;
pub use listen::{Listen, ListenError, Listener};
pub use publish::{Publish, PublishError};
pub use share::Share;
pub use target::{Target, TargetError};

/// Limit on the concurrent connections of each listener. Further ones are refused, not queued.
pub const TUNNELS_MAX: usize = 256;

/// Serves as the proxy until the listener fails.
pub async fn serve(listener: Listener, allowed: Vec<Target>) -> io::Result<()> {
    accept_all(listener, allowed, |stream, allowed, has_place| async move {
        match tunnel::run(stream, &allowed, has_place).await {
            Ok(done) => tracing::info!(target = %done.target, up_bytes = done.up_bytes, down_bytes = done.down_bytes, "tunnel ended"),
            Err(error) => tracing::warn!(reason = %error, "no tunnel"),
        }
    })
    .await
}

/// Carries connections to a port of the enclave until the listener fails.
pub async fn publish(listener: Listener, publish: Publish) -> io::Result<()> {
    accept_all(listener, publish, |stream, publish, has_place| async move {
        if !has_place {
            tracing::warn!(listen = %publish.listen, "too many connections");
        } else if let Err(error) = publish.carry(stream).await {
            tracing::info!(listen = %publish.listen, reason = %error, "connection to the enclave failed");
        }
    })
    .await
}

/// Serves the cluster's files in `folder` until the listener fails.
pub async fn share(listener: Listener, folder: PathBuf) -> io::Result<()> {
    accept_all(listener, folder, |stream, folder, has_place| async move {
        if has_place && let Err(error) = share::answer(stream, &folder).await {
            tracing::warn!(reason = %error, "file not shared");
        }
    })
    .await
}

/// Starts `handle` for each connection. Its last argument is false beyond [`TUNNELS_MAX`].
async fn accept_all<T, F>(listener: Listener, shared: T, handle: impl Fn(Pin<Box<dyn Stream>>, Arc<T>, bool) -> F) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (shared, places) = (Arc::new(shared), Arc::new(Semaphore::new(TUNNELS_MAX)));
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            // A peer that disconnects early must not stop the listener.
            Err(error) if listen::is_transient(&error) => {
                tracing::debug!(reason = %error, "a connection ended before it began");
                continue;
            }
            Err(error) if rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::MFILE) => {
                tracing::warn!(reason = %error, "no connection is accepted until another ends");
                tokio::time::sleep(Duration::from_millis(500)).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        let place = Arc::clone(&places).try_acquire_owned();
        let connection = handle(stream, Arc::clone(&shared), place.is_ok());
        tokio::spawn(async move {
            connection.await;
            drop(place);
        });
    }
}
