//! References to documents: each `name.md §n` in code and pages leads to a heading that exists.
//!
//! Owns: which document a section sign belongs to: the one named last before it in the same comment or line. Never: checks documents of
//! others (RFCs, vendors' manuals).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::tidy::files;

/// Words that a document of somebody else has in its name.
const ELSEWHERE: &[&str] = &["RFC", "X.690", "FIPS", "ibrary", "pecification", "Format", "Manual", "NIST"];

/// Section numbers of each document below `docs`, by its path there.
type Documents = BTreeMap<String, BTreeSet<String>>;

/// All findings below `root`.
pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<String>> {
    let all = files::all(root)?;
    let mut documents = Documents::new();
    for file in all.iter().filter(|file| file.starts_with("docs") && file.extension().is_some_and(|end| end == "md")) {
        let text = fs::read_to_string(root.join(file))?;
        let name = file.strip_prefix("docs")?.to_string_lossy().into_owned();
        documents.insert(name, text.lines().filter_map(heading_number).collect());
    }
    let mut findings = Vec::new();
    for file in all.iter().filter(|file| file.extension().is_some_and(|end| end == "rs" || end == "md" || end == "toml")) {
        // This file's tests hold broken references on purpose.
        if file == Path::new(file!()) {
            continue;
        }
        let Ok(text) = fs::read_to_string(root.join(file)) else { continue };
        // A page with numbered sections means its own where it names no other.
        let own = file.strip_prefix("docs").ok().map(|name| name.to_string_lossy().into_owned());
        let own = own.filter(|name| documents.get(name).is_some_and(|sections| !sections.is_empty()));
        findings.extend(text_findings(&text, &documents, own.as_deref()).into_iter().map(|finding| format!("{}{finding}", file.display())));
    }
    Ok(findings)
}

/// `2.4` of `### 2.4 Title` and `7` of `## 7. Title`. The title of a page is no section, even if it has a number, as an ADR's does.
fn heading_number(line: &str) -> Option<String> {
    let title = line.strip_prefix("##")?.trim_start_matches('#').trim_start();
    let number = title.split_whitespace().next()?.trim_end_matches('.');
    number.chars().all(|char| char.is_ascii_digit() || char == '.').then(|| number.to_owned()).filter(|number| !number.is_empty())
}

fn text_findings(text: &str, documents: &Documents, own: Option<&str>) -> Vec<String> {
    let mut findings = Vec::new();
    // What was read of the current comment, and the document named last in it.
    let mut read = String::new();
    let mut in_comment = false;
    for (number, line) in (1..).zip(text.lines()) {
        let trimmed = line.trim_start();
        let is_comment = trimmed.starts_with("//");
        if !(is_comment && in_comment) {
            read.clear();
        }
        in_comment = is_comment;
        let mut rest = trimmed;
        while let Some((before, after)) = rest.split_once('§') {
            read.push_str(before);
            let section: String = after.trim_start().chars().take_while(|char| char.is_ascii_alphanumeric() || *char == '.').collect();
            let section = section.trim_end_matches('.');
            match named_last(&read).or_else(|| own.map(|own| Named::Ours(own.to_owned()))) {
                Some(Named::Elsewhere) => {}
                Some(Named::Ours(name)) => {
                    let same = |known: &&String| **known == name || known.ends_with(&format!("/{name}"));
                    let found = documents.iter().find(|(known, _)| same(known)).map(|(_, sections)| sections);
                    if !found.is_some_and(|sections| sections.contains(section)) {
                        findings.push(format!(":{number}: no section {section} in a document {name} below docs"));
                    }
                }
                None => findings.push(format!(":{number}: §{section} of which document? name it in the same comment")),
            }
            rest = after;
        }
        read.push_str(rest);
        read.push(' ');
    }
    findings
}

enum Named {
    Ours(String),
    Elsewhere,
}

fn named_last(text: &str) -> Option<Named> {
    let ours = text.rfind(".md");
    let elsewhere = ELSEWHERE.iter().filter_map(|word| text.rfind(word)).max();
    match (ours, elsewhere) {
        (Some(at), elsewhere) if elsewhere.is_none_or(|other| other < at) => {
            let is_part = |char: char| char.is_ascii_alphanumeric() || "-_./".contains(char);
            let name: String = text.get(..at)?.chars().rev().take_while(|char| is_part(*char)).collect();
            let name: String = name.chars().rev().collect::<String>() + ".md";
            Some(Named::Ours(name.trim_start_matches("../").trim_start_matches("docs/").to_owned()))
        }
        (_, Some(_)) => Some(Named::Elsewhere),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_references_that_lead_nowhere() {
        let sections = ["2", "2.4"].map(str::to_owned).into();
        let documents = Documents::from([("spec/threshold.md".to_owned(), sections)]);
        let count = |text: &str| text_findings(text, &documents, None).len();
        assert_eq!(count("//! Source: threshold.md §2.4, §2; RFC 9497 §3.3.2."), 0);
        assert_eq!(count("//! Source: threshold.md §2.4 and\n//! §2."), 0);
        assert_eq!(count("//! Source: threshold.md §2.5."), 1);
        assert_eq!(count("//! Source: other.md §2."), 1);
        assert_eq!(count("// By §2.\nlet x = 1;"), 1);
        assert_eq!(text_findings("As §2.4 says.", &documents, Some("spec/threshold.md")).len(), 0);
        assert_eq!(heading_number("### 2.4 Legacy mode"), Some("2.4".to_owned()));
        assert_eq!(heading_number("## 7. The replicated state"), Some("7".to_owned()));
        assert_eq!(heading_number("## Title"), None);
        assert_eq!(heading_number("# 0007 Title"), None);
    }
}
