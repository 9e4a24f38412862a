//! `dstack env`: public env keys of apps, and sealing to them.
//!
//! Owns: showing a key, writing `.sealed-env`, and authorizing another attempt to compute it.
//! Never: computes a key or chooses the node that does; prints or uses a key that the cluster's identity did not sign, since secrets
//! will be encrypted to it.
//! Source: threshold.md §2.5; dstack/0.6.7.md §7.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use dstack_env::{Epochs, sealed};
use dstack_protocol::env::EnvAttempt;
use dstack_protocol::rpc::{PATH_ENV_ATTEMPT, PATH_ENV_KEY};
use dstack_protocol::sign::SignObject;
use dstack_protocol::{AppId, Generation, RefusalCode, RootTag, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_secret::SecretBytes;
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::cluster::root_key;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, PAUSE, block_on};
use crate::operator::{OperatorKey, Yes, consent};
use crate::waiting::Waiting;
use crate::{args, env_file, files};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show an app's public env key, the attempts to compute it, and the node of the last attempt.
    #[command(after_help = SHOW_HELP)]
    Show(Show),
    /// Encrypt variables to an app's key, as the file .sealed-env that its host passes to the guest.
    #[command(after_help = SEAL_HELP)]
    Seal(Seal),
    /// Start another attempt to compute an app's env key after the three automatic ones; needs one operator's signature.
    #[command(after_help = RETRY_HELP)]
    Retry(Retry),
}

const SHOW_HELP: &str = "Secrets are encrypted to this key, so it is printed only if the cluster's identity has signed it. The
identity's public key comes from --pin, or else from the evidence of t nodes.

Example: dstack env show 6f1c… --genesis cluster --pin pin.json";

const SEAL_HELP: &str = "The env file has lines of NAME=value. Values are literal, including any quotes, and lines that begin with #
are comments. For values with line breaks give one JSON object of strings instead. The variables must satisfy
allowed_envs of the compose file, and the app's key must be signed by the cluster's identity.

Guests of this project and of dstack 0.5.14, 0.6.4 and later read the result. The host cannot read it, but can
replace it with an older file or with one of its own.

Example: dstack env seal 6f1c… --genesis cluster --pin pin.json --env-file prod.env";

const RETRY_HELP: &str = "An app gets its env key automatically, within seconds of its registration. Each attempt assigns one node,
which has a minute. If three attempts failed, those nodes were down or could not reach t holders: fix that
first.

Example: dstack env retry 6f1c… --genesis cluster --key alice.key --wait 90s";

#[derive(Args)]
pub(crate) struct Show {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Pin file from `cluster init`.
    #[arg(long)]
    pin: Option<PathBuf>,
    /// App id, hex.
    #[arg(value_parser = args::app_id)]
    app_id: AppId,
}

#[derive(Args)]
pub(crate) struct Seal {
    #[command(flatten)]
    app: Show,
    /// File with the variables.
    #[arg(long)]
    env_file: PathBuf,
    /// The app's compose file, as `app measure` wrote it.
    #[arg(long, default_value = "app-compose.json")]
    compose: PathBuf,
    /// Where to write the result.
    #[arg(long, default_value = ".sealed-env")]
    out: PathBuf,
    /// Overwrite the output file if it is a sealed environment.
    #[arg(long)]
    force: bool,
}

#[derive(Args)]
pub(crate) struct Retry {
    #[command(flatten)]
    nodes: NodeArguments,
    /// App id, hex.
    #[arg(value_parser = args::app_id)]
    app_id: AppId,
    /// Operator's key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
    key: PathBuf,
    /// How long to wait for the key, such as 90s [default: do not wait]
    #[arg(long, value_parser = args::duration)]
    wait: Option<Duration>,
    /// Show the attempt, and neither sign nor send it.
    #[arg(long)]
    dry_run: bool,
    /// Pin file from `cluster init`.
    #[arg(long)]
    pin: Option<PathBuf>,
    #[command(flatten)]
    yes: Yes,
}

const PIN_BYTES_MAX: usize = 4096;
const INPUT_BYTES_MAX: usize = 4 << 20;

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Show(arguments) => show(&arguments),
        Command::Seal(arguments) => seal(&arguments),
        Command::Retry(arguments) => retry(&arguments),
    }
}

