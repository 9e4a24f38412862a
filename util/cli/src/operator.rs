//! `dstack operator`: Ed25519 keys of operators.
//!
//! Owns: the key file, and the confirmation before every signature.
//! Never: prints or copies a private key.

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dstack_protocol::ClusterId;
use dstack_protocol::Wire as _;
use dstack_protocol::collateral::{Pin, PinRequest};
use dstack_protocol::env::EnvAttempt;
use dstack_protocol::governance::{Action, Approval};
use dstack_protocol::printable;
use dstack_secret::{Secret, SecretBytes};
use ed25519_dalek::{Signer as _, SigningKey};

use crate::failure::{CommandResult, Failure};
use crate::files;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Generate a key and print its public key.
    #[command(
        after_help = "Example: dstack operator keygen --out alice.key\nThe file holds the Ed25519 seed in hex, readable by its owner only. Keep it offline: `policy propose --sign-only`."
    )]
    Keygen {
        /// Key file to create.
        #[arg(long)]
        out: PathBuf,
    },
    /// Print the public key of a key file.
    PublicKey {
        /// Key file.
        #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
        key: PathBuf,
    },
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Keygen { out } => keygen(&out),
        Command::PublicKey { key } => OperatorKey::load(&key).map(|key| key.line()),
    }
}

fn keygen(out: &Path) -> CommandResult {
    let seed = Secret::<32>::try_from_fn(|bytes| getrandom::fill(bytes))
        .map_err(|error| Failure::unable(format!("no randomness: {error}"), "see the operating system's log"))?;
    let text = SecretBytes::try_from_fn(65, |text| {
        let (digits, end) = text.split_at_mut(64);
        end.fill(b'\n');
        seed.expose(|seed| hex::encode_to_slice(seed, digits))
    });
    let text = text.map_err(|error| Failure::unable(error.to_string(), "report this"))?;
    files::write_secret(out, &text)?;
    Ok(OperatorKey::of(&seed).line())
}

/// Advance confirmation of a signature.
#[derive(Args, Debug, Clone, Copy)]
pub(crate) struct Yes {
    /// Sign without asking for confirmation; required if standard input is not a terminal.
    #[arg(long)]
    yes: bool,
}

/// Proof that the operator confirmed the content. Every signing method requires one.
#[derive(Debug)]
pub(crate) struct Consent(());

/// Shows the content to be signed and asks for confirmation. Without a terminal, `--yes` is required.
pub(crate) fn consent(shown: &str, yes: Yes) -> Result<Consent, Failure> {
    if yes.yes {
        return Ok(Consent(()));
    }
    if !std::io::stdin().is_terminal() {
        let what = "nothing is signed: standard input is no terminal, so nobody can be asked";
        return Err(Failure::usage(what, "read what would be signed; if it is what you mean, give --yes").with_stdout(shown.to_owned()));
    }
    let mut error = std::io::stderr().lock();
    let asked = write!(error, "{}sign this? [y/N] ", printable::lines(shown)).and_then(|()| error.flush());
    let mut answer = String::new();
    match asked.and_then(|()| std::io::stdin().lock().read_line(&mut answer)) {
        Ok(_) if matches!(answer.trim(), "y" | "Y" | "yes") => Ok(Consent(())),
        _ => Err(Failure::wrong("not signed", "answer y to sign")),
    }
}

/// An operator's key, for signing actions.
pub(crate) struct OperatorKey {
    key: SigningKey,
}

impl OperatorKey {
    fn of(seed: &Secret<32>) -> Self {
        Self { key: seed.expose(SigningKey::from_bytes) }
    }

    /// Reads a key file.
    pub(crate) fn load(path: &Path) -> Result<Self, Failure> {
        let text = files::read_secret(path, 128)?;
        let seed = text.expose(|text| {
            let digits = text.trim_ascii();
            Secret::<32>::try_from_fn(|seed| hex::decode_to_slice(digits, seed))
        });
        let bad = |_| Failure::unable(format!("{} is not an operator key", path.display()), "make one with `dstack operator keygen`");
        Ok(Self::of(&seed.map_err(bad)?))
    }

    /// Approves an action: a signature over its exact bytes (architecture.md §9).
    pub(crate) fn approve(&self, action: &Action, consent: &Consent) -> Approval {
        self.sign(&action.encode(), consent)
    }

    /// Signs bytes that begin with their domain separation label.
    pub(crate) fn sign(&self, labelled: &[u8], _: &Consent) -> Approval {
        Approval { operator: self.public_key(), sig: self.key.sign(labelled).to_bytes() }
    }

    pub(crate) fn public_key(&self) -> [u8; 32] {
        self.key.verifying_key().to_bytes()
    }

    /// Authorizes an attempt to compute an app's env key (threshold.md §2.5).
    pub(crate) fn retry(&self, cluster_id: &ClusterId, attempt: EnvAttempt, consent: &Consent) -> EnvAttempt {
        let Approval { operator, sig } = self.sign(&attempt.signed_bytes(cluster_id), consent);
        EnvAttempt { operator: Some((operator, sig)), ..attempt }
    }

    pub(crate) fn sign_collateral(&self, cluster_id: &ClusterId, pin: Pin, consent: &Consent) -> PinRequest {
        let Approval { operator, sig } = self.sign(&PinRequest::signed_bytes(cluster_id, &pin), consent);
        PinRequest { operator, sig, pin }
    }

    fn line(&self) -> String {
        format!("public_key={}\n", hex::encode(self.public_key()))
    }
}
