//! Interpolation of `$NAME` and `${NAME}` in a compose file.
//!
//! The environment of the builder is never read, because the result would then differ between builders.
//! Source: compose specification, "Interpolation".

/// Replaces each variable of `text` by its default, and `$$` by `$`. A variable for which `is_set` holds gets its value in the guest; it is
/// added to `late`, and stays empty here. The error is a sentence.
pub(super) fn interpolate(text: &str, is_set: &dyn Fn(&str) -> bool, late: &mut Vec<String>) -> Result<String, String> {
    let (mut done, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        done.push_str(before);
        let (inner, tail) = match after.strip_prefix('{') {
            Some(braced) => braced.split_once('}').ok_or("has a `${` without `}`")?,
            None => split_name(after),
        };
        let (name, modifier) = split_name(inner);
        if name.is_empty() && !after.starts_with('{') {
            done.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        }
        rest = tail;
        match modifier.strip_prefix(':').unwrap_or(modifier).split_at_checked(1) {
            _ if name.is_empty() || modifier.contains('$') => return Err(format!("has `${{{inner}}}`, which is empty or nested")),
            _ if is_set(name) => late.push(name.to_owned()),
            Some(("-", default)) => done.push_str(default),
            Some(("+", _)) => {}
            _ => return Err(format!("uses the variable {name}, which is not set")),
        }
    }
    Ok(done + rest)
}

fn split_name(text: &str) -> (&str, &str) {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let end = if text.starts_with(|c: char| c.is_ascii_digit()) { 0 } else { text.find(|c| !is_part(c)).unwrap_or(text.len()) };
    text.split_at(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_defaults_and_allowed_variables_are_known() {
        let mut late = Vec::new();
        let mut run = |text: &str| interpolate(text, &|name| name == "SEALED", &mut late);
        assert_eq!(run("$$HOME ${A:-x} ${B-y}${C:+z} $1 $(date) $"), Ok("$HOME x y $1 $(date) $".to_owned()));
        assert_eq!(run("a${SEALED:-x}$SEALED.b"), Ok("a.b".to_owned()));
        for text in ["$HOME", "${HOME}", "${HOME:?needed}"] {
            assert_eq!(run(text), Err("uses the variable HOME, which is not set".to_owned()));
        }
        assert!(["${A", "${}", "${A:-${B}}", "${Aä}"].into_iter().all(|text| run(text).is_err()));
        assert_eq!(late, ["SEALED", "SEALED"]);
    }
}
