//! The binary `dstack`.
//!
//! Its logic is in the library, where tests can reach it.

fn main() -> std::process::ExitCode {
    dstack_cli::run()
}
