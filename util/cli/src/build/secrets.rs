//! The secrets of a build: they are sealed here, and only ciphertext reaches the output folder.
//!
//! Source: ADR 0082.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dstack_deploy::{DeployError, IDENTITY_FILE};
use dstack_env::dotenv;
use dstack_env::secrets::{Entry, FILE_BYTES_MAX, MANIFEST_MEMBER, Manifest, file_names};
use dstack_protocol::file::Label;
use dstack_protocol::{AppId, ClusterId};
use dstack_sealed::{Expected, Opening, Recipient, SealedError};
use dstack_secret::SecretBytes;
use serde_json::Value;

use crate::app::document;
use crate::failure::Failure;
use crate::operator::OperatorKey;
use crate::sealed_file::{failure, require_earlier, sealed_in_memory, signature_path};
use crate::secret::{EncryptionPin, new_version};
use crate::{args, files};

/// The folder of a build that holds what the host supplies.
const SUPPLIED: &str = "cluster";
const SHARED_DISK: &str = "gcp/shared.raw";
const USER_CONFIG: &str = "gcp/user-config.json";

/// Sealed files and signatures by their file names.
type Files = BTreeMap<String, Vec<u8>>;

/// A file that its guest will accept.
struct Sealed {
    label: Label,
    file: Vec<u8>,
    signature: Option<Vec<u8>>,
}

impl Sealed {
    fn checked(file: Vec<u8>, signature: Option<Vec<u8>>, expected: &Expected<'_>) -> Result<Self, SealedError> {
        let label = Opening::begin(file.as_slice(), signature.as_deref(), expected)?.wrapped_key().label.clone();
        Ok(Self { label, file, signature })
    }

    fn into_files(self) -> impl Iterator<Item = (String, Vec<u8>)> {
        file_names(&self.label.name).into_iter().zip([Some(self.file), self.signature]).filter_map(|(name, bytes)| Some((name, bytes?)))
    }
}

/// Whether the file at this path of a build has ciphertext, which differs each time that it is sealed.
pub(super) fn has_ciphertext(path: &str) -> bool {
    let is_sealed = path.strip_prefix("cluster/").is_some_and(|name| name.ends_with(".age") || name.ends_with(".age.sig"));
    is_sealed || [SHARED_DISK, USER_CONFIG].contains(&path)
}

/// The names of the variables in a file of the project.
pub(super) fn names_in(path: &Path) -> Result<Option<BTreeSet<String>>, DeployError> {
    let wrong = |why: String| DeployError::Input { input: path.display().to_string(), why, fix: "write lines of NAME=value, in clear" };
    if !path.is_file() {
        return Ok(None);
    }
    let file = read_plaintext(path).map_err(|failure| wrong(failure.what().to_owned()))?;
    Ok(Some(file.expose(dotenv::parse).map_err(|error| wrong(error.to_string()))?.into_keys().collect()))
}

/// What sealing needs besides the files.
pub(super) struct Sealer<'a> {
    /// The folder of the compose file.
    pub(super) project: &'a Path,
    /// The output folder, which may have files from an earlier build.
    pub(super) out: &'a Path,
    pub(super) pin: EncryptionPin,
    pub(super) key: Option<&'a OperatorKey>,
    pub(super) app_id: AppId,
}

impl Sealer<'_> {
    /// Seals each file that is in clear, and checks each that is sealed already. It says what it does with each.
    pub(super) fn files(&self, manifest: &Manifest) -> Result<Files, Failure> {
        let mut all = Files::new();
        for (name, entry) in manifest {
            let (source, expected) = (self.project.join(&entry.path), expected(self.pin.cluster_id, self.app_id, name, entry));
            let key = self.key.filter(|key| Some(key.public_key()) == expected.signer);
            let plaintext = source.exists().then(|| read_plaintext(&source)).transpose()?;
            let earlier = already_sealed(&self.out.join(SUPPLIED).join(format!("{name}.age")), &expected).ok();
            // A plaintext is as old as its last change. A later build therefore cannot pass a leaked value off as a new one.
            let version = changed_at_s(&source).min(new_version());
            let is_superseded = earlier.as_ref().is_some_and(|earlier| earlier.label.version > version);

            let sealed = match (plaintext, earlier) {
                (Some(file), earlier) if file.expose(|bytes| bytes.starts_with(b"age-encryption.org/")) => {
                    let given = already_sealed(&source, &expected)?;
                    earlier.filter(|earlier| earlier.label.version > given.label.version).unwrap_or(given)
                }
                (Some(plaintext), earlier) if !is_superseded && key.map(OperatorKey::public_key) == expected.signer => {
                    if earlier.is_some_and(|earlier| is_restricted(&earlier.label)) {
                        let what = format!("`{name}` is sealed for named code or until a date, and this build would drop that condition");
                        return Err(Failure::wrong(what, format!("seal {} with `dstack secret seal --dist` first", source.display())));
                    }
                    let label = self.pin.label(self.app_id, name, expected.signer, version);
                    let recipient = Recipient::new(&label).map_err(|error| failure(&source, &error))?;
                    eprintln!("sealed {} as `{name}`, version {version}", source.display());
                    sealed(entry, &expected, &[recipient], key, &plaintext)?
                }
                (_, Some(earlier)) => {
                    eprintln!("kept `{name}` as it was sealed in {}; this build has no newer value that it can sign", self.out.display());
                    earlier
                }
                (_, None) => {
                    let command = format!("dstack secret seal {name} --dist {} --key KEY < FILE", self.out.display());
                    eprintln!("warning: `{name}` is not sealed, and the app does not start without it; its signer runs `{command}`");
                    continue;
                }
            };
            all.extend(sealed.into_files());
        }
        Ok(all)
    }
}

