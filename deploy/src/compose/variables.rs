//! Interpolation of `$NAME` and `${NAME}` in a compose file.
//!
//! The environment of the builder is never read, because the result would then differ between builders.
//! Source: compose specification, "Interpolation".

use dstack_env::dotenv::split_name;

/// Replaces each variable of `text` by its default, and `$$` by `$`. `late` gets the name and the modifier, such as `:-default`, of each
/// variable, and returns what stands for it if its value is set only in the guest. The error is a sentence.
pub(super) fn interpolate(text: &str, late: &mut dyn FnMut(&str, &str) -> Option<String>) -> Result<String, String> {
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
        if name.is_empty() || modifier.contains('$') {
            return Err(format!("has `${{{inner}}}`, which is empty or nested"));
        }
        match (late(name, modifier), modifier.strip_prefix(':').unwrap_or(modifier).split_at_checked(1)) {
            (Some(stand_in), _) => done.push_str(&stand_in),
            (None, Some(("-", default))) => done.push_str(default),
            (None, Some(("+", _))) => {}
            _ => return Err(format!("uses the variable {name}, which is not set")),
        }
    }
    Ok(done + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_defaults_and_allowed_variables_are_known() {
        let mut late = Vec::new();
        let mut run =
            |text: &str| interpolate(text, &mut |name, _| (name == "SEALED").then(|| late.push(name.to_owned())).map(|()| String::new()));
        assert_eq!(run("$$HOME ${A:-x} ${B-y}${C:+z} $1 $(date) $"), Ok("$HOME x y $1 $(date) $".to_owned()));
        assert_eq!(run("a${SEALED:-x}$SEALED.b"), Ok("a.b".to_owned()));
        for text in ["$HOME", "${HOME}", "${HOME:?needed}"] {
            assert_eq!(run(text), Err("uses the variable HOME, which is not set".to_owned()));
        }
        assert!(["${A", "${}", "${A:-${B}}", "${Aä}"].into_iter().all(|text| run(text).is_err()));
        assert_eq!(late, ["SEALED", "SEALED"]);
    }
}
