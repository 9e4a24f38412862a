//! Execution of external programs.
//!
//! Never: uses a shell; passes a secret as an argument.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::process::{Command, Stdio};

use dstack_secret::SecretBytes;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProgramError {
    /// The program is not installed. Operator's to fix.
    #[error("the program `{program}` is not installed: {package}")]
    Missing {
        program: String,
        /// The package that provides it.
        package: &'static str,
    },
    /// The program exited with an error.
    #[error("`{program} {first}` ended with {status}: {stderr}")]
    Failed {
        program: String,
        /// The first argument, which identifies the call.
        first: String,
        /// Exit status, as text.
        status: String,
        /// The end of its error output.
        stderr: String,
    },
    /// Starting the program or communicating with it failed.
    #[error("cannot run `{program}`: {kind}")]
    System { program: String, kind: io::ErrorKind },
}

impl ProgramError {
    /// Whether the program exited with status `code`.
    #[must_use]
    pub fn ended_with(&self, code: i32) -> bool {
        matches!(self, Self::Failed { status, .. } if *status == format!("status {code}"))
    }
}

#[derive(Debug)]
pub struct Program {
    name: &'static str,
    package: &'static str,
    arguments: Vec<OsString>,
}

impl Program {
    /// `package` is suggested for installation if the program is missing.
    #[must_use]
    pub fn new(name: &'static str, package: &'static str) -> Self {
        Self { name, package, arguments: Vec::new() }
    }

    /// Appends arguments.
    #[must_use]
    pub fn with<S: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = S>) -> Self {
        self.arguments.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    /// Runs the program to completion and returns its standard output.
    pub fn run(&self) -> Result<Vec<u8>, ProgramError> {
        self.fed(None)
    }

    /// As [`Self::run`], with `secret` on standard input.
    pub fn run_with_secret(&self, secret: &SecretBytes) -> Result<Vec<u8>, ProgramError> {
        self.fed(Some(secret))
    }

    fn fed(&self, secret: Option<&SecretBytes>) -> Result<Vec<u8>, ProgramError> {
        let system = |error: &io::Error| match error.kind() {
            io::ErrorKind::NotFound => ProgramError::Missing { program: self.name.to_owned(), package: self.package },
            kind => ProgramError::System { program: self.name.to_owned(), kind },
        };
        let mut child = Command::new(self.name)
            .args(&self.arguments)
            .stdin(if secret.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| system(&error))?;
        if let (Some(secret), Some(mut stdin)) = (secret, child.stdin.take()) {
            // The secret fits into the pipe's buffer, so this never blocks. If the program does not read it, its exit status shows why.
            let _ = secret.expose(|bytes| stdin.write_all(bytes));
        }
        let output = child.wait_with_output().map_err(|error| system(&error))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        let tail = stderr.iter().rev().take(3).rev().copied().collect::<Vec<_>>().join("; ");
        Err(ProgramError::Failed {
            program: self.name.to_owned(),
            first: self.arguments.first().map(|first| first.to_string_lossy().into_owned()).unwrap_or_default(),
            status: output.status.code().map_or_else(|| "a signal".to_owned(), |code| format!("status {code}")),
            stderr: tail.chars().take(500).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_a_missing_program_from_a_failing_one() {
        let missing = Program::new("dstack-no-such-program", "package none").run().unwrap_err();
        assert_eq!(missing, ProgramError::Missing { program: "dstack-no-such-program".to_owned(), package: "package none" });
        let failed = Program::new("ls", "coreutils").with(["/nonexistent/x"]).run().unwrap_err();
        assert!(failed.ended_with(2) && !failed.ended_with(1), "{failed}");
        let secret = SecretBytes::take(b"through standard input".to_vec());
        assert_eq!(Program::new("cat", "coreutils").run_with_secret(&secret).unwrap(), b"through standard input");
    }
}