fn show(arguments: &Show) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    block_on(async {
        let row = row(&nodes, &arguments.app_id).await?;
        // Later app epochs have no key for `.encrypted-env`.
        if row.public_key.is_none() || row.app_epoch > 0 {
            return Ok(row.shown(&arguments.app_id, None));
        }
        let identity = identity(&nodes, arguments.pin.as_deref(), row.generation).await?;
        let (row, outcome) = signed_row(&nodes, &arguments.app_id, |row| verified(row, &identity, &arguments.app_id)).await?;
        match outcome {
            Ok(key) => Ok(row.shown(&arguments.app_id, Some(key))),
            Err(failure) => Err(failure.with_stdout(row.shown(&arguments.app_id, None))),
        }
    })
}

fn seal(arguments: &Seal) -> CommandResult {
    let Seal { app: Show { nodes, pin, app_id }, env_file, compose, out, force } = arguments;
    let document = serde_json::from_slice(&files::read(compose, INPUT_BYTES_MAX)?)
        .map_err(|error| Failure::wrong(format!("{}: {error}", compose.display()), "give the app's app-compose.json"))?;
    let allowed = env_file::allowed_envs(&document)?;
    let (text, environment) = SecretBytes::take(files::read(env_file, INPUT_BYTES_MAX)?).expose(|file| env_file::parse(file, &allowed))?;
    for name in environment.multiline() {
        eprintln!("warning: line breaks in {name} reach the app as \\n; .decrypted-env.json in the guest keeps them");
    }
    let nodes = Nodes::new(nodes)?;
    block_on(async {
        let identity = identity(&nodes, pin.as_deref(), row(&nodes, app_id).await?.generation).await?;
        let check = |row: &Row| verified_sealing_key(row, &identity, app_id, SystemClock::new().now().0 / 1000);
        let (row, key) = signed_row(&nodes, app_id, check).await?;
        let (key, epochs) = (key?, Epochs { root: row.generation.0, app: row.app_epoch });
        let file = sealed::seal(&key, epochs, &text).map_err(|error| Failure::wrong(error.to_string(), "seal fewer bytes"))?;
        if *force { files::overwrite(out, &file, |old| sealed::SealedEnv::parse(old).is_ok()) } else { files::write_new(out, &file) }?;
        Ok(format!("sealed_env={}\nvariables={}\nsealed_to={}\n", out.display(), environment.len(), hex::encode(key)))
    })
}

/// State of an app's env key, as a node reports it.
struct Row {
    whole: Value,
    generation: Generation,
    app_epoch: u32,
    attempt: u8,
    open: bool,
    public_key: Option<[u8; 32]>,
    signature: Option<Vec<u8>>,
}

/// Ignores the signatures, which each node obtains at another time.
impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        let is_same_sealing_key = self.whole.get("sealed_public_key") == other.whole.get("sealed_public_key");
        let compared = |row: &Self| (row.generation, row.app_epoch, row.attempt, row.open, row.public_key);
        compared(self) == compared(other) && is_same_sealing_key
    }
}

impl Row {
    fn read(body: &[u8]) -> Option<Self> {
        let whole: Value = serde_json::from_slice(body).ok()?;
        let bytes = |name: &str| match whole.get(name) {
            None | Some(Value::Null) => Some(None),
            Some(text) => hex::decode(text.as_str()?).ok().map(Some),
        };
        let public_key = bytes("public_key")?.map(<[u8; 32]>::try_from).transpose().ok()?;
        let (attempt, open) = (whole.get("attempt")?.as_u64()?.try_into().ok()?, whole.get("open")?.as_bool()?);
        let epoch = |name: &str| whole.get(name).map_or(Some(0), |number| u32::try_from(number.as_u64()?).ok());
        Some(Self {
            generation: Generation(epoch("generation")?),
            app_epoch: epoch("app_epoch")?,
            attempt,
            open,
            public_key,
            signature: bytes("signature")?,
            whole,
        })
    }

    /// The unverified key of `.sealed-env`, with the time and the bytes of its signature.
    fn sealing_key(&self) -> Option<([u8; 32], u64, Vec<u8>)> {
        let bytes = |name: &str| hex::decode(self.whole.get(name)?.as_str()?).ok();
        Some((bytes("sealed_public_key")?.try_into().ok()?, self.whole.get("sealed_timestamp")?.as_u64()?, bytes("sealed_signature")?))
    }

