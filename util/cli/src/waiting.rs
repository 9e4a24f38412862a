//! The progress line of a command that waits.
//!
//! On a terminal it is one line with a spinner and the elapsed time, which disappears at the end. Otherwise each change is a plain line, so
//! that logs stay readable. Both go to stderr, because stdout is for results.

use std::io::Write as _;
use std::time::Duration;

use dstack_protocol::printable::line;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

const TICK: Duration = Duration::from_millis(120);

/// A progress line. It shows nothing before the first [`Waiting::on`], and ends when it is dropped.
#[derive(Default)]
pub(crate) struct Waiting {
    spinner: Option<ProgressBar>,
    shown: String,
}

impl Waiting {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Shows `waiting for WHAT`, unless that is shown already. The text may quote nodes.
    pub(crate) fn on(&mut self, what: impl AsRef<str>) {
        let text = format!("waiting for {}", line(what.as_ref()));
        if text == self.shown {
            return;
        }
        let spinner = self.spinner.get_or_insert_with(spinner);
        if spinner.is_hidden() {
            // A closed pipe must not end the command.
            let _ = writeln!(std::io::stderr(), "{text}");
        } else {
            spinner.set_message(text.clone());
            spinner.enable_steady_tick(TICK);
        }
        self.shown = text;
    }
}

fn spinner() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {elapsed:>3} {msg}").expect("the template is a constant");
    ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear)
}
