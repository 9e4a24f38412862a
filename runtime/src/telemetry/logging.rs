//! Log subscriber that writes to standard error.
//!
//! A tool writes its lines directly ([`init_logging`]). A service must keep running when nobody reads them, so it queues them for a thread
//! ([`init_service_logging`]) and calls [`flush_log`] before it exits.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::time::Duration;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt};

use super::TelemetryError;
use super::queue::{Line, Queue};

/// Lines of a service.
static QUEUE: Queue = Queue::new();
/// Time that an exiting process waits for its last lines to be read.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One JSON object a line, for machines.
    Json,
    /// For people; coloured on a terminal.
    Pretty,
}

/// A second consumer of spans, with a filter of its own.
pub type SpanLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// Starts the log of a tool. `filter`: a default level and levels by target prefix, as in `info,dstack_raft=debug,openraft=warn`.
///
/// # Errors
/// [`TelemetryError::Filter`] or [`TelemetryError::AlreadyStarted`].
pub fn init_logging(format: LogFormat, filter: &str) -> Result<(), TelemetryError> {
    init(format, filter, std::io::stderr, None)
}

/// Starts the log of a service. A slow reader never blocks it: excess lines are dropped and counted
/// (`kms_runtime_log_lines_dropped_total`). `filter` is as for [`init_logging`], and does not apply to `traces`.
///
/// # Errors
/// [`TelemetryError::Filter`], [`TelemetryError::AlreadyStarted`] or [`TelemetryError::Log`].
pub fn init_service_logging(format: LogFormat, filter: &str, traces: Option<SpanLayer>) -> Result<(), TelemetryError> {
    init(format, filter, || Line(&QUEUE), traces)?;
    let failed = |error: std::io::Error| TelemetryError::Log { reason: error.to_string() };
    // The descriptor is duplicated, because a blocked write would otherwise hold the standard library's lock on standard error.
    let out = std::io::stderr().as_fd().try_clone_to_owned().map_err(failed)?;
    QUEUE.start(File::from(out)).map_err(failed)
}

/// Waits, for a second at most, until the lines of a service are written. Call it last, before the process ends.
pub fn flush_log() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

/// Writes a human-readable line to standard error, in a service through the log queue. Control characters are neutralized, because parts of
/// the line may come from a peer or a file.
pub fn eprint_line(line: &str) {
    let line = dstack_protocol::printable::lines(line);
    if QUEUE.is_drained() {
        QUEUE.push(format!("{line}\n").as_bytes());
    } else {
        eprintln!("{line}");
    }
}

fn init<W>(format: LogFormat, filter: &str, writer: W, traces: Option<SpanLayer>) -> Result<(), TelemetryError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let targets = parse_filter(filter)?;
    let layer: Box<dyn Layer<Registry> + Send + Sync> = match format {
        LogFormat::Json => {
            fmt::layer().json().flatten_event(true).with_current_span(true).with_span_list(false).with_writer(writer).boxed()
        }
        LogFormat::Pretty => {
            let colours = std::io::IsTerminal::is_terminal(&std::io::stderr());
            fmt::layer().with_ansi(colours).with_writer(writer).boxed()
        }
    };
    let layers: Vec<SpanLayer> = std::iter::once(layer.with_filter(targets).boxed()).chain(traces).collect();
    Registry::default().with(layers).try_init().map_err(|_already| TelemetryError::AlreadyStarted { part: "logging" })
}

fn parse_filter(filter: &str) -> Result<Targets, TelemetryError> {
    let wrong = |reason: String| TelemetryError::Filter { filter: filter.to_owned(), reason };
    let mut targets = Targets::new();
    for part in filter.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let level = |name: &str| name.parse::<LevelFilter>().map_err(|_unknown| wrong(format!("`{name}` is no level")));
        targets = match part.split_once('=') {
            None => targets.with_default(level(part)?),
            Some((target, name)) => targets.with_target(target, level(name)?),
        };
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn filters_by_target_and_default() {
        let targets = parse_filter("info, dstack_raft=debug,openraft=off").unwrap();
        assert!(targets.would_enable("dstack_raft::network", &Level::DEBUG));
        assert!(targets.would_enable("anything", &Level::INFO));
        assert!(!targets.would_enable("anything", &Level::DEBUG));
        assert!(!targets.would_enable("openraft", &Level::ERROR));
    }

    #[test]
    fn a_word_that_is_no_level_is_refused() {
        assert!(matches!(parse_filter("loud"), Err(TelemetryError::Filter { .. })));
        assert!(matches!(parse_filter("info,x=loud"), Err(TelemetryError::Filter { .. })));
    }
}
