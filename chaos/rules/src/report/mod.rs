//! Report of one run: an HTML file without scripts or references to other files.

mod canvas;
mod chart;

use self::canvas::escape;
use crate::counts::Counts;
use crate::history::History;
use crate::timeline::excerpt;
use crate::violation::Violation;

/// Renders the verdict, the command that repeats the run, its chart, the events before each violation, and the counts.
#[must_use]
pub fn report(history: &History, violations: &[Violation]) -> String {
    let (mut verdict, mut excerpts) = (String::new(), String::new());
    for violation in violations {
        let (rule, name) = (violation.rule, escape(&violation.name));
        verdict += &format!("<p class='broken'><a href='#rule-{rule}'>Rule {rule}</a> ({name}) broke: {}</p>\n", escape(&violation.detail));
        excerpts += &format!("<h2 id='rule-{rule}'>Rule {rule}: {name}</h2>\n<pre>{}</pre>\n", escape(&excerpt(history, violation)));
    }
    if violations.is_empty() {
        verdict += "<p class='held'>No rule broke.</p>";
    }
    format!(
        include_str!("page.html"),
        title = escape(&history.title),
        verdict = verdict,
        nodes = history.nodes,
        threshold = history.threshold,
        command = escape(&history.command),
        chart = chart::draw(history, violations),
        excerpts = excerpts,
        counts = escape(&Counts::of(history).to_string()),
    )
}
