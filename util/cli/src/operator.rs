//! `dstack operator`: Ed25519 keys of operators.
//!
//! A key file begins with [`SECRET_PREFIX`], so that nobody takes its content for a public key. Files of earlier releases have the hex
//! digits alone.
//!
//! Never: prints or copies a private key.

pub(crate) mod proof;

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
use crate::files::{self, SECRET_PREFIX};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Generate a key and print its public key.
    #[command(
        after_help = "Example: dstack operator keygen --out alice.key\nThe file holds the secret key, readable by its owner only. Keep it offline: `policy propose --sign-only`."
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
    /// Show a cluster's operators that you hold a key, before they add it.
    #[command(after_help = proof::HELP)]
    Prove(proof::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Keygen { out } => keygen(&out),
        Command::PublicKey { key } => OperatorKey::load(&key).map(|key| key.line()),
        Command::Prove(arguments) => proof::run(&arguments),
    }
}

fn keygen(out: &Path) -> CommandResult {
    let seed = Secret::<32>::try_from_fn(|bytes| getrandom::fill(bytes))
        .map_err(|error| Failure::unable(format!("no randomness: {error}"), "see the operating system's log"))?;
    let text = SecretBytes::try_from_fn(SECRET_PREFIX.len() + 65, |text| {
        let (prefix, rest) = text.split_at_mut(SECRET_PREFIX.len());
        let (digits, end) = rest.split_at_mut(64);
        prefix.copy_from_slice(SECRET_PREFIX.as_bytes());
        end.fill(b'\n');
        seed.expose(|seed| hex::encode_to_slice(seed, digits))
    });
    let text = text.map_err(|error| Failure::unable(error.to_string(), "report this"))?;
    files::write_secret(out, &text)?;
    Ok(OperatorKey::of(&seed).line())
}

/// Parses an operator's public key. The error does not repeat a secret key.
pub(crate) fn public_key(text: &str) -> Result<[u8; 32], String> {
    if text.contains(SECRET_PREFIX) {
        return Err("an operator key is the content of a SECRET key file; want what `dstack operator public-key` prints".to_owned());
    }
    let bytes = crate::args::hash(text).map_err(|why| format!("operator key {text}: {why}"))?;
    let is_usable = ed25519_dalek::VerifyingKey::from_bytes(&bytes).is_ok_and(|key| !key.is_weak());
    if is_usable { Ok(bytes) } else { Err(format!("operator key {text}: not an Ed25519 public key")) }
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
            let digits = text.strip_prefix(SECRET_PREFIX.as_bytes()).unwrap_or(text).trim_ascii();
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

    /// Signs a sealed file. That changes nothing in a cluster, so nobody is asked to confirm it.
    pub(crate) fn sign_file(&self, digests: dstack_sealed::Digests) -> dstack_sealed::Signature {
        dstack_sealed::Signature::sign(digests, &Secret::take(&mut self.key.to_bytes()))
    }

    fn line(&self) -> String {
        format!("public_key={}\n", hex::encode(self.public_key()))
    }
}
