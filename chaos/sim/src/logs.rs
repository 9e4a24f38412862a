//! Log lines and panics of the nodes, as events of the run.

use std::fmt::{Debug, Write as _};

use dstack_rules::{Event, StopCause};
use tracing::field::Field;
use tracing::{Level, Metadata, Subscriber, span};

use crate::executor::Process;
use crate::timeline;

/// Makes a panic in a node end that node. Any other panic is a failed story or a defect of the simulator, and ends the run
/// with its timeline.
pub(crate) fn capture_panics() {
    std::panic::set_hook(Box::new(|panic| match Process::current() {
        Some(process) if panic.location().is_none_or(|at| !at.file().starts_with("chaos/")) => {
            process.stop(StopCause::Itself(panic.to_string()))
        }
        _ => {
            eprintln!("the simulator {panic}");
            timeline::take().iter().for_each(|timed| println!("{timed}"));
            std::process::exit(2);
        }
    }));
}

/// With `verbose`, this includes the lines of openraft and our debug lines.
pub(crate) fn capture_lines(verbose: bool) {
    tracing::subscriber::set_global_default(Lines { verbose }).unwrap();
}

/// The usual subscriber would create hash maps, which changes the keys of later ones and so the run.
struct Lines {
    verbose: bool,
}

impl Subscriber for Lines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let (is_ours, is_important) = (metadata.target().starts_with("dstack"), *metadata.level() <= Level::INFO);
        metadata.is_event() && if self.verbose { is_ours || is_important } else { is_ours && is_important }
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let Some(process) = Process::current().filter(|process| process.is_alive()) else { return };
        let mut text = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => write!(text, " {value:?}").unwrap(),
            name => write!(text, " {name}={value:?}").unwrap(),
        });
        timeline::record(Event::Logged { node: process.seat, text });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