    /// Formats the verified `public_key` and numeric fields only. In any text field, a node could present a key of its own.
    fn shown(&self, app_id: &AppId, public_key: Option<String>) -> String {
        let number = |name: &str| self.whole.get(name).and_then(Value::as_u64);
        let signature = self.signature.as_ref().filter(|_| public_key.is_some()).map(hex::encode);
        let row = json!({
            "app_id": app_id.to_string(),
            "generation": self.generation.0,
            "app_epoch": self.app_epoch,
            "attempt": self.attempt,
            "attempts_free": number("attempts_free"),
            "open": self.open,
            "combiner": number("combiner"),
            "public_key": public_key,
            "signature": signature,
            "log_time_ms": number("log_time_ms"),
        });
        format!("{row:#}\n")
    }
}

/// The row on which `t` nodes agree. One alone could replay the signature of a key that `policy forget-keys` has replaced.
async fn row(nodes: &Nodes, app_id: &AppId) -> Result<Row, Failure> {
    nodes.agreed(&format!("{PATH_ENV_KEY}/{app_id}"), COMMAND_TIMEOUT, Row::read).await.map_err(|error| error.failure())
}

/// As [`row`], with the result of `check`. The signatures may come from any node, and a new key gets them within seconds.
async fn signed_row<T>(
    nodes: &Nodes,
    app_id: &AppId,
    check: impl Fn(&Row) -> Result<T, Failure>,
) -> Result<(Row, Result<T, Failure>), Failure> {
    let until = tokio::time::Instant::now() + COMMAND_TIMEOUT;
    let (path, mut waiting) = (format!("{PATH_ENV_KEY}/{app_id}"), Waiting::new());
    loop {
        let agreed = row(nodes, app_id).await?;
        let failure = match check(&agreed) {
            Ok(key) => return Ok((agreed, Ok(key))),
            Err(failure) => failure,
        };
        let mut replies = nodes.get_each(&path);
        while let Some(reply) = replies.next().await {
            let other = reply.outcome.ok().and_then(|answer| Row::read(&answer.body));
            if let Some(other) = other.filter(|other| *other == agreed)
                && let Ok(key) = check(&other)
            {
                return Ok((other, Ok(key)));
            }
        }
        if failure != unsigned() || tokio::time::Instant::now() >= until {
            return Ok((agreed, Err(failure)));
        }
        waiting.on("the signature of the env key");
        tokio::time::sleep(PAUSE).await;
    }
}

/// Public key of the cluster's identity in `generation`, from the pin or else from the attestations of `t` nodes.
async fn identity(nodes: &Nodes, pin: Option<&Path>, generation: Generation) -> Result<Vec<u8>, Failure> {
    nodes.folder.genesis.require_root(RootTag::Id).map_err(|refusal| Failure::refused("the genesis document", &refusal))?;
    let Some(path) = pin else { return root_key(nodes, generation, RootTag::Id).await };
    let pin: Value = serde_json::from_slice(&files::read(path, PIN_BYTES_MAX)?).unwrap_or_default();
    let text = |name: &str| pin.get(name).and_then(Value::as_str);
    let key = text("id_pub").and_then(|key| args::hex_bytes(key).ok());
    let own = text("cluster_id") == Some(nodes.folder.cluster_id.to_string().as_str());
    if own && pin.get("generation").map_or(Some(0), Value::as_u64) != Some(generation.0.into()) {
        let what = format!("{} is not the pin of generation {generation}, which this app has", path.display());
        return Err(Failure::wrong(what, format!("give the pin of `dstack cluster init --generation {generation}`, or none")));
    }
    let wrong =
        || Failure::wrong(format!("{} is no pin of this cluster with id_pub", path.display()), "give what `dstack cluster init` printed");
    key.filter(|_| own).ok_or_else(wrong)
}

/// Returns the key if the identity signed it for this app. Without this check the reporting node could substitute its own key.
fn verified(row: &Row, identity: &[u8], app_id: &AppId) -> Result<String, Failure> {
    let (Some(envpub), Some(signature)) = (row.public_key, &row.signature) else {
        return Err(unsigned());
    };
    let object = SignObject::EnvKey { generation: row.generation, app_id: *app_id, envpub };
    require_signed(&object, signature, identity).map(|()| hex::encode(envpub))
}

