//! The `.env` files of Docker Compose.
//!
//! An enclave has no Docker, and a file must mean the same there. So the build and the guest parse it here, and Docker gets only the output
//! of [`write()`], which leaves nothing to interpret. The libraries for such files read the process's environment and quote their input in
//! errors, and neither may happen to a secret.
//!
//! Source: compose specification, "Env_file format".

use std::collections::BTreeMap;

use dstack_secret::SecretBytes;
use zeroize::Zeroizing;

/// The values of a file by their names. Each is UTF-8 without a NUL.
pub type Variables = BTreeMap<String, SecretBytes>;

/// A line that its author must correct. The text never quotes the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} {why}")]
pub struct DotenvError {
    /// Counts from 1.
    pub line: usize,
    pub why: &'static str,
}

/// Parses a file. `$NAME` and `${NAME}` in a value stand for a variable further up, except between single quotes.
///
/// # Errors
/// [`DotenvError`], also where Docker would fall back on the environment of its own process, or on an empty value.
pub fn parse(file: &[u8]) -> Result<Variables, DotenvError> {
    let text = std::str::from_utf8(file).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or(DotenvError { line: 1, why: "begins a file that is not UTF-8 text" })?;
    let (mut variables, mut rest, mut budget) = (Variables::new(), text.trim_start_matches('\u{feff}'), EXPANDED_BYTES_MAX);
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return Ok(variables);
        }
        if rest.starts_with('#') {
            rest = split_line(rest).1;
            continue;
        }
        let before = text.split_at(text.len() - rest.len()).0;
        let wrong = |why| DotenvError { line: before.matches('\n').count() + 1, why };

        let (name, after) = split_name(rest.strip_prefix("export ").map_or(rest, str::trim_start));
        let after = after.trim_start_matches([' ', '\t']).strip_prefix(['=', ':']).filter(|_| !name.is_empty());
        let after = after.ok_or_else(|| wrong("is not NAME=value, with a name of letters, digits and `_`"))?;
        let (value, tail) = read_value(after.trim_start_matches([' ', '\t']), &variables, &mut budget).map_err(wrong)?;
        variables.insert(name.to_owned(), SecretBytes::take(value.as_bytes().to_vec()));
        rest = tail;
    }
}

/// Writes a file from which [`parse`] and Docker Compose both read exactly `variables`.
pub fn write(variables: &Variables) -> SecretBytes {
    let mut file = Vec::with_capacity(variables.iter().map(|(name, value)| name.len() + 2 * value.len() + 4).sum());
    for (name, value) in variables {
        file.extend(name.bytes().chain(*b"=\""));
        value.expose(|value| {
            for byte in value {
                match byte {
                    b'"' | b'\\' | b'$' => file.extend([b'\\', *byte]),
                    b'\n' => file.extend(b"\\n"),
                    b'\r' => file.extend(b"\\r"),
                    other => file.push(*other),
                }
            }
        });
        file.extend(b"\"\n");
    }
    SecretBytes::take(file)
}

/// Limit on the bytes that variables are replaced by. Each line could otherwise double the one before.
const EXPANDED_BYTES_MAX: usize = 1 << 20;

/// Returns the value at the start of `text`, and what follows it.
fn read_value<'t>(text: &'t str, above: &Variables, budget: &mut usize) -> Result<(Zeroizing<String>, &'t str), &'static str> {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''));
    let (mut rest, tail) = match quote {
        Some(_) => (text.split_at(1).1, ""),
        None => {
            let (line, tail) = split_line(text);
            (line.split_once(" #").map_or(line, |(value, _comment)| value).trim_end(), tail)
        }
    };
    let mut value = Zeroizing::new(String::new());
    while let Some(next) = take_char(&mut rest) {
        match (next, quote) {
            _ if Some(next) == quote => {
                let (after, tail) = split_line(rest);
                let is_end = after.trim().is_empty() || after.trim_start().starts_with('#');
                return if is_end { Ok((value, tail)) } else { Err("has text after its closing quote") };
            }
            ('\\', Some('\'')) if rest.starts_with('\'') => value.extend(take_char(&mut rest)),
            // A backslash hides the next one from the search for the closing quote, but both stay.
            ('\\', Some('\'')) => value.extend([next].into_iter().chain(take_char(&mut rest))),
            ('\\', Some(_)) => match take_char(&mut rest) {
                Some('n') => value.push('\n'),
                Some('r') => value.push('\r'),
                Some('t') => value.push('\t'),
                Some(literal @ ('"' | '\\' | '$')) => value.push(literal),
                _ => return Err("has an unknown escape; between single quotes a backslash is literal"),
            },
            ('$', None | Some('"')) => expand(&mut rest, above, budget, &mut value)?,
            _ => value.push(next),
        }
    }
    if quote.is_some() { Err("has no closing quote") } else { Ok((value, tail)) }
}

