//! The arguments from which labels are made.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use dstack_protocol::file::{Label, check_name};
use dstack_protocol::{AppId, ClusterId, Generation, UnixMillis};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_sealed::Recipient;
use serde_json::Value;

use crate::failure::Failure;
use crate::nodes::{COMMAND_TIMEOUT, Nodes, block_on};
use crate::policy::registry;
use crate::{args, context, files};

#[derive(Args)]
pub(super) struct LabelArguments {
    /// Name under which the app expects the file: its key under `secrets`, or `env` for .env.
    #[arg(value_parser = file_name)]
    pub(super) name: String,
    /// App id; may be repeated. A registered app's name is looked up in the cluster of the context or of DSTACK_GENESIS.
    #[arg(long = "app", value_name = "APP", value_delimiter = ',')]
    apps: Vec<String>,
    /// The cluster's pin, from its operators. Whoever gives you a false one can read the file.
    #[arg(long, default_value = "pin.json")]
    pin: PathBuf,
    /// Version of the file [default: the present time in Unix seconds]
    #[arg(long = "version", id = "file_version", value_name = "NUMBER")]
    version: Option<u64>,
    /// Open only for this compose hash, or image hash of an enclave, whatever operators allow; may be repeated.
    #[arg(long = "compose-hash", value_name = "HEX", value_delimiter = ',', value_parser = args::hash)]
    compose_hashes: Vec<[u8; 32]>,
    /// Open only on this OS image or boot id; may be repeated. Outside enclaves, --compose-hash needs it.
    #[arg(long = "os-image", value_name = "HEX", value_delimiter = ',', value_parser = args::hash)]
    os_images: Vec<[u8; 32]>,
    /// Open only until the end of this day (UTC), or until a time such as 2027-06-30T12:00:00Z.
    #[arg(long, value_name = "DATE", value_parser = last_moment)]
    until: Option<UnixMillis>,
}

fn file_name(text: &str) -> Result<String, &'static str> {
    let rule = "expected 1 to 128 characters of A-Z a-z 0-9 . _ -, and no dot at the beginning; the secret of .env is named `env`";
    check_name(text).map(|()| text.to_owned()).map_err(|_| rule)
}

fn last_moment(text: &str) -> Result<UnixMillis, String> {
    args::time(&format!("{text}T23:59:59Z")).or_else(|_| args::time(text))
}

impl LabelArguments {
    /// One recipient for each app, and for `of_build` too.
    pub(super) fn recipients(&self, signer: Option<[u8; 32]>, of_build: Option<AppId>) -> Result<Vec<Recipient>, Failure> {
        let pin = EncryptionPin::load(&self.pin)?;
        if self.until.is_some_and(|until| until <= SystemClock::new().now()) {
            return Err(Failure::usage("--until lies in the past, so the file would never open", "give a later date"));
        }
        let mut apps = self.apps.iter().map(|app| app_id(app, pin.cluster_id)).collect::<Result<BTreeSet<_>, _>>()?;
        apps.extend(of_build);
        if apps.is_empty() {
            return Err(Failure::usage("no app is named", "give --app"));
        }
        if !self.compose_hashes.is_empty() && self.os_images.is_empty() {
            eprintln!("note: without --os-image, this opens only in a Nitro Enclave; elsewhere any OS could claim that compose hash");
        }

        let ascending = |hashes: &[[u8; 32]]| Vec::from_iter(BTreeSet::from_iter(hashes.iter().copied()));
        let version = self.version.unwrap_or_else(new_version);
        let recipient = |app_id| {
            let label = Label {
                not_after_s: self.until.map(|until| until.0 / 1000),
                compose_hashes: ascending(&self.compose_hashes),
                os_images: ascending(&self.os_images),
                ..pin.label(app_id, &self.name, signer, version)
            };
            Recipient::new(&label).map_err(|error| Failure::usage(error.to_string(), "mend the arguments"))
        };
        apps.into_iter().map(recipient).collect()
    }
}

/// The time as a version rises without anybody having to keep count.
pub(crate) fn new_version() -> u64 {
    SystemClock::new().now().0 / 1000
}

/// An id, or the id that a quorum of nodes reports for a name.
fn app_id(app: &str, cluster_id: ClusterId) -> Result<AppId, Failure> {
    if let Some(app_id) = AppId::from_hex(app) {
        return Ok(app_id);
    }
    let unnamed =
        || Failure::usage(format!("{app:?} is no app id, and no cluster is named"), "give 40 hex digits, or run `dstack context set`");
    let nodes = Nodes::new(&context::remembered()?.ok_or_else(unnamed)?)?;
    if nodes.folder.cluster_id != cluster_id {
        return Err(Failure::wrong(format!("the pin is of cluster {cluster_id}, and the context of another"), "give the app's id"));
    }
    nodes.require_threshold("the app's id")?;
    crate::app::named(&block_on(registry::apps(&nodes, COMMAND_TIMEOUT))?, app)
}

/// The part of a pin that an owner needs.
pub(crate) struct EncryptionPin {
    pub(crate) cluster_id: ClusterId,
    generation: Generation,
    pk_enc: [u8; 32],
}

impl EncryptionPin {
    pub(crate) fn load(path: &Path) -> Result<Self, Failure> {
        let pin: Value = serde_json::from_slice(&files::read(path, 4096)?).unwrap_or_default();
        let hash = |name: &str| args::hash(pin.get(name)?.as_str()?).ok();
        let generation = pin.get("generation").and_then(|number| u32::try_from(number.as_u64()?).ok());
        let (Some(cluster_id), Some(generation)) = (hash("cluster_id"), generation) else {
            return Err(Failure::wrong(format!("{} is no pin", path.display()), "give the file that `dstack cluster init` wrote as --pin"));
        };
        let fix = "have the operators run `dstack generation new`, and give the pin of that generation; no app has to move to it";
        let pk_enc =
            hash("pk_enc").ok_or_else(|| Failure::wrong(format!("{} has no pk_enc, so its roots open no files", path.display()), fix))?;
        Ok(Self { cluster_id: ClusterId(cluster_id), generation: Generation(generation), pk_enc })
    }

    /// A label that leaves the code to the app's policy, and never expires.
    pub(crate) fn label(&self, app_id: AppId, name: &str, signer: Option<[u8; 32]>, version: u64) -> Label {
        let Self { cluster_id, generation, pk_enc } = *self;
        let (compose_hashes, os_images) = Default::default();
        Label {
            cluster_id,
            generation,
            pk_enc,
            app_id,
            name: name.to_owned(),
            signer,
            version,
            not_after_s: None,
            compose_hashes,
            os_images,
        }
    }
}
