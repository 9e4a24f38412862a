//! Manual pages, made from the `--help` of a program and of its subcommands.
//!
//! No program then links a generator of pages, and xtask links no program. Source: ADR 0071; man(7).

use std::fs;
use std::path::Path;

use anyhow::Context as _;

use crate::shell::Shell;

/// The headings of clap's lists.
const LISTS: [&str; 3] = ["Commands:", "Arguments:", "Options:"];
/// clap indents a term by at most this, and the lines of its description further.
const TERM_INDENT_MAX: usize = 6;

/// Writes the page of the command `words`, whose first word names `program`, and those of all its subcommands.
pub(super) fn write(shell: &Shell, program: &Path, words: &[&str], folder: &Path) -> anyhow::Result<()> {
    let mut command = shell.command(program, words.get(1..).unwrap_or_default());
    // Without the environment, because the help would show the values of its variables.
    command.arg("--help").env_clear();
    let (help, name) = (shell.read(command)?, words.join("-"));
    let page = page(&name, &help).with_context(|| format!("the help of `{}` has no usage", words.join(" ")))?;
    fs::write(folder.join(format!("{name}.1")), page)?;
    subcommands(&help).try_for_each(|subcommand| write(shell, program, &[words, &[subcommand]].concat(), folder))
}

fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let list = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| line.starts_with(' '));
    list.filter(|line| indent(line) <= TERM_INDENT_MAX).filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help")
}

fn page(name: &str, help: &str) -> Option<String> {
    let (about, rest) = help.split_once("Usage: ")?;
    let (usage, rest) = rest.split_once("\n\n").unwrap_or((rest, ""));
    let summary = about.lines().next().unwrap_or_default();

    // Hyphenation would break the names of options.
    let mut page = format!(".TH {} 1\n.nh\n.ad l\n.SH NAME\n", name.to_uppercase());
    page += &text(&format!("{name} - {summary}"));
    page += ".SH SYNOPSIS\n";
    page.extend(usage.lines().map(|line| text(line.trim()) + ".br\n"));
    page += ".SH DESCRIPTION\n";
    page.extend(about.split("\n\n").filter(|paragraph| !paragraph.trim().is_empty()).map(|paragraph| text(paragraph) + ".PP\n"));

    let mut lines = rest.lines().peekable();
    while let Some(heading) = lines.next_if(|line| LISTS.contains(line)) {
        page += &format!(".SH {}\n", heading.trim_end_matches(':').to_uppercase());
        while let Some(line) = lines.next_if(|line| line.is_empty() || line.starts_with(' ')) {
            page += &list_line(line);
        }
    }
    // The notes keep their layout, because they have examples.
    if lines.peek().is_some() {
        page += ".SH NOTES\n.nf\n";
        page.extend(lines.map(text));
    }
    Some(page)
}

/// A term begins an entry. Its description follows after two spaces, or on further lines.
fn list_line(line: &str) -> String {
    match line.trim() {
        "" => String::new(),
        description if indent(line) > TERM_INDENT_MAX => text(description) + ".br\n",
        entry => match entry.split_once("  ") {
            Some((term, description)) => format!(".TP\n.B\n{}{}", text(term), text(description.trim())),
            None => format!(".TP\n.B\n{}", text(entry)),
        },
    }
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// Escapes text, so that roff takes no line for a request, and prints options and quotes as they are typed.
fn text(plain: &str) -> String {
    let escaped = plain.replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq").replace('`', "\\(ga");
    format!("\\&{}\n", escaped.replace('\n', "\n\\&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELP: &str = "Does it\n\nUsage: tool [OPTIONS] <COMMAND>\n\nCommands:\n  run   Run it\n  help  Print help\n\nOptions:\n      --json\n          \
                        Print JSON\n\n  -h, --help\n          Print help\n\nExample: tool run\n.hidden\n";

    #[test]
    fn a_page_has_the_lists_and_the_notes_of_the_help() {
        assert_eq!(Vec::from_iter(subcommands(HELP)), ["run"]);
        let page = page("tool", HELP).unwrap().replace("\\&", "");
        for part in [
            ".SH NAME\ntool \\- Does it\n",
            ".SH COMMANDS\n.TP\n.B\nrun\nRun it\n",
            ".SH OPTIONS\n.TP\n.B\n\\-\\-json\nPrint JSON\n",
            ".SH NOTES\n.nf\nExample: tool run\n",
        ] {
            assert!(page.contains(part), "{part:?} in {page}");
        }
    }

    #[test]
    fn no_text_becomes_a_request() {
        assert_eq!(text(".so a\\b\n'x"), "\\&.so a\\eb\n\\&\\(aqx\n");
    }
}
