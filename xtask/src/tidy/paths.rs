//! Existence of the source paths that the documentation cites in backquotes.

use std::fs;
use std::path::Path;

use crate::tidy::files;

/// Pages that cite paths of the past or of another repository.
const EXEMPT: &[&str] = &["CHANGELOG.md", "docs/adr", "docs/dstack"];
const ENDINGS: &[&str] = &[".rs", ".md", "/"];

pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut findings = Vec::new();
    for page in files::all(root)? {
        if page.extension().is_some_and(|end| end == "md") && !EXEMPT.iter().any(|exempt| page.starts_with(exempt)) {
            let text = fs::read_to_string(root.join(&page))?;
            findings.extend(missing(root, &text).map(|path| format!("{}: `{path}` does not exist", page.display())));
        }
    }
    Ok(findings)
}

/// Cited paths that begin in a top-level folder and lead nowhere. Those with a placeholder are skipped.
fn missing<'a>(root: &'a Path, text: &'a str) -> impl Iterator<Item = &'a str> {
    text.split('`').filter(|path| {
        let is_plain = path.chars().all(|char| char.is_ascii_lowercase() || char.is_ascii_digit() || "-_./".contains(char));
        let is_ours = path.split_once('/').is_some_and(|(top, _)| !["", "..", "target"].contains(&top) && root.join(top).is_dir());
        is_plain && is_ours && ENDINGS.iter().any(|end| path.ends_with(end)) && !root.join(path).exists()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_path_that_is_gone() {
        let text = "`src/main.rs`, `src/gone.rs`, `src/tidy/`, `src/gone/`, `src/NAME.rs`, `other/file.rs`, `/v1/`";
        assert_eq!(missing(Path::new(env!("CARGO_MANIFEST_DIR")), text).collect::<Vec<_>>(), ["src/gone.rs", "src/gone/"]);
    }
}