/// Unix seconds, or 0 if the file is missing.
fn changed_at_s(path: &Path) -> u64 {
    path.metadata().ok().and_then(|file| file.mtime().try_into().ok()).unwrap_or(0)
}

fn is_restricted(label: &Label) -> bool {
    !label.compose_hashes.is_empty() || !label.os_images.is_empty() || label.not_after_s.is_some()
}

/// Refuses a build that would remove a sealed file from `out`, which may be the only copy of what `dstack secret seal --dist` put there.
pub(super) fn require_none_lost(out: &Path, is_in_build: impl Fn(&str) -> bool) -> Result<(), Failure> {
    let entries = out.join(SUPPLIED).read_dir().into_iter().flatten().flatten();
    let mut paths = entries.map(|entry| format!("{SUPPLIED}/{}", entry.file_name().display()));
    match paths.find(|path| path.ends_with(".age") && !is_in_build(path)) {
        None => Ok(()),
        Some(path) => Err(Failure::wrong(
            format!("this build would remove {}, whose name, signer or app it does not have", out.join(path).display()),
            "compare --key, --signer and --app-id with the earlier build; if the secret is no longer needed, remove the file",
        )),
    }
}

/// The output folder of an earlier build, whose secrets can be replaced.
pub(crate) struct Built {
    folder: PathBuf,
    cluster_id: ClusterId,
    pub(crate) app_id: AppId,
    manifest: Manifest,
}

impl Built {
    pub(crate) fn load(folder: &Path) -> Result<Self, Failure> {
        let json =
            |name| files::read(&folder.join(name), document::FILE_BYTES_MAX).map(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
        let read = |identity: Value, document: Value| {
            Some(Self {
                folder: folder.to_owned(),
                cluster_id: ClusterId(args::hash(document.pointer("/dstack_kms/cluster_id")?.as_str()?).ok()?),
                app_id: AppId::from_hex(identity.get("app_id")?.as_str()?)?,
                manifest: serde_json::from_value(document.get(MANIFEST_MEMBER)?.clone()).ok()?,
            })
        };
        let built = json(IDENTITY_FILE)?.zip(json("app-compose.json")?).and_then(|(identity, document)| read(identity, document));
        built.ok_or_else(|| Failure::wrong(format!("{} is no build with secrets", folder.display()), "give the --out of `dstack build`"))
    }

    /// Seals `input` as the secret `name`, if the guest will accept that. Returns its path, and the next steps.
    pub(crate) fn replace(
        &self,
        name: &str,
        recipients: &[Recipient],
        key: Option<&OperatorKey>,
        input: &mut impl Read,
    ) -> Result<(PathBuf, String), Failure> {
        let names = Vec::from_iter(self.manifest.keys().map(String::as_str)).join(", ");
        let unknown = || Failure::usage(format!("this build has no secret `{name}`"), format!("name one of: {names}"));
        let entry = self.manifest.get(name).ok_or_else(unknown)?;
        let path = self.folder.join(SUPPLIED).join(format!("{name}.age"));
        require_earlier(&path, recipients)?;
        let mut plaintext = Vec::with_capacity(FILE_BYTES_MAX + 1);
        let read = input.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut plaintext);
        let plaintext = SecretBytes::take(plaintext);
        read.map_err(|error| Failure::unable(format!("cannot read the plaintext: {error}"), "check the input"))?;
        let expected = expected(self.cluster_id, self.app_id, name, entry);
        let supplied: Files = sealed(entry, &expected, recipients, key, &plaintext)?.into_files().collect();

        let (mut scripts, shared) = (Vec::new(), self.folder.join(SHARED_DISK));
        if shared.exists() {
            let (disk, user_config) = dstack_deploy::gcp::replace_files(&files::read(&shared, 128 << 20)?, &supplied)?;
            files::replace(&self.folder.join(USER_CONFIG), &user_config)?;
            files::replace(&shared, &disk)?;
            scripts.push("gcp/rotate.sh");
        }
        scripts.extend(self.folder.join("nitro").exists().then_some("nitro/up.sh"));
        files::make_folder(&self.folder.join(SUPPLIED))?;
        for (file_name, bytes) in &supplied {
            files::replace_streamed(&self.folder.join(SUPPLIED).join(file_name), |file| std::io::Write::write_all(file, bytes))?;
        }
        let next = format!("next: run {}; then `dstack secret require {}` shuts out older values\n", scripts.join(" and "), path.display());
        eprintln!("note: a later build seals the project's {} again, so leave no older value in that file", entry.path);
        Ok((path, next))
    }
}

