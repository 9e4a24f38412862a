//! `cargo xtask site`: the pages of `docs/` as a site, built by mdBook and checked.
//!
//! Owns: the checks that mdBook lacks: every page is in the table of contents, and every link within the site leads to a file and an
//! anchor. They read the built HTML, so they judge what a reader gets. Never: follows a link to another site.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail};

use crate::shell::Shell;
use crate::tidy::files;
use crate::tools;

/// Builds and checks the site, and returns a summary.
pub(crate) fn build(shell: &Shell) -> anyhow::Result<String> {
    let site = shell.target().join("site");
    let mut mdbook = shell.command(tools::mdbook(shell)?, &["build", "docs", "--dest-dir"]);
    let built = mdbook.arg(&site).env("MDBOOK_LOG", "warn").output().context("cannot start mdbook")?;
    // A warning means lost text, such as `<NAME>` outside backquotes.
    if !built.status.success() || !built.stderr.is_empty() {
        bail!("mdbook: {}", String::from_utf8_lossy(&built.stderr).trim());
    }
    let mut files = BTreeMap::new();
    for file in files::all(&site)? {
        let html = if file.extension().is_some_and(|end| end == "html") { fs::read_to_string(site.join(&file))? } else { String::new() };
        files.insert(file, html);
    }
    let mut pages = files::all(&shell.root().join("docs"))?;
    pages.retain(|page| page.extension().is_some_and(|end| end == "md") && page != Path::new("SUMMARY.md"));
    let findings = findings(&pages, &files);
    for finding in &findings {
        eprintln!("site: {finding}");
    }
    if !findings.is_empty() {
        bail!("{} findings", findings.len());
    }
    Ok(format!("{} pages, from {}", pages.len(), site.join("index.html").display()))
}

/// Serves the site on loopback, and builds it again whenever a page changes.
pub(crate) fn serve(shell: &Shell) -> anyhow::Result<()> {
    let mut mdbook = shell.command(tools::mdbook(shell)?, &["serve", "docs", "--hostname", "127.0.0.1", "--dest-dir"]);
    mdbook.arg(shell.target().join("site-preview"));
    shell.run(mdbook).map(drop)
}

/// `files` are those of the built site, with the text of each HTML file.
fn findings(pages: &[PathBuf], files: &BTreeMap<PathBuf, String>) -> Vec<String> {
    let ids: BTreeMap<&PathBuf, Vec<&str>> = files.iter().map(|(file, html)| (file, attributes(html, "id").collect())).collect();
    let mut findings = Vec::new();
    for page in pages {
        let Some(html) = files.get(&page.with_extension("html")) else {
            findings.push(format!("docs/{}: not in docs/SUMMARY.md", page.display()));
            continue;
        };
        for link in attributes(html, "href").chain(attributes(html, "src")).filter(|link| !link.contains("://")) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { Some(page.with_extension("html")) } else { resolved(page, path) };
            let fault = match target.map(|target| ids.get(&target)) {
                None => "leaves the site; name a file of the repository in backquotes instead",
                Some(None) => "leads to no file",
                Some(Some(ids)) if !anchor.is_empty() && !ids.contains(&anchor) => "leads to no heading",
                Some(Some(_)) => continue,
            };
            findings.push(format!("docs/{}: the link {link} {fault}", page.display()));
        }
    }
    findings
}

/// The values of an attribute in all tags.
fn attributes<'a>(html: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let head = format!(" {name}=\"");
    html.split('<').filter_map(move |tag| Some(tag.split_once('>')?.0.split_once(&head)?.1.split_once('"')?.0))
}

/// The file that a link on `page` names, unless it lies outside the site.
fn resolved(page: &Path, link: &str) -> Option<PathBuf> {
    let mut path = page.parent()?.to_owned();
    for component in Path::new(link).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            Component::ParentDir => path.pop().then_some(())?,
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_dead_links_and_forgotten_pages() {
        let of = |html: &str| {
            let files = [("spec/a.html", html), ("b.html", r#"<h2 id="two">"#), ("c.svg", "")];
            findings(&["spec/a.md".into()], &files.map(|(file, html)| (file.into(), html.to_owned())).into()).concat()
        };
        assert_eq!(of(r##"<p id="one"><a href="#one"><a href="../b.html#two"><img src="../c.svg"><a href="https://x/y"> href="z""##), "");
        assert!(of(r#"<a href="../b.html#one">"#).ends_with("no heading"));
        assert!(of(r##"<a href="#two">"##).ends_with("no heading"));
        assert!(of(r#"<img alt="" src="c.svg">"#).ends_with("no file"));
        assert!(of(r#"<a href="../../b.html">"#).contains("leaves the site"));
        assert_eq!(findings(&["new.md".into()], &BTreeMap::new()), ["docs/new.md: not in docs/SUMMARY.md"]);
    }
}
