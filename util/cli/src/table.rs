//! Tables for the terminal.

use console::{Alignment, measure_text_width, pad_str};

/// Aligns `rows` below `header`, with two spaces between columns. Cells may have colours; untrusted text must be escaped already.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = std::iter::once(header.map(str::to_owned)).chain(rows).collect();
    let mut widths = [0; N];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = measure_text_width(cell).max(*width);
        }
    }
    let line = |row: &[String; N]| {
        let cells: Vec<_> = row.iter().zip(widths).map(|(cell, width)| pad_str(cell, width, Alignment::Left, None)).collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// A cell for a value that may be unknown.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_take_no_room() {
        let rows = [["\u{1b}[32myes\u{1b}[0m", ""], ["no", "why"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(["READY", "NOTE"], rows), "READY  NOTE\n\u{1b}[32myes\u{1b}[0m\nno     why\n");
    }
}
