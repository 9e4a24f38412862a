//! `age-plugin-dstack`: lets `age` encrypt to a recipient that `dstack secret recipient` has printed.
//!
//! `age` starts this program for each recipient that begins with `age1dstack1`, and hands it the file key. The recipient holds the cluster's
//! public key, so no network is needed. Only an attested guest can decrypt, so the plugin has no identities.
//!
//! Source: C2SP `age-plugin.md`; docs/spec/sealed-files.md.
#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::convert::Infallible;
use std::io;
use std::process::ExitCode;

use age_core::format::{FileKey, Stanza};
use age_plugin::recipient::{Error, RecipientPluginV1};
use age_plugin::{Callbacks, PluginHandler, run_state_machine};
use dstack_sealed::Recipient;

const HELP: &str = "Lets age encrypt files for attested apps

Usage: age-plugin-dstack --age-plugin=recipient-v1

age starts this program itself, and must find it on PATH:
  dstack secret recipient weights --app APP_ID --key owner.key > to.txt
  age -R to.txt -o weights.age model.safetensors
  dstack secret sign weights.age --key owner.key";
const NO_IDENTITIES: &str = "only an attested guest opens these files, with `dstack-util open`";

#[derive(Default)]
struct Plugin {
    recipients: Vec<Recipient>,
}

impl PluginHandler for Plugin {
    type RecipientV1 = Self;
    type IdentityV1 = Infallible;

    fn recipient_v1(self) -> io::Result<Self> {
        Ok(self)
    }

    fn identity_v1(self) -> io::Result<Infallible> {
        Err(io::Error::other(NO_IDENTITIES))
    }
}

impl RecipientPluginV1 for Plugin {
    fn add_recipient(&mut self, index: usize, _plugin_name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.recipients.push(Recipient::decode(bytes).map_err(|error| Error::Recipient { index, message: error.to_string() })?);
        Ok(())
    }

    fn add_identity(&mut self, index: usize, _plugin_name: &str, _bytes: &[u8]) -> Result<(), Error> {
        Err(Error::Identity { index, message: NO_IDENTITIES.to_owned() })
    }

    /// With no labels, an owner can add an ordinary recipient of their own, but no post-quantum one.
    fn labels(&mut self) -> HashSet<String> {
        HashSet::new()
    }

    fn wrap_file_keys(&mut self, keys: Vec<FileKey>, _: impl Callbacks<Error>) -> io::Result<Result<Vec<Vec<Stanza>>, Vec<Error>>> {
        let stanzas_of = |key: &FileKey| self.recipients.iter().map(|recipient| recipient.stanza(key)).collect();
        let stanzas: Result<_, dstack_sealed::SealedError> = keys.iter().map(stanzas_of).collect();
        Ok(stanzas.map_err(|error| vec![Error::Internal { message: error.to_string() }]))
    }
}

fn main() -> ExitCode {
    let argument = std::env::args_os().nth(1).unwrap_or_default();
    let argument = argument.to_string_lossy();
    let Some(state_machine) = argument.strip_prefix("--age-plugin=") else {
        match &*argument {
            "--version" | "-V" => println!("age-plugin-dstack {}", env!("CARGO_PKG_VERSION")),
            _ => println!("{HELP}"),
        }
        return ExitCode::from(if ["--help", "-h", "--version", "-V"].contains(&&*argument) { 0 } else { 2 });
    };
    match run_state_machine(state_machine, Plugin::default()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("age-plugin-dstack: {error}");
            ExitCode::FAILURE
        }
    }
}
