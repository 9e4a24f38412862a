//! `dstack secret seal`, `recipient` and `sign`.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_sealed::{Digests, Header, Recipient};

use super::label::LabelArguments;
use crate::build::secrets::Built;
use crate::failure::{CommandResult, Failure};
use crate::operator::OperatorKey;
use crate::sealed_file::{failure, open, progress, require_earlier, signature_path};
use crate::{args, files};

pub(super) const HELP: &str = "Writes NAME.age and NAME.age.sig. With --dist, it replaces the secret in the output folder of `dstack build`
instead, which changes no identity. Deploy that folder again, and then run `dstack secret require`.

Examples: dstack secret seal openai-key --app shop --key owner.key < key.txt
          dstack secret seal env --dist dist --key owner.key < .env
          dstack secret seal weights --app APP_ID --compose-hash HASH --until 2027-06-30 --key owner.key --in model.gguf";

pub(super) const RECIPIENT_HELP: &str =
    "age needs age-plugin-dstack on PATH. A file for several recipients is only as safe as the weakest of them.

Example: dstack secret recipient weights --app APP_ID --key owner.key > to.txt
         age -R to.txt -o weights.age model.safetensors
         dstack secret sign weights.age --key owner.key";

pub(super) const SIGN_HELP: &str = "Writes FILE.sig. Sign only a file that you have just encrypted yourself: you cannot see what is in it.";

#[derive(Args)]
pub(crate) struct Seal {
    #[command(flatten)]
    label: LabelArguments,
    /// Your key file, which signs.
    #[arg(long, required_unless_present = "unsigned")]
    key: Option<PathBuf>,
    /// Name no signer. The guest's host can then replace the file by one of its own.
    #[arg(long, conflicts_with = "key")]
    unsigned: bool,
    /// The plaintext [default: standard input]
    #[arg(long = "in", value_name = "FILE")]
    input: Option<PathBuf>,
    /// The sealed file. It replaces only an earlier version of the same secret [default: NAME.age]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Output folder of `dstack build`, for whose app the file is sealed, and into which it goes.
    #[arg(long, value_name = "DIR", conflicts_with = "out")]
    dist: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Recipients {
    #[command(flatten)]
    label: LabelArguments,
    /// Your key file. Its public key is named as the signer.
    #[arg(long, required_unless_present_any = ["signer", "unsigned"])]
    key: Option<PathBuf>,
    /// Public key that will sign the file.
    #[arg(long, value_name = "HEX", value_parser = args::hash, conflicts_with = "key")]
    signer: Option<[u8; 32]>,
    /// Name no signer. The guest's host can then replace the file by one of its own.
    #[arg(long, conflicts_with_all = ["key", "signer"])]
    unsigned: bool,
}

#[derive(Args)]
pub(crate) struct Sign {
    /// The age file.
    file: PathBuf,
    /// Your key file.
    #[arg(long)]
    key: PathBuf,
}

pub(super) fn seal(arguments: &Seal) -> CommandResult {
    let (name, key) = (&arguments.label.name, arguments.key.as_deref().map(OperatorKey::load).transpose()?);
    let built = arguments.dist.as_deref().map(Built::load).transpose()?;
    let recipients = arguments.label.recipients(key.as_ref().map(OperatorKey::public_key), built.as_ref().map(|built| built.app_id))?;
    let mut input = plaintext(arguments.input.as_deref())?;

    let (out, next) = match built {
        Some(built) => built.replace(name, &recipients, key.as_ref(), &mut input)?,
        None => {
            let out = arguments.out.clone().unwrap_or_else(|| format!("{name}.age").into());
            require_earlier(&out, &recipients)?;
            let write = |file: &mut File| dstack_sealed::seal(&recipients, &mut input, BufWriter::new(file)).map_err(io::Error::other);
            files::replace_streamed(&out, write)?;
            key.as_ref().map(|key| write_signature(&out, key)).transpose()?;
            (out, String::new())
        }
    };
    let apps = String::from_iter(recipients.iter().map(|recipient| format!("app_id={}\n", recipient.label().app_id)));
    let version = recipients.first().map_or(0, |recipient| recipient.label().version);
    let signer = key.map_or_else(|| "none".to_owned(), |key| hex::encode(key.public_key()));
    Ok(format!("file={}\n{apps}version={version}\nsigner={signer}\nstate=sealed\n{next}", out.display()))
}

pub(super) fn recipients(arguments: &Recipients) -> CommandResult {
    let of_key = arguments.key.as_deref().map(OperatorKey::load).transpose()?.map(|key| key.public_key());
    let recipients = arguments.label.recipients(arguments.signer.or(of_key), None)?;
    let line = |recipient: &Recipient| {
        let label = recipient.label();
        format!("# `{}`, version {}, for app {}\n{recipient}\n", label.name, label.version, label.app_id)
    };
    Ok(recipients.iter().map(line).collect())
}

pub(super) fn sign(arguments: &Sign) -> CommandResult {
    let key = OperatorKey::load(&arguments.key)?;
    write_signature(&arguments.file, &key)?;
    Ok(format!("signature={}\nsigner={}\nstate=signed\n", signature_path(&arguments.file).display(), hex::encode(key.public_key())))
}

/// The signature covers every label in the header, so all of them must name this key.
fn write_signature(path: &Path, key: &OperatorKey) -> Result<(), Failure> {
    let (header, payload) = open(path)?;
    if let Some(other) = header.keys.iter().find(|wrapped| wrapped.label.signer != Some(key.public_key())) {
        let what = format!("the recipient for app {} does not name this key as its signer", other.label.app_id);
        return Err(Failure::wrong(what, "give the same --key to `dstack secret recipient`, and encrypt again"));
    }
    let progress = progress("signing", payload.get_ref());
    let digests = Digests::of(&header, progress.wrap_read(payload)).map_err(|error| failure(path, &error))?;
    files::overwrite(&signature_path(path), &key.sign_file(digests).encode(), |old| dstack_sealed::Signature::decode(old).is_ok())
}

fn plaintext(path: Option<&Path>) -> Result<Box<dyn Read>, Failure> {
    let mut input: Box<dyn io::BufRead> = match path {
        None if io::stdin().is_terminal() => return Err(Failure::usage("no plaintext is given", "pipe it in, or give --in FILE")),
        None => Box::new(io::stdin().lock()),
        Some(path) => {
            let file =
                File::open(path).map_err(|error| Failure::unable(format!("cannot read {}: {error}", path.display()), "check the path"))?;
            Box::new(io::BufReader::new(progress("sealing", &file).wrap_read(file)))
        }
    };
    // A failed command before the pipe gives no input, which would replace a good file.
    match input.fill_buf() {
        Ok([]) => Err(Failure::usage("the plaintext is empty", "pipe it in, or give --in FILE")),
        Ok(start) if Header::read(&mut { start }).is_ok_and(|header| !header.keys.is_empty()) => {
            Err(Failure::usage("the input is sealed already, and only a guest can open it", "give the plaintext"))
        }
        Ok(_) => Ok(input),
        Err(error) => Err(Failure::unable(format!("cannot read the plaintext: {error}"), "check the path")),
    }
}