/// As [`verified`], for the key of `.sealed-env`. The signature may be 300 s old, or 60 s ahead (dstack/0.6.7.md §7).
fn verified_sealing_key(row: &Row, identity: &[u8], app_id: &AppId, now_s: u64) -> Result<[u8; 32], Failure> {
    let (envpub, timestamp_s, signature) = row.sealing_key().ok_or_else(unsigned)?;
    if !(now_s.saturating_sub(300)..=now_s.saturating_add(60)).contains(&timestamp_s) {
        let what = format!("the signature of the env key is dated {timestamp_s}, and this machine's clock shows {now_s} (unix seconds)");
        return Err(Failure::wrong(what, "check this clock, and CLOCK in `dstack cluster status`"));
    }
    let object = SignObject::SealedEnvKeyAt { generation: row.generation, app_id: *app_id, app_epoch: row.app_epoch, envpub, timestamp_s };
    require_signed(&object, &signature, identity).map(|()| envpub)
}

fn unsigned() -> Failure {
    Failure::unable(
        "the node has no env key with a signature of the cluster's identity yet",
        "try again when t holders are up: they sign it",
    )
}

fn require_signed(object: &SignObject, signature: &[u8], identity: &[u8]) -> Result<(), Failure> {
    let holds = object.identity_digest().is_some_and(|digest| dstack_certificates::identity::verify(identity, &digest, signature).is_ok());
    let forged = "the env key that the node gave is not signed by the cluster's identity";
    let hint = "encrypt nothing to it; ask another node with --node, and find out about this one";
    if holds { Ok(()) } else { Err(Failure::wrong(forged, hint)) }
}

fn retry(arguments: &Retry) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let key = OperatorKey::load(&arguments.key)?;
    block_on(async {
        let app_id = arguments.app_id;
        let before = row(&nodes, &app_id).await?;
        // The log validates the attempt number, which must fit into a byte.
        let spent = || Failure::wrong("255 attempts were made", "register the app under another id");
        let attempt = before.attempt.checked_add(1).ok_or_else(spent)?;
        let attempt = EnvAttempt { app_id, generation: before.generation, app_epoch: before.app_epoch, attempt, operator: None };
        let cluster_id = &nodes.folder.cluster_id;
        let shown = format!("begin attempt {} to compute the env key of app {app_id}\n  cluster       {cluster_id}\n", attempt.attempt);
        if arguments.dry_run {
            return Ok(shown + "state=dry-run\n");
        }
        let attempt = key.retry(cluster_id, attempt, &consent(&shown, arguments.yes)?);
        let taken = [RefusalCode::EnvAttemptOpen, RefusalCode::EnvKeyPinned];
        nodes.submit_to_quorum(PATH_ENV_ATTEMPT, &attempt.encode(), None, &taken, COMMAND_TIMEOUT).await?;
        let begun = format!("app_id={app_id}\nattempt={}\n", attempt.attempt);
        match arguments.wait {
            None => Ok(format!("{begun}state=begun\n")),
            Some(wait) => {
                published(&nodes, &app_id, attempt.attempt, wait).await?;
                if before.app_epoch > 0 {
                    return Ok(format!("{begun}state=published\n"));
                }
                let identity = identity(&nodes, arguments.pin.as_deref(), before.generation).await?;
                let (_, key) = signed_row(&nodes, &app_id, |row| verified(row, &identity, &app_id)).await?;
                key.map(|key| format!("{begun}state=published\npublic_key={key}\n")).map_err(|failure| failure.with_stdout(begun))
            }
        }
    })
}

