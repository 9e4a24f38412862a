//! Escaping of untrusted text for terminals and logs.
//!
//! Text from a node, a file or a certificate could otherwise move the cursor, overwrite earlier lines or reorder what is displayed.

/// Whether `c` is a control character, or a format character that reorders, joins or hides text.
fn needs_escape(c: char) -> bool {
    let is_format = matches!(c,
        '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e0fff}');
    c.is_control() || is_format
}

fn escaped(text: &str, kept: impl Fn(char) -> bool) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if kept(c) || !needs_escape(c) {
            out.push(c);
        } else {
            // The escapes are those of JSON, so that an escaped JSON document keeps its meaning.
            c.encode_utf16(&mut [0; 2]).iter().for_each(|unit| out += &format!("\\u{unit:04x}"));
        }
    }
    out
}

/// Escapes an untrusted value, including its line feeds, for use inside a message.
#[must_use]
pub fn line(text: &str) -> String {
    escaped(text, |_| false)
}

/// Escapes a program's output but keeps line feeds. Pass each untrusted value through [`line()`] first.
#[must_use]
pub fn lines(text: &str) -> String {
    escaped(text, |c| c == '\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_moves_the_cursor_or_reorders_letters_is_escaped() {
        for (raw, shown) in [
            ("plain text, é 漢 🙂", "plain text, é 漢 🙂"),
            ("\u{1b}[2J", "\\u001b[2J"),
            ("\u{9b}2J", "\\u009b2J"),
            ("a\rb\tc\u{7f}", "a\\u000db\\u0009c\\u007f"),
            ("abc\u{202e}fdp.exe", "abc\\u202efdp.exe"),
            ("\u{2066}x\u{2069}\u{200b}\u{feff}", "\\u2066x\\u2069\\u200b\\ufeff"),
            ("\u{e0041}", "\\udb40\\udc41"),
        ] {
            assert_eq!(lines(raw), shown);
            assert_eq!(line(raw), shown);
        }
        assert_eq!((lines("a\nb"), line("a\nb")), ("a\nb".to_owned(), "a\\u000ab".to_owned()));
    }
}