/// Appends what the dollar sign before `rest` stands for.
fn expand(rest: &mut &str, above: &Variables, budget: &mut usize, value: &mut String) -> Result<(), &'static str> {
    const UNKNOWN: &str = "has a `$` that names no variable further up; put a literal value between single quotes";
    let (name, tail) = match rest.strip_prefix('{') {
        Some(braced) => braced.split_once('}').ok_or(UNKNOWN)?,
        None => split_name(rest),
    };
    if name.is_empty() && !rest.starts_with('{') {
        value.push('$');
        *rest = rest.strip_prefix('$').unwrap_or(rest);
        return Ok(());
    }
    let known = above.get(name).ok_or(UNKNOWN)?;
    *budget = budget.checked_sub(known.len()).ok_or("makes the variables longer than 1 MiB")?;
    known.expose(|bytes| value.push_str(&String::from_utf8_lossy(bytes)));
    *rest = tail;
    Ok(())
}

fn take_char(text: &mut &str) -> Option<char> {
    let mut chars = text.chars();
    let first = chars.next();
    *text = chars.as_str();
    first
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Splits off the name of a variable, which is empty if `text` does not begin with one.
pub fn split_name(text: &str) -> (&str, &str) {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let end = if text.starts_with(|c: char| c.is_ascii_digit()) { 0 } else { text.find(|c| !is_part(c)).unwrap_or(text.len()) };
    text.split_at(end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn values(file: &str) -> Result<Vec<String>, DotenvError> {
        let text = |value: &SecretBytes| value.expose(|bytes| String::from_utf8(bytes.to_vec()).unwrap());
        parse(file.as_bytes()).map(|variables| variables.values().map(text).collect())
    }

    #[test]
    fn files_mean_what_they_mean_to_docker() {
        let file =
            "# note\r\nexport A=plain text # comment\r\nB = \"sk-\\\"two\\\"\\n$A\" # comment\nC='a$b\\n\\'\nc'\nD: x#y\nE=${D}$$1$\nF=\n";
        assert_eq!(values(file).unwrap(), ["plain text", "sk-\"two\"\nplain text", "a$b\\n'\nc", "x#y", "x#y$1$", ""]);
    }

    #[test]
    fn an_error_names_the_line_and_never_quotes_it() {
        for bad in ["s3cret", "1A=s3cret", "B=\"s3cret", "B='s3cret'x", "B=pa$s3cret", "B=${s3cret", "B=\"s3cret\\q\""] {
            let error = values(&format!("A=1\n\n{bad}")).unwrap_err();
            assert!(error.line == 3 && !error.to_string().contains("s3cret"), "{bad}: {error}");
        }
    }

    #[test]
    fn variables_that_double_each_other_end_at_a_limit() {
        assert_eq!(values(&format!("A=x\n{}", "A=$A$A\n".repeat(64))).unwrap_err().why, "makes the variables longer than 1 MiB");
    }

    proptest! {
        #[test]
        fn every_value_survives_writing(value in "[^\0]*|[\"'\\\\$ #\n{}a]{0,12}") {
            let variables = Variables::from([("A".to_owned(), SecretBytes::take(value.clone().into_bytes()))]);
            prop_assert_eq!(write(&variables).expose(parse), Ok(variables));
        }

        #[test]
        fn no_file_makes_it_panic(file in "[A=\"'\\\\$ #\n{}é:]{0,24}") {
            let _ = parse(file.as_bytes());
        }
    }
}
