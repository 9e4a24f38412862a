//! Interruption of blocking steps by SIGINT, SIGTERM or a closed terminal.

use std::io::Write as _;
use std::sync::mpsc::{Receiver, TryRecvError};

use anyhow::Context as _;
use dstack_runtime::shutdown::Shutdown;

/// Runs `steps` to their end. A signal disconnects their channel, on which nothing is ever sent.
pub fn interruptible<T: Send + 'static>(steps: impl FnOnce(&Receiver<()>) -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    let (interrupt, interrupted) = std::sync::mpsc::channel::<()>();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let shutdown = Shutdown::on_signals_of_terminal().context("signal handlers")?;
        // Child processes die with the thread that started them, so one thread runs all steps and also cleans up.
        let mut worker = tokio::task::spawn_blocking(move || steps(&interrupted));
        let outcome = tokio::select! {
            outcome = &mut worker => outcome,
            () = shutdown.requested() => {
                drop(interrupt);
                // The terminal may be gone, and `eprintln!` would panic.
                let _ = writeln!(std::io::stderr(), "\ninterrupted: ending what runs");
                worker.await
            }
        };
        outcome.context("the steps broke off")?
    })
}

pub fn is_interrupted(interrupted: &Receiver<()>) -> bool {
    interrupted.try_recv() == Err(TryRecvError::Disconnected)
}
