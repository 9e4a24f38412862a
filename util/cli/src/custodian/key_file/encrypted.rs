//! The age encryption of a custodian's key file.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use age::secrecy::{ExposeSecret as _, SecretString};
use clap::Args;
use dstack_secret::{Secret, SecretBytes};
use dstack_threshold::custodian_key::CustodianKey;

use super::{FILE_BYTES_MAX, KeyFile, PREFIX, public_line, random};
use crate::failure::{CommandResult, Failure};
use crate::files;

const LINE_BYTES: usize = PREFIX.len() + 64 + 1;
/// The scrypt work factors of the `age` program. The library would measure this machine, and a slower one could then refuse the file.
const WORK_FACTOR: u8 = 18;
const WORK_FACTOR_MAX: u8 = 22;

#[derive(Args)]
pub(crate) struct Keygen {
    /// Key file to create.
    #[arg(long)]
    out: PathBuf,
    /// Encrypt to this age recipient (age1…) instead of a passphrase; may be repeated.
    #[arg(long = "recipient", conflicts_with = "passphrase_file")]
    recipients: Vec<age::x25519::Recipient>,
    /// Read the passphrase from the first line of this file.
    #[arg(long)]
    passphrase_file: Option<PathBuf>,
}

pub(crate) fn generate(arguments: &Keygen) -> CommandResult {
    let mut recipients: Vec<Box<dyn age::Recipient>> =
        arguments.recipients.iter().map(|recipient| Box::new(recipient.clone()) as _).collect();
    if recipients.is_empty() {
        let file = arguments.passphrase_file.as_deref();
        let chosen = passphrase(file, "new passphrase: ")?;
        if file.is_none() && passphrase(None, "repeat it: ")?.expose_secret() != chosen.expose_secret() {
            return Err(Failure::usage("the passphrases differ", "run the command again"));
        }
        let mut recipient = age::scrypt::Recipient::new(chosen);
        recipient.set_work_factor(WORK_FACTOR);
        recipients.push(Box::new(recipient));
    }
    let seed = random()?;
    let file =
        encrypt(&seed, &recipients).map_err(|error| Failure::unable(format!("cannot encrypt the key: {error}"), "check the recipients"))?;
    files::write_secret(&arguments.out, &SecretBytes::take(file))?;
    Ok(public_line(&CustodianKey::new(&seed)))
}

fn encrypt(seed: &Secret<32>, recipients: &[Box<dyn age::Recipient>]) -> Result<Vec<u8>, Box<dyn Error>> {
    let digits = Secret::<64>::try_from_fn(|digits| seed.expose(|seed| hex::encode_to_slice(seed, digits)))?;
    let mut writer = age::Encryptor::with_recipients(recipients.iter().map(|recipient| &**recipient as _))?.wrap_output(Vec::new())?;
    digits.expose(|digits| [PREFIX, digits, b"\n"].into_iter().try_for_each(|part| writer.write_all(part)))?;
    Ok(writer.finish()?)
}

impl KeyFile {
    pub(super) fn decrypt(&self, file: &[u8]) -> Result<SecretBytes, Failure> {
        let decryptor = age::Decryptor::new(file).map_err(|error| self.unopened(error))?;
        let identities = match &self.identity {
            Some(path) => {
                let identities = files::read_secret(path, FILE_BYTES_MAX)?.expose(|text| age::IdentityFile::from_buffer(text));
                identities.map_err(|error| self.unopened(error))?.into_identities().map_err(|error| self.unopened(error))?
            }
            None if decryptor.is_scrypt() => {
                let mut identity = age::scrypt::Identity::new(passphrase(self.passphrase_file.as_deref(), "passphrase: ")?);
                identity.set_max_work_factor(WORK_FACTOR_MAX);
                vec![Box::new(identity) as _]
            }
            None => return Err(self.unopened("it is encrypted to a recipient")),
        };
        let mut reader = decryptor.decrypt(identities.iter().map(|identity| &**identity as _)).map_err(|error| self.unopened(error))?;
        SecretBytes::try_from_fn(LINE_BYTES, |line| reader.read_exact(line)).map_err(|error| self.unopened(error))
    }
}

fn passphrase(file: Option<&Path>, prompt: &str) -> Result<SecretString, Failure> {
    let text = match file {
        Some(path) => files::read_secret(path, FILE_BYTES_MAX)?,
        None => {
            let unasked = |error| Failure::usage(format!("cannot ask for a passphrase: {error}"), "use a terminal, or --passphrase-file");
            SecretBytes::take(rpassword::prompt_password(prompt).map_err(unasked)?.into_bytes())
        }
    };
    let line = text.expose(|text| std::str::from_utf8(text).ok()?.lines().next().filter(|line| !line.is_empty()).map(SecretString::from));
    line.ok_or_else(|| Failure::usage("the passphrase is empty or not UTF-8", "give one line of text"))
}