fn expected<'a>(cluster_id: ClusterId, app_id: AppId, name: &'a str, entry: &Entry) -> Expected<'a> {
    Expected {
        cluster_id,
        app_id,
        name,
        signer: entry.signer.as_ref().and_then(|key| args::hash(key).ok()),
        min_version: entry.min_version,
    }
}

/// Seals a file, and makes the checks that would otherwise stop the guest. Of a file of variables, only the measured names are sealed.
fn sealed(
    entry: &Entry,
    expected: &Expected<'_>,
    recipients: &[Recipient],
    key: Option<&OperatorKey>,
    plaintext: &SecretBytes,
) -> Result<Sealed, Failure> {
    let wrong = |why: String, fix| Failure::wrong(format!("the secret `{}`: {why}", expected.name), fix);
    let mut normalized = None;
    if let Some(names) = &entry.variables {
        let mut variables = plaintext.expose(dotenv::parse).map_err(|error| wrong(error.to_string(), "write lines of NAME=value"))?;
        variables.retain(|name, _| names.contains(name));
        if let Some(missing) = names.iter().find(|name| !variables.contains_key(*name)) {
            return Err(wrong(format!("it lacks the variable {missing}"), "give all variables; other names need a new build"));
        }
        normalized = Some(dotenv::write(&variables));
    }
    let sealed = normalized.as_ref().unwrap_or(plaintext).expose(|bytes| sealed_in_memory(recipients, key, bytes));
    let (file, signature) = sealed.map_err(|error| wrong(error.to_string(), "try again"))?;
    if file.len() > FILE_BYTES_MAX {
        return Err(wrong("it has more than 1 MiB".to_owned(), LARGE));
    }
    Sealed::checked(file, signature, expected)
        .map_err(|error| wrong(error.to_string(), "compare --key, --pin and --version with the build"))
}

const LARGE: &str = "have the app open a large file itself, with `dstack-util open` (docs/secrets.md)";

fn already_sealed(path: &Path, expected: &Expected<'_>) -> Result<Sealed, Failure> {
    let (file, signature) = (files::read(path, FILE_BYTES_MAX)?, files::read(&signature_path(path), 1024).ok());
    let wrong = |error| Failure::wrong(format!("{}: {error}", path.display()), "seal it for this app, or give its app's id as --app-id");
    Sealed::checked(file, signature, expected).map_err(wrong)
}

fn read_plaintext(path: &Path) -> Result<SecretBytes, Failure> {
    if path.metadata().is_ok_and(|file| file.len() > FILE_BYTES_MAX as u64) {
        return Err(Failure::wrong(format!("{} has more than 1 MiB", path.display()), LARGE));
    }
    files::read(path, FILE_BYTES_MAX).map(SecretBytes::take)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::{Duration, UNIX_EPOCH};

    use dstack_sealed::Header;

    use super::*;

    /// The generator of ristretto255.
    const PK_ENC: &str = "e2f2ae0a6abc4e71a884a961c500515f58e30b6aa582dd8db6a65945e08d2d76";

    #[test]
    fn a_later_build_neither_undoes_a_rotation_nor_drops_a_condition_or_a_file() {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, app_id) = (scratch.path(), AppId([1; 20]));
        fs::write(dir.join("pin"), format!(r#"{{"cluster_id":"{PK_ENC}","generation":0,"pk_enc":"{PK_ENC}"}}"#)).unwrap();
        fs::create_dir(dir.join(SUPPLIED)).unwrap();
        let sealer = Sealer { project: dir, out: dir, pin: EncryptionPin::load(&dir.join("pin")).unwrap(), key: None, app_id };
        let manifest =
            Manifest::from([("key".to_owned(), Entry { path: "key".to_owned(), signer: None, min_version: 0, variables: None })]);

        let version_after_a_change_at = |second| {
            File::create(dir.join("key")).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
            let files = sealer.files(&manifest).ok()?;
            Some(Header::read(&mut files["key.age"].as_slice()).unwrap().keys[0].label.version)
        };
        let rotate = |version, not_after_s| {
            let recipient = Recipient::new(&Label { not_after_s, ..sealer.pin.label(app_id, "key", None, version) }).unwrap();
            fs::write(dir.join("cluster/key.age"), sealed_in_memory(&[recipient], None, b"new").unwrap().0).unwrap();
        };
        assert_eq!(version_after_a_change_at(100), Some(100));
        rotate(200, None);
        assert_eq!([100, 300].map(version_after_a_change_at), [Some(200), Some(300)]);
        rotate(200, Some(1000));
        assert_eq!([100, 300].map(version_after_a_change_at), [Some(200), None]);
        assert!(require_none_lost(dir, |path| path == "cluster/key.age").is_ok() && require_none_lost(dir, |_| false).is_err());
    }
}
