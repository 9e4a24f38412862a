//! Bar charts in SVG.

use super::results::{Comparison, Group, quantile};

/// In pixels: the left edge of the bars, the longest one, the top of the first, and the distance between two comparisons.
const LEFT: f64 = 150.0;
const LENGTH: f64 = 430.0;
const TOP: usize = 64;
const STEP: usize = 46;
const COLOURS: [&str; 2] = ["#1f6feb", "#b0b7bf"];

/// Two bars for each comparison show the medians, and a line on each shows the range of the runs.
pub(super) fn bars(group: Group, rows: &[&Comparison]) -> String {
    let largest = rows.iter().flat_map(|row| row.ours.iter().chain(&row.theirs)).copied().fold(f64::MIN_POSITIVE, f64::max);
    let (x, height) = (|value: f64| LEFT + LENGTH * value / largest, TOP + STEP * rows.len());
    let mut lines = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" width="640" height="{height}" font-family="sans-serif" font-size="13">"#),
        r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned(),
        format!(r#"<text x="10" y="22" font-size="15" font-weight="bold">{}</text>"#, group.title()),
    ];
    let names = ["this build", rows.first().map_or("", |row| &row.peer)];
    for ((name, colour), left) in names.into_iter().zip(COLOURS).zip([150, 260]) {
        lines.push(format!(
            r#"<rect x="{left}" y="36" width="12" height="12" fill="{colour}"/><text x="{}" y="47">{name}</text>"#,
            left + 18
        ));
    }
    for (row, top) in rows.iter().zip((TOP..).step_by(STEP)) {
        lines.push(format!(r#"<text x="{}" y="{}" text-anchor="end">{}</text>"#, LEFT - 8.0, top + 21, row.name));
        for ((values, colour), y) in [&row.ours, &row.theirs].into_iter().zip(COLOURS).zip([top, top + 17]) {
            let [least, median, most] = [0.0, 0.5, 1.0].map(|part| quantile(values, part));
            lines.push(format!(r#"<rect x="{LEFT}" y="{y}" width="{:.0}" height="16" fill="{colour}"/>"#, x(median) - LEFT));
            lines.push(format!(r#"<path d="M{:.0} {}H{:.0}" stroke="black"/>"#, x(least), y + 8, x(most)));
            lines.push(format!(r#"<text x="{:.0}" y="{}">{}</text>"#, x(most) + 6.0, y + 13, group.show(median)));
        }
    }
    lines.join("\n") + "\n</svg>\n"
}
