//! `dstack evidence`: inspection and verification of attestation evidence.
//!
//! Never: fetches collateral; defines a rule (the attestation crate does).

mod azure;
mod explain;
mod manifest;
mod report;
mod show;
mod source;
mod verify;

use std::path::PathBuf;

use clap::Subcommand;

use self::verify::VerifyArguments;
pub(crate) use self::verify::os_image;
use crate::failure::CommandResult;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Verify evidence, and print the checks and the verified claims.
    #[command(after_help = VERIFY_HELP)]
    Verify {
        #[command(flatten)]
        arguments: VerifyArguments,
        /// Print JSON, as docs/evidence.schema.json describes it.
        #[arg(long)]
        json: bool,
    },
    /// Print what evidence claims, without verifying any of it.
    #[command(after_help = SHOW_HELP)]
    Show {
        /// File, hex, base64, or host:port of a TLS server.
        evidence: String,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Explain a refusal class, a check, or the result of verifying evidence.
    #[command(after_help = EXPLAIN_HELP)]
    Explain {
        #[command(flatten)]
        arguments: VerifyArguments,
    },
    /// Run a manifest of attestation vectors; exit code 1 if one fails or none was run.
    #[command(after_help = "Example: dstack evidence check-manifest vectors/manifest.json --platform tdx,nitro")]
    CheckManifest {
        /// Manifest file, JSON.
        path: PathBuf,
        /// Run only the vectors of these platforms.
        #[arg(long, value_delimiter = ',')]
        platform: Vec<String>,
    },
}

const VERIFY_HELP: &str = "EVIDENCE is a file, hex, base64, or the host:port of a TLS server whose certificate carries evidence. Accepted
forms: a versioned attestation, a certificate that carries one (PEM or DER), a legacy quote with its event
log, a bare TDX quote, a bare SEV-SNP report, a bare NSM or NitroTPM document. A certificate's evidence must be
bound to its key as in dstack, and a server must hold that key. Bare forms prove nothing about an app. For a
bare SEV-SNP report, --collateral names a folder with the certificate of its key and AMD's chain.

Evidence of an Azure VM is a folder with quote.bin, hcl_report.bin, tpm_message.bin, tpm_signature.bin and
pcrs.json (hex values by bank and index), and optionally ak_cert.der or ak_cert.pem and ak_intermediates.pem.

Examples: dstack evidence verify evidence.bin --collateral collateral.json --at 2026-01-31T12:00:00Z
          dstack evidence verify kms.example.com:8000 --collateral collateral.json --json";
const SHOW_HELP: &str = "Example: dstack evidence show quote.bin";
const EXPLAIN_HELP: &str = "EVIDENCE may also be a class (sig.body) or the name of a check (nitro.signature).

Examples: dstack evidence explain policy.tcb_status
          dstack evidence explain evidence.bin --collateral collateral.json";

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Verify { arguments, json } => arguments.run()?.done(json),
        Command::Show { evidence, json } => show::run(&evidence, json),
        Command::Explain { arguments } => explain::run(&arguments),
        Command::CheckManifest { path, platform } => manifest::check(&path, &platform),
    }
}
