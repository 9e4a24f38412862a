//! SVG drawing of labelled rows over one time axis. All text is escaped here.

use std::ops::Range;

pub(super) struct Canvas {
    pub(super) end_ms: u64,
    /// The vertical middle of the latest row.
    pub(super) y: u64,
    marks: String,
}

impl Canvas {
    pub(super) fn new(end_ms: u64) -> Self {
        Self { end_ms: end_ms.max(1), y: 2 * ROW, marks: String::new() }
    }

    pub(super) fn x(&self, at_ms: u64) -> u64 {
        LEFT + at_ms.min(self.end_ms) * WIDTH / self.end_ms
    }

    /// Begins a section, with a legend of colors and their meanings.
    pub(super) fn section(&mut self, title: &str, legend: &[(&str, &str)]) {
        self.y += 2 * ROW;
        self.text(0, self.y, "font-weight='bold' font-size='14'", title);
        for ((color, meaning), x) in legend.iter().zip((LEFT + 8..).step_by(150)) {
            self.dot(x, self.y, color, meaning);
            self.text(x + 8, self.y, "fill='#59636e'", meaning);
        }
    }

    pub(super) fn row(&mut self, label: &str) {
        self.y += ROW;
        self.text(LEFT - 8, self.y, "text-anchor='end'", label);
        self.marks += &format!("<path d='M{LEFT} {}h{WIDTH}' stroke='{GRID}'/>\n", self.y);
    }

    /// Draws an interval in the latest row.
    pub(super) fn bar(&mut self, span_ms: Range<u64>, color: &str, tooltip: &str) {
        let (x, y, tooltip) = (self.x(span_ms.start), self.y - 6, escape(tooltip));
        let width = self.x(span_ms.end).saturating_sub(x).max(2);
        self.marks += &format!("<rect x='{x}' y='{y}' width='{width}' height='12' fill='{color}'><title>{tooltip}</title></rect>\n");
    }

    pub(super) fn dot(&mut self, x: u64, y: u64, color: &str, tooltip: &str) {
        self.marks += &format!("<circle cx='{x}' cy='{y}' r='3' fill='{color}'><title>{}</title></circle>\n", escape(tooltip));
    }

    /// Draws a line through all rows. The labels of successive `rank`s have different heights, so that they do not overlap.
    pub(super) fn marker(&mut self, rank: u64, at_ms: u64, color: &str, label: &str) {
        let (x, y) = (self.x(at_ms), 8 + rank % 4 * 13);
        self.marks += &format!("<path d='M{x} {y}V{}' stroke='{color}' stroke-width='1.5' stroke-dasharray='5 3'/>\n", self.y + ROW);
        self.text(x - 4, y, &format!("text-anchor='end' fill='{color}'"), label);
    }

    /// Adds the time axis behind the marks and returns the `svg` element.
    pub(super) fn finish(mut self) -> String {
        let marks = std::mem::take(&mut self.marks);
        let mut steps_ms = (0..18).flat_map(|power| [1, 2, 5].map(|digit| digit * 10u64.pow(power)));
        let step_ms = steps_ms.find(|step_ms| self.end_ms / step_ms <= 12).unwrap_or(self.end_ms);
        for at_ms in (0..=self.end_ms / step_ms).map(|tick| tick * step_ms) {
            let x = self.x(at_ms);
            self.marks += &format!("<path d='M{x} {}V{}' stroke='{GRID}'/>\n", 3 * ROW, self.y + ROW);
            self.text(x, self.y + ROW + 10, "text-anchor='middle'", &seconds(at_ms));
        }
        let (width, height) = (LEFT + WIDTH + 30, self.y + 3 * ROW);
        format!("<svg viewBox='0 0 {width} {height}' font-family='sans-serif' font-size='12'>\n{}{marks}</svg>", self.marks)
    }

    fn text(&mut self, x: u64, y: u64, attributes: &str, text: &str) {
        self.marks += &format!("<text x='{x}' y='{}' {attributes}>{}</text>\n", y + 4, escape(text));
    }
}

pub(super) fn seconds(ms: u64) -> String {
    format!("{} s", ms as f64 / 1000.0)
}

/// Escapes the content of an element. No text of a history goes into an attribute.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

pub(super) const ROW: u64 = 18;
const LEFT: u64 = 200;
const WIDTH: u64 = 1000;
const GRID: &str = "#e6e9ed";
