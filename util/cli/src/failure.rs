//! Command failures, each with an exit code and a hint.
//!
//! Never: prints a secret, or a character that moves the terminal's cursor.

use std::io::{self, Write};
use std::process::ExitCode;

use dstack_deploy::DeployError;
use dstack_protocol::printable::{line, lines};
use dstack_protocol::{Refusal, RefusalCode};

/// The text for stdout, or a failure.
pub(crate) type CommandResult = Result<String, Failure>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    exit: u8,
    what: String,
    hint: String,
    stdout: String,
}

impl Failure {
    /// Verification failed, or the cluster refused: exit code 1.
    pub(crate) fn wrong(what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { exit: 1, what: what.into(), hint: hint.into(), stdout: String::new() }
    }

    /// The arguments are invalid: exit code 2.
    pub(crate) fn usage(what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { exit: 2, what: what.into(), hint: hint.into(), stdout: String::new() }
    }

    /// A file or network error prevented a result: exit code 3.
    pub(crate) fn unable(what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { exit: 3, what: what.into(), hint: hint.into(), stdout: String::new() }
    }

    /// A refusal, with its rule and remedy.
    pub(crate) fn refused(by: &str, refusal: &Refusal) -> Self {
        let code = refusal.code;
        let (expected, got) = (line(or_dash(&refusal.expected)), line(or_dash(&refusal.got)));
        let what = format!("{by} refused: {code}: {}; expected {expected}, got {got}", code.rule());
        Self::wrong(what, code.fix())
    }

    /// A refusal recorded in the log, of which only the code is known.
    pub(crate) fn rejected(code: u16) -> Self {
        match RefusalCode::from_number(code) {
            Some(code) => Self::wrong(format!("the cluster rejected it: {code}: {}", code.rule()), code.fix()),
            None => Self::wrong(format!("the cluster rejected it with code {code}"), "use a `dstack` of the cluster's version"),
        }
    }

    /// Also prints this on stdout.
    pub(crate) fn with_stdout(mut self, text: String) -> Self {
        self.stdout = text;
        self
    }

    pub(crate) fn what(&self) -> &str {
        &self.what
    }

    pub(crate) fn hint(&self) -> &str {
        &self.hint
    }

    /// Text for stdout despite the failure.
    pub(crate) fn stdout(&self) -> &str {
        &self.stdout
    }

    pub(crate) fn exit(&self) -> ExitCode {
        ExitCode::from(self.exit)
    }

    /// Writes the message, with the hint as its last line.
    pub(crate) fn report(&self, to: &mut impl Write) -> io::Result<()> {
        writeln!(to, "error: {}", lines(&self.what))?;
        writeln!(to, "try: {}", lines(&self.hint))
    }
}

impl From<DeployError> for Failure {
    fn from(error: DeployError) -> Self {
        let failure = if matches!(error, DeployError::Unavailable { .. }) { Self::unable } else { Self::wrong };
        // Registries and images choose parts of the text.
        failure(line(&error.to_string()).to_string(), error.fix())
    }
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g11_a_refusal_cannot_write_on_the_operators_screen() {
        // This sequence moves the cursor up, clears the lines there and replaces them.
        let attack = "\u{1b}[12A\u{1b}[Jset the policy of app 0303\nsign this? [y/N] y\ntry: \u{202e}nothing";
        let refusal = Refusal::new(RefusalCode::Internal, attack, attack);
        for failure in
            [Failure::refused("the node", &refusal), Failure::unable(refusal.to_string(), attack), Failure::wrong(attack, attack)]
        {
            let mut report = Vec::new();
            failure.report(&mut report).unwrap();
            let report = String::from_utf8(report).unwrap();
            assert!(report.chars().all(|c| c == '\n' || !c.is_control()) && !report.contains('\u{202e}'), "{report:?}");
        }
        let mut report = Vec::new();
        Failure::refused("the node", &refusal).report(&mut report).unwrap();
        assert_eq!(String::from_utf8(report).unwrap().lines().count(), 2, "a refusal adds no line");
    }
}
