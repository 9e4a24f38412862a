//! Parsing of a program's arguments, and the manual pages generated from their definition.

use std::ffi::OsString;

/// The only argument, followed by a folder, with which a program writes its manual pages. `cargo xtask package` uses it.
const WRITE_MANUAL: &str = "--write-manual-pages";

/// Returns the arguments of this process. Exits after a usage error, after help, and after writing manual pages.
#[must_use]
pub fn parse<A: clap::Parser>() -> A {
    write_manual_if_asked(A::command());
    A::parse()
}

/// The first half of [`parse`], for a program that parses its arguments itself.
pub fn write_manual_if_asked(mut command: clap::Command) {
    let words: Vec<OsString> = std::env::args_os().collect();
    if let [_, flag, folder] = words.as_slice()
        && flag == WRITE_MANUAL
    {
        match clap_mangen::generate_to(command.clone(), folder) {
            Ok(()) => std::process::exit(0),
            Err(error) => command.error(clap::error::ErrorKind::Io, format!("{}: {error}", folder.display())).exit(),
        }
    }
}
