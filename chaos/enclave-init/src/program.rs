//! Interpreter of `/app/run`, the list of programs to run.
//!
//! The file has one argument per line, the program first, and an empty line between programs. Three commands are built in: `start` runs a
//! program in the background, `ask` sends a request to a socket ([`crate::http`]), and `wait` waits for files.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use crate::console::report;
use crate::http::post;

const RUN: &str = "/app/run";
/// Key check values, reported after each program in place of the keys.
const CHECK_VALUES: &str = "/tmp/kcv.json";
/// Output of the background programs.
const STARTED: &str = "/tmp/started.log";
/// Timeout of `wait`.
const TIMEOUT: Duration = Duration::from_secs(120);
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs the programs in order, and reports their output and exit status.
pub(crate) fn run() -> anyhow::Result<()> {
    let text = fs::read_to_string(RUN).with_context(|| format!("cannot read {RUN}"))?;
    let outcome = run_all(&text);
    report("started", &fs::read_to_string(STARTED).unwrap_or_default());
    outcome
}

fn run_all(text: &str) -> anyhow::Result<()> {
    for block in text.split("\n\n") {
        let arguments: Vec<&str> = block.lines().collect();
        match arguments.split_first() {
            Some((&"ask", rest)) => post(rest)?,
            Some((&"start", rest)) => start(rest)?,
            Some((&"wait", rest)) => wait(rest)?,
            Some((program, rest)) => {
                report_exit(program, &command(program, rest).output().with_context(|| format!("cannot run {program}"))?)?
            }
            None => {}
        }
    }
    Ok(())
}

fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", PATH);
    command
}

/// Starts a program that runs until the machine shuts down.
fn start(arguments: &[&str]) -> anyhow::Result<()> {
    let (program, rest) = arguments.split_first().context("nothing to start")?;
    let log = File::options().create(true).append(true).open(STARTED)?;
    command(program, rest).stdout(log.try_clone()?).stderr(log).spawn().with_context(|| format!("cannot start {program}"))?;
    Ok(())
}

fn wait(files: &[&str]) -> anyhow::Result<()> {
    let begun = Instant::now();
    for file in files {
        while !Path::new(file).exists() {
            ensure!(begun.elapsed() < TIMEOUT, "no {file} within {TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(())
}

fn report_exit(program: &str, output: &Output) -> anyhow::Result<()> {
    report("ran", program);
    report("said", &String::from_utf8_lossy(&output.stderr));
    // Programs write keys to files, so standard output is safe to report.
    report("printed", &String::from_utf8_lossy(&output.stdout));
    if Path::new(CHECK_VALUES).exists() {
        report("check-values", &fs::read_to_string(CHECK_VALUES)?.split_whitespace().collect::<String>());
    }
    report("exit", &output.status.code().map_or_else(|| output.status.to_string(), |code| code.to_string()));
    Ok(())
}