/// Waits until the attempt has produced a key.
async fn published(nodes: &Nodes, app_id: &AppId, attempt: u8, wait: Duration) -> Result<(), Failure> {
    let until = tokio::time::Instant::now() + wait;
    let mut waiting = Waiting::new();
    loop {
        let row = row(nodes, app_id).await?;
        if row.public_key.is_some() {
            return Ok(());
        }
        let hint = "see `dstack env show` for the node that it named, and that node's log";
        if row.attempt == attempt && !row.open {
            return Err(Failure::wrong(format!("attempt {attempt} ended without a key"), hint));
        }
        if tokio::time::Instant::now() >= until {
            return Err(Failure::unable(format!("no key after {} s; attempt {} is open", wait.as_secs(), row.attempt), hint));
        }
        waiting.on(format!("the env key of attempt {attempt}"));
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use k256::ecdsa::SigningKey;

    use super::*;

    const APP: AppId = AppId([3; 20]);
    const ENVPUB: [u8; 32] = [9; 32];

    fn public(key: &SigningKey) -> Vec<u8> {
        key.verifying_key().to_sec1_point(true).as_bytes().to_vec()
    }

    fn signature(key: &SigningKey, app_id: AppId, envpub: [u8; 32]) -> String {
        let digest = SignObject::EnvKey { generation: Generation(0), app_id, envpub }.identity_digest().unwrap();
        let (signature, recid) = key.sign_prehash_recoverable(&digest);
        hex::encode([signature.to_bytes().as_slice(), &[recid.to_byte()]].concat())
    }

    fn reported(public_key: Option<[u8; 32]>, signature: Option<String>) -> Row {
        let public_key = public_key.map(hex::encode);
        let reported = serde_json::json!({ "attempt": 1, "open": false, "public_key": public_key, "signature": signature });
        Row::read(reported.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn g11_a_key_is_shown_only_under_the_identitys_signature() {
        let identity = SigningKey::from_slice(&[0x33; 32]).unwrap();
        let liar = SigningKey::from_slice(&[0x34; 32]).unwrap();
        let judge = |row: Row| verified(&row, &public(&identity), &APP);
        assert_eq!(judge(reported(Some(ENVPUB), Some(signature(&identity, APP, ENVPUB)))), Ok(hex::encode(ENVPUB)));
        for forged in [
            signature(&liar, APP, ENVPUB),
            // Signatures for another app, and over another key.
            signature(&identity, AppId([4; 20]), ENVPUB),
            signature(&identity, APP, [8; 32]),
            String::new(),
            "00".repeat(65),
        ] {
            let mut report = Vec::new();
            judge(reported(Some(ENVPUB), Some(forged))).unwrap_err().report(&mut report).unwrap();
            assert!(String::from_utf8(report).unwrap().contains("not signed by the cluster's identity"));
        }
        assert!(judge(reported(Some(ENVPUB), None)).is_err() && judge(reported(None, Some(signature(&identity, APP, ENVPUB)))).is_err());
    }

    #[test]
    fn variables_are_sealed_only_to_a_key_that_the_identity_signed() {
        let identity = SigningKey::from_slice(&[0x33; 32]).unwrap();
        let object = SignObject::SealedEnvKeyAt { generation: Generation(0), app_id: APP, app_epoch: 0, envpub: ENVPUB, timestamp_s: 60 };
        let (signed, recid) = identity.sign_prehash_recoverable(&object.identity_digest().unwrap());
        let signed = hex::encode([signed.to_bytes().as_slice(), &[recid.to_byte()]].concat());
        let judge_at = |key: [u8; 32], signature: &str, app_id: AppId, now_s| {
            let whole = json!({ "sealed_public_key": hex::encode(key), "sealed_timestamp": 60, "sealed_signature": signature });
            verified_sealing_key(&Row { whole, ..reported(None, None) }, &public(&identity), &app_id, now_s)
        };
        let judge = |key, signature: &str, app_id| judge_at(key, signature, app_id, 360);
        assert!(judge_at(ENVPUB, &signed, APP, 361).is_err(), "a replay");
        assert_eq!(judge(ENVPUB, &signed, APP), Ok(ENVPUB));
        assert!(judge([8; 32], &signed, APP).is_err() && judge(ENVPUB, &signed, AppId([4; 20])).is_err());
        assert!(judge(ENVPUB, &signature(&identity, APP, ENVPUB), APP).is_err(), "a signature for the other format");
    }

    #[test]
    fn what_is_no_key_is_no_answer() {
        let keys = [r#""09""#, r#""xy""#, &format!("[\"{}\"]", "09".repeat(32)), "{}", "7"];
        for body in
            keys.map(|key| format!(r#"{{"attempt":1,"open":false,"public_key":{key}}}"#)).iter().map(String::as_str).chain(["[]", "\u{1b}"])
        {
            assert!(Row::read(body.as_bytes()).is_none(), "{body}");
        }
        let liars = hex::encode(ENVPUB);
        let beside = format!(r#"{{"attempt":1,"open":false,"public_kecy":"{liars}","combiner":"{liars}"}}"#);
        assert!(!Row::read(beside.as_bytes()).unwrap().shown(&APP, None).contains(&liars));
        assert_eq!(reported(None, None).public_key, None);
    }
}
