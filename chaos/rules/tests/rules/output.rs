//! Tests of the counts, the excerpt and the report.

use dstack_protocol::log::RecordKind;
use dstack_protocol::release::Mode;
use dstack_rules::{Answer, Call, Counts, Event, StopCause, check, excerpt, report};

use crate::run::{NODE, Run, failed, keys, leads, release};

fn fault(id: u64, name: &'static str) -> Event {
    Event::Fault { id, name, nodes: vec![NODE], detail: name.into() }
}

#[test]
fn counts_add_up() {
    let mut run = Run::new(0);
    run.push([
        fault(1, "cut"),
        fault(2, "cut"),
        Event::Hit { id: 1 },
        Event::Hit { id: 1 },
        leads(1, 1, 0),
        leads(2, 2, 0),
        leads(1, 1, 0),
    ]);
    let op = run.call(release(Mode::Client));
    run.push(vec![Event::Retried { op, code: "NO_LEADER".into() }; 2]);
    run.answer(op, keys(None));
    run.ask(release(Mode::Client), failed("APP_REVOKED"));
    run.ask(release(Mode::Client), failed("NO_LEADER"));
    run.ask(Call::Read, failed("NO_LEADER"));
    run.leaves.push([0; 32]);
    run.advance(0);
    let mut counts = Counts::of(&run.history);
    counts.add(&counts.clone());
    let expected = [
        "operations: 8 (client-mode release 6, read 2)",
        "releases: 6 tried, 2 retried, 2 failed, 2 refused as revoked",
        "leader changes: 2",
        "resharings: 0",
        "new generations: 0",
        "leaves: 4 observed, 2 missed",
        "faults that hit: 2 of 4 (cut 2/4)",
        "refusals: 10 (APP_REVOKED 2, NO_LEADER 8)",
    ];
    assert_eq!(counts.to_string(), expected.join("\n"));
}

#[test]
fn an_excerpt_reaches_back_to_the_fault_and_the_call() {
    let mut run = Run::new(0);
    run.push([fault(1, "cut")]);
    let op = run.call(release(Mode::Client));
    (0..500).for_each(|_| run.ask(Call::Read, Answer::Size(1)));
    run.answer(op, keys(None));
    run.push(vec![Event::Stopped { node: NODE, cause: StopCause::Itself("panic".into()) }; 2]);
    let violations = check(&run.history);
    assert_eq!(violations.iter().map(|violation| violation.rule).collect::<Vec<_>>(), [4, 3]);
    let text = excerpt(&run.history, &violations[0]);
    assert!(text.contains("fault 1 begins") && text.contains("operation 2 begins") && text.lines().count() < 20, "{text}");
    assert!(text.lines().last().unwrap().starts_with(">   1003"), "{text}");
}

#[test]
fn a_report_escapes_all_text() {
    let (mut run, text) = (Run::new(0), "<script>");
    (run.history.title, run.history.command) = (text.into(), text.into());
    run.ask(Call::Write { what: text, body_hash: [0; 32] }, failed(text));
    run.push([fault(1, text), Event::Stopped { node: NODE, cause: StopCause::Itself(text.into()) }]);
    let page = report(&run.history, &check(&run.history));
    assert!(!page.contains(text) && page.contains("&lt;script&gt;") && page.contains("rule 3 broke"));
}

#[test]
fn the_report_of_ten_busy_minutes_is_small() {
    let mut run = Run::new(0);
    for op in 0..12_000u64 {
        run.now_ms = op * 50;
        let returned = run.begin(RecordKind::Env, op.to_be_bytes().to_vec());
        run.push([Event::Retried { op, code: format!("CODE_{}", op % 7) }]);
        run.now_ms += 1.2f64.powf((op % 61) as f64) as u64;
        run.push([returned]);
    }
    run.history.events.sort_by_key(|timed| timed.at_ms);
    let page = report(&run.history, &check(&run.history));
    assert!(page.contains("No rule broke.") && page.contains("cargo xtask sim 7"));
    assert!(page.len() < 2_000_000, "{}", page.len());
}
