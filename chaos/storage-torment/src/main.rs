//! Crash and corruption trials for `dstack-storage`: kills, power cuts, torn writes and damaged files.
//!
//! A trial prints one line of figures. It exits with status 1 if acknowledged data was lost, forged data was accepted, or a process hung or
//! died. It works in the given directory or a temporary one. `power` needs root and a loop device.
//! Source: ADR 0001, which has the results of long runs.

#![deny(unsafe_code)]

mod arguments;
mod files;
mod forge;
mod hostile;
mod kill;
mod model;
mod mutate;
mod power;
mod torn;

use std::process::ExitCode;

use arguments::Arguments;

const USAGE: &str = "usage: storage-torment kill|power|torn|hostile|forged|open [--engine sled|redb] [--count N] [--from N] [--seed N] [--dir DIR] [--memory-mib N]";

fn main() -> ExitCode {
    let arguments = match Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let outcome = match arguments.command.as_str() {
        "kill" => kill::run(&arguments),
        "kill-child" => kill::child(&arguments),
        "power" => power::run(&arguments),
        "torn" => torn::run(&arguments),
        "hostile" | "forged" => hostile::run(&arguments),
        "hostile-child" | "forged-child" => hostile::child(&arguments),
        "open" => hostile::open_one(&arguments),
        other => Err(format!("unknown trial {other:?}\n{USAGE}")),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("failed: {error}");
            ExitCode::FAILURE
        }
    }
}
