//! Init process of the test guests under QEMU.
//!
//! It prepares the machine, probes the NSM if there is one, runs the image's programs and shuts down. The test reads the results from the
//! [`console`].
//!
//! Never: prints a key, or is part of a production image.
//! Source: AWS Nitro Enclaves image format (ramdisk 0 holds the init); docs/agent.md, "In a Nitro enclave".
//!
//! | file of the image | content |
//! | --- | --- |
//! | `/app/devices` | devices to wait for before anything runs, one path per line |
//! | `/app/relays` | `SOCKET CID:PORT` per line: a vsock port of the host, offered as a unix socket |
//! | `/app/run` | programs, see [`program`] |
#![forbid(unsafe_code)]

mod console;
mod http;
mod machine;
mod nsm;
mod program;
mod relay;

use std::path::Path;
use std::process::ExitCode;

use dstack_tee::options::NSM;

use crate::console::report;

fn main() -> ExitCode {
    // The kernel panics when init returns, so errors are reported here and the machine is shut down.
    if let Err(error) = run() {
        report("failed", &format!("{error:#}"));
    }
    report("end", "");
    machine::shut_down();
    ExitCode::FAILURE
}

fn run() -> anyhow::Result<()> {
    machine::prepare()?;
    if Path::new(NSM).exists() {
        nsm::probe()?;
    }
    relay::start()?;
    program::run()
}
