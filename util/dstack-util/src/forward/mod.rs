//! `forward`: a CONNECT proxy with an allow-list, run on an enclave's parent.
//!
//! Never: reads the tunnelled bytes, which are RA-TLS between enclave and node.
//! Source: dstack/util-and-deploy.md §10. The client side is `dstack_client::route`.

pub(crate) mod listen;
mod target;
mod tunnel;

use std::sync::Arc;

use tokio::sync::Semaphore;

pub use listen::{Listen, ListenError, Listener};
pub use target::{Target, TargetError};

/// Limit on concurrent tunnels. Further ones are refused, not queued.
pub const TUNNELS_MAX: usize = 256;

/// Serves until the listener fails.
pub async fn serve(listener: Listener, allowed: Vec<Target>) -> std::io::Result<()> {
    let (allowed, places) = (Arc::new(allowed), Arc::new(Semaphore::new(TUNNELS_MAX)));
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            // A peer that disconnects early must not stop the listener.
            Err(error) if listen::is_transient(&error) => {
                tracing::debug!(reason = %error, "a connection ended before it began");
                continue;
            }
            Err(error) => return Err(error),
        };
        let (allowed, place) = (Arc::clone(&allowed), Arc::clone(&places).try_acquire_owned());
        tokio::spawn(async move {
            match tunnel::run(stream, &allowed, place.is_ok()).await {
                Ok(done) => tracing::info!(target = %done.target, up_bytes = done.up_bytes, down_bytes = done.down_bytes, "tunnel ended"),
                Err(error) => tracing::warn!(reason = %error, "no tunnel"),
            }
            drop(place);
        });
    }
}
