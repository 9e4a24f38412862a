//! `encrypt` and `decrypt`: dstack's own format for files, under an app's env key.
//!
//! A node has seen that key, and the format does not say who made a file. Sealed files have neither weakness.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use dstack_client::{NodeUrl, Route, dstack_rpc};
use dstack_env::{encrypted, stream};
use dstack_protocol::sign::SignObject;
use dstack_protocol::{AppId, Generation};
use dstack_prpc::kms::{self, PublicKeyResponse};
use dstack_ratls::Now;
use dstack_ratls::prpc_client::{RpcClient, ServerTrust};
use dstack_secret::{Secret, SecretBytes};

use super::hex_bytes;
use crate::app_keys::{AppKeys, DOCUMENT_BYTES_MAX};
use crate::cli::{Decrypt, Encrypt};
use crate::dstack_kms::base_of;
use crate::files::{self, Draft};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The greatest age of the KMS's signature, as in dstack's SDKs.
const SIGNATURE_AGE_S_MAX: u64 = 300;
/// Limit on an input that must be read whole: hex, or the older format.
const WHOLE_BYTES_MAX: u64 = 128 << 20;

/// Fetches the app's public key, verifies the KMS's signature over it, and encrypts.
pub async fn encrypt(arguments: &Encrypt, now: &Now) -> anyhow::Result<()> {
    let app_id = AppId::from_hex(&arguments.app_id).context("--app-id: expected 40 hex digits")?;
    let kms_key = hex_bytes("--kms-pubkey", &arguments.kms_pubkey)?;
    let url: NodeUrl = base_of(&arguments.kms_url).parse().context("--kms-url")?;
    let root_ca = arguments.root_ca.as_ref().map(std::fs::read_to_string).transpose().context("--root-ca")?;
    let mut input = reader(arguments.input.as_deref())?;

    // The signature authenticates the key, so the connection need not.
    let client = RpcClient::new(root_ca.as_deref().map_or(ServerTrust::AnyServer, ServerTrust::Kms), None, now)?;
    let request = kms::AppId { app_id: app_id.0.to_vec() };
    let answer: PublicKeyResponse = dstack_rpc::ask(&Route::Direct, &client, &url, "GetAppEnvEncryptPubKey", &request, TIMEOUT).await?;
    let envpub = answer.public_key.as_slice().try_into().context("the KMS's answer has no X25519 key")?;
    let signed = SignObject::EnvKeyAt { generation: Generation(0), app_id, envpub, timestamp_s: answer.timestamp };
    let verified = dstack_certificates::identity::verify(&kms_key, &signed.identity_digest().unwrap_or_default(), &answer.signature_v1);
    verified.context("--kms-pubkey has not signed the app's public key; compare it with id_pub in the cluster's pin")?;
    let age_s = (now().0 / 1000).abs_diff(answer.timestamp);
    ensure!(
        age_s <= SIGNATURE_AGE_S_MAX,
        "expected a signature of the last {SIGNATURE_AGE_S_MAX} s, got one of {age_s} s; check the clock"
    );

    let no_randomness = |error| anyhow!("no randomness: {error}");
    let ephemeral = Secret::try_from_fn(|bytes: &mut [u8; 32]| getrandom::fill(bytes)).map_err(no_randomness)?;
    let nonce_prefix = getrandom::u64().map_err(no_randomness)?.to_le_bytes();
    write_to(arguments.output.as_deref(), |mut output| Ok(stream::encrypt(&envpub, (&ephemeral, nonce_prefix), &mut input, &mut output)?))
}

/// Decrypts with the env key that the boot has left. A policy gives that key to no guest that has booted.
pub fn decrypt(arguments: &Decrypt) -> anyhow::Result<()> {
    let document = SecretBytes::take(files::read(&arguments.app_keys, DOCUMENT_BYTES_MAX)?);
    let key = AppKeys::parse(&document).map_err(|why| anyhow!("{}: {why}", arguments.app_keys.display()))?.env_crypt_key;
    ensure!(key.len() == 32, "{} has no env key; the app needs its keys from a KMS", arguments.app_keys.display());

    let mut input = reader(arguments.input.as_deref())?;
    if arguments.hex {
        input = Box::new(io::Cursor::new(hex_bytes("the input", String::from_utf8_lossy(&whole(input)?).trim())?));
    }
    let mut magic = Vec::new();
    input.by_ref().take(stream::MAGIC.len() as u64).read_to_end(&mut magic)?;
    let mut input = magic.as_slice().chain(input);
    write_to(arguments.output.as_deref(), |mut output| {
        if magic != stream::MAGIC {
            return Ok(encrypted::open(&key, &whole(input)?)?.expose(|plaintext| output.write_all(plaintext))?);
        }
        let key = Secret::from_fn(|to: &mut [u8; 32]| key.expose(|from| to.copy_from_slice(from)));
        Ok(stream::decrypt(&key, &mut input, &mut output)?)
    })
}

fn reader(path: Option<&Path>) -> anyhow::Result<Box<dyn BufRead>> {
    let Some(path) = path else { return Ok(Box::new(io::stdin().lock())) };
    Ok(Box::new(BufReader::new(File::open(path).with_context(|| format!("cannot read {}", path.display()))?)))
}

fn whole(input: impl BufRead) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(WHOLE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= WHOLE_BYTES_MAX, "expected at most {WHOLE_BYTES_MAX} bytes in hex or in the older format, got more");
    Ok(bytes)
}

/// A file gets its name only if `write` succeeds.
fn write_to(path: Option<&Path>, write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let Some(path) = path else { return write(&mut io::stdout().lock()).and_then(|()| Ok(io::stdout().flush()?)) };
    let mut draft = Draft::of(path)?;
    write(&mut draft)?;
    Ok(draft.publish()?)
}
