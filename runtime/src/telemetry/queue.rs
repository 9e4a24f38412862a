//! Bounded queue of log lines, and the thread that writes them.
//!
//! Logging never blocks, because a pipe that nobody reads would stop the whole process. Lines that do not fit are dropped and counted.

use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Total size of queued lines. A line that does not fit is dropped whole, so that the output stays parseable.
const WAITING_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Queue {
    state: Mutex<State>,
    arrived: Condvar,
    written: Condvar,
}

#[derive(Debug)]
struct State {
    waiting: Vec<u8>,
    /// Whether the writer thread runs.
    is_drained: bool,
    /// Whether that thread is in the middle of a write.
    is_writing: bool,
    /// Lines dropped since the last report in the log.
    dropped: u64,
}

impl Queue {
    pub(super) const fn new() -> Self {
        let state = State { waiting: Vec::new(), is_drained: false, is_writing: false, dropped: 0 };
        Self { state: Mutex::new(state), arrived: Condvar::new(), written: Condvar::new() }
    }

    /// Whether lines may be handed over: before [`Self::start`] nobody would write them.
    pub(super) fn is_drained(&self) -> bool {
        self.state().is_drained
    }

    /// Starts the thread that writes to `out`. It lives as long as the process.
    pub(super) fn start(&'static self, out: impl Write + Send + 'static) -> io::Result<()> {
        let drain = move || self.drain(out);
        std::thread::Builder::new().name("log".to_owned()).spawn(drain)?;
        self.state().is_drained = true;
        Ok(())
    }

    /// Takes a whole line, or drops it where the reader is too far behind.
    pub(super) fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.waiting.len().saturating_add(line.len()) > WAITING_BYTES_MAX {
            state.dropped = state.dropped.saturating_add(1);
            drop(state);
            metrics::counter!("kms_runtime_log_lines_dropped_total").increment(1);
            return;
        }
        state.waiting.extend_from_slice(line);
        drop(state);
        self.arrived.notify_one();
    }

    /// Waits until everything is written, but no longer than `patience`.
    pub(super) fn flush(&self, patience: Duration) {
        let is_busy = |state: &mut State| state.is_drained && (state.is_writing || !state.waiting.is_empty());
        drop(self.written.wait_timeout_while(self.state(), patience, is_busy));
    }

    fn drain(&self, mut out: impl Write) {
        loop {
            let mut state = self.state();
            state.is_writing = false;
            self.written.notify_all();
            let mut state = self.arrived.wait_while(state, |state| state.waiting.is_empty()).unwrap_or_else(PoisonError::into_inner);
            state.is_writing = true;
            let (lines, dropped) = (std::mem::take(&mut state.waiting), std::mem::take(&mut state.dropped));
            drop(state);
            // A reader that is gone for good (a closed pipe, a closed terminal) is no reason to end a service.
            let _ = out.write_all(&lines);
            if dropped > 0 {
                tracing::warn!(dropped, "log lines were dropped: whoever reads standard error is too slow");
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is ignored, because a panic cannot leave this plain data inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One line on its way into the queue; the subscriber hands over each event in one write.
#[derive(Debug)]
pub(super) struct Line(pub(super) &'static Queue);

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::time::Instant;

    use super::*;

    /// A reader that accepts one write per signal.
    struct Reader {
        may: Receiver<()>,
        got: Sender<Vec<u8>>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.may.recv().map_err(io::Error::other)?;
            self.got.send(bytes.to_vec()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn queue() -> (&'static Queue, Sender<()>, Receiver<Vec<u8>>) {
        let queue: &'static Queue = Box::leak(Box::new(Queue::new()));
        let ((go, may), (got, read)) = (channel(), channel());
        queue.start(Reader { may, got }).unwrap();
        (queue, go, read)
    }

    #[test]
    fn a_reader_that_stops_costs_lines_and_no_time() {
        let (queue, go, read) = queue();
        let line = |number: usize| format!("{number:08} {}\n", "x".repeat(1014));
        queue.push(line(0).as_bytes());
        // The writer holds the first line and waits for its reader.
        while !queue.state().is_writing {
            std::thread::yield_now();
        }
        for number in 1..=3000 {
            queue.push(line(number).as_bytes());
        }
        assert_eq!(queue.state().dropped, 3000 - 1024, "a mebibyte of whole lines waits");
        // The end of a process waits for the reader, but not for ever.
        let began = Instant::now();
        queue.flush(Duration::from_millis(50));
        assert!(began.elapsed() >= Duration::from_millis(50));

        // The reader goes on: what waited arrives in order, whole, and lines are taken again.
        go.send(()).unwrap();
        go.send(()).unwrap();
        let text = String::from_utf8([read.recv().unwrap(), read.recv().unwrap()].concat()).unwrap();
        let numbers: Vec<usize> = text.lines().map(|line| line[..8].parse().unwrap()).collect();
        assert_eq!(numbers, (0..=1024).collect::<Vec<_>>());
        queue.push(b"again\n");
        go.send(()).unwrap();
        assert_eq!(read.recv().unwrap(), b"again\n");
        assert_eq!(queue.state().dropped, 0);
    }

    #[test]
    fn a_reader_that_is_gone_stops_nobody() {
        let (queue, go, read) = queue();
        drop((go, read));
        for _ in 0..3 {
            queue.push(b"to nobody\n");
            queue.flush(Duration::MAX);
            let state = queue.state();
            assert!(state.waiting.is_empty() && !state.is_writing, "it is taken out all the same");
        }
    }

    #[test]
    fn a_line_that_never_fits_is_dropped_alone() {
        let (queue, go, read) = queue();
        queue.push(&vec![b'x'; WAITING_BYTES_MAX + 1]);
        queue.push(b"short\n");
        go.send(()).unwrap();
        assert_eq!(read.recv().unwrap(), b"short\n");
    }

    #[test]
    fn without_a_writer_nothing_is_waited_for() {
        let queue = Queue::new();
        assert!(!queue.is_drained());
        queue.push(b"nobody writes this\n");
        queue.flush(Duration::MAX);
    }
}
