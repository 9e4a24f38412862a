//! Panic isolation for signing engines that process a peer's bytes.
//!
//! A step runs on a thread whose name the panic hook recognizes, so a panic fails that step and not the process (architecture.md §6). The
//! step itself must destroy the state that a panic leaves behind.

use dstack_protocol::{Refusal, RefusalCode};
use dstack_runtime::blocking;
use tokio::sync::oneshot;

/// The node's panic hook recognizes guarded threads by this prefix.
const THREAD_NAME: &str = "guarded-sign";

/// Runs `step` to its end, whether or not the caller waits for it.
///
/// # Errors
/// [`RefusalCode::Internal`] when there is no thread, or the step panicked outside of the engine.
pub(crate) async fn guarded<T: Send + 'static>(step: impl FnOnce() -> T + Send + 'static) -> Result<T, Refusal> {
    let failed = |what: String| Refusal::new(RefusalCode::Internal, "a step of an engine", what);
    if blocking::is_inline() {
        return blocking::spawn(step).await.map_err(|error| failed(error.to_string()));
    }
    let (reply, answer) = oneshot::channel();
    let thread = std::thread::Builder::new().name(THREAD_NAME.to_owned());
    thread
        .spawn(move || {
            // The step takes effect even if the caller is gone.
            let _ = reply.send(step());
        })
        .map_err(|error| failed(error.to_string()))?;
    answer.await.map_err(|_| failed("it broke off".to_owned()))
}
