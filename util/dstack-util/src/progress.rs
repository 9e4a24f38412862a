//! Progress of a long decryption, on standard error: a bar on a terminal, and a line every few seconds in a log.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};

/// A smaller file is done before anybody could read a bar.
const QUIET_BYTES: u64 = 16 << 20;
const LINE_EVERY: Duration = Duration::from_secs(5);

/// A writer that counts what passes through it.
pub(crate) struct Progress<W> {
    output: W,
    bar: ProgressBar,
    last_line: Instant,
}

impl<W> Progress<W> {
    pub(crate) fn new(name: &str, total_bytes: Option<u64>, output: W) -> Self {
        let (bar, template) = match total_bytes {
            Some(total) if total < QUIET_BYTES => (ProgressBar::hidden(), ""),
            Some(total) => (ProgressBar::new(total), "{msg} {wide_bar} {bytes} of {total_bytes}, {eta}"),
            None => (ProgressBar::no_length(), "{msg} {bytes}"),
        };
        let style = ProgressStyle::with_template(template).expect("the templates are valid");
        Self {
            output,
            bar: bar.with_style(style).with_message(name.to_owned()).with_finish(ProgressFinish::AndClear),
            last_line: Instant::now(),
        }
    }
}

impl<W: Write> Write for Progress<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.output.write(bytes)?;
        self.bar.inc(count as u64);
        if self.bar.is_hidden() && self.last_line.elapsed() >= LINE_EVERY {
            self.last_line = Instant::now();
            let total = self.bar.length().map(|total| format!(" of {}", HumanBytes(total))).unwrap_or_default();
            let _closed_pipe = writeln!(io::stderr(), "{}: {}{total}", self.bar.message(), HumanBytes(self.bar.position()));
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
