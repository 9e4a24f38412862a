//! The progress line of a command that waits.
//!
//! On a terminal it is one line with a spinner and the elapsed time, which disappears at the end. Otherwise each text is a plain line, so
//! that logs stay readable. Both go to stderr, because stdout is for results. Nested and concurrent waits share the one line.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dstack_protocol::printable::line;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

const TICK: Duration = Duration::from_millis(120);
/// Work that takes longer than this says what it waits for.
const SLOW: Duration = Duration::from_secs(1);
/// A plain line is printed again after this time.
const REPEAT: Duration = Duration::from_secs(30);

static LINE: Mutex<Line> = Mutex::new(Line { spinner: None, waits: 0, printed: BTreeMap::new(), is_silenced: false });

struct Line {
    spinner: Option<ProgressBar>,
    waits: usize,
    printed: BTreeMap<String, Instant>,
    is_silenced: bool,
}

/// A wait. It shows nothing before the first [`Waiting::on`], and ends when it is dropped.
#[derive(Default)]
pub(crate) struct Waiting {
    is_shown: bool,
}

impl Waiting {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Shows `waiting for WHAT`. The text may quote nodes.
    pub(crate) fn on(&mut self, what: impl AsRef<str>) {
        let (text, mut shared) = (format!("waiting for {}", line(what.as_ref())), shared());
        if shared.is_silenced {
            return;
        }
        shared.waits += usize::from(!std::mem::replace(&mut self.is_shown, true));
        let spinner = shared.spinner.get_or_insert_with(spinner);
        if !spinner.is_hidden() {
            spinner.set_message(text);
            spinner.enable_steady_tick(TICK);
            return;
        }
        shared.printed.retain(|_, at| at.elapsed() < REPEAT);
        shared.printed.entry(text).or_insert_with_key(|text| {
            // A closed pipe must not end the command.
            let _ = writeln!(std::io::stderr(), "{text}");
            Instant::now()
        });
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut shared = shared();
        shared.waits -= usize::from(self.is_shown);
        if shared.waits == 0 {
            shared.spinner = None;
        }
    }
}

/// Awaits `work`, and shows `waiting for WHAT` once it has taken a second.
pub(crate) async fn if_slow<T>(what: impl AsRef<str>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    if let Ok(outcome) = tokio::time::timeout(SLOW, &mut work).await {
        return outcome;
    }
    let mut waiting = Waiting::new();
    waiting.on(what);
    work.await
}

/// Turns the line off, for a command that shows its waits in another way.
pub(crate) fn silence() {
    shared().is_silenced = true;
}

fn shared() -> MutexGuard<'static, Line> {
    LINE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn spinner() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {elapsed:>3} {wide_msg}").expect("the template is a constant");
    ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear)
}
