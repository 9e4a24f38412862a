//! Reading and writing of sealed files, for `dstack secret` and `dstack build`.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use dstack_protocol::Wire as _;
use dstack_protocol::file::{Label, WrappedKey};
use dstack_sealed::{Digests, Header, Recipient, SealedError};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::failure::Failure;
use crate::operator::OperatorKey;

/// Opens a file that has at least one recipient of dstack. Returns its header, and a reader at its payload.
pub(crate) fn open(path: &Path) -> Result<(Header, BufReader<File>), Failure> {
    let file = File::open(path).map_err(|error| Failure::unable(format!("cannot read {}: {error}", path.display()), "check the path"))?;
    let mut payload = BufReader::new(file);
    let header = Header::read(&mut payload).map_err(|error| failure(path, &error))?;
    if header.keys.is_empty() {
        return Err(Failure::wrong(format!("{} is sealed for no app", path.display()), "encrypt it to `dstack secret recipient`"));
    }
    Ok((header, payload))
}

/// Fails unless `path` is free, or has an earlier version of the secret: one whose every recipient is succeeded by one of `recipients`.
pub(crate) fn require_earlier(path: &Path, recipients: &[Recipient]) -> Result<(), Failure> {
    let succeeds = |new: &Label, old: &Label| {
        (new.cluster_id, new.app_id, &new.name, new.signer) == (old.cluster_id, old.app_id, &old.name, old.signer)
            && new.generation >= old.generation
            && new.version >= old.version
    };
    let is_succeeded = |old: &WrappedKey| recipients.iter().any(|new| succeeds(new.label(), &old.label));
    if !path.exists() || open(path).is_ok_and(|(old, _)| old.keys.iter().all(is_succeeded)) {
        return Ok(());
    }
    let what = format!("{} is no earlier version of this secret, and its content would be lost", path.display());
    Err(Failure::usage(what, "compare --app, --key, --pin and --version with `dstack secret inspect`, or remove that file"))
}

pub(crate) fn signature_path(file: &Path) -> PathBuf {
    file.with_added_extension("sig")
}

pub(crate) fn failure(path: &Path, error: &SealedError) -> Failure {
    let what = format!("{}: {error}", path.display());
    match error {
        SealedError::Io { .. } => Failure::unable(what, "check the paths, their permissions and the free space"),
        _ => Failure::wrong(what, "see `dstack secret --help`"),
    }
}

/// Seals a small file. Returns it, and its signature if there is a key.
pub(crate) fn sealed_in_memory(
    recipients: &[Recipient],
    key: Option<&OperatorKey>,
    mut plaintext: &[u8],
) -> Result<(Vec<u8>, Option<Vec<u8>>), SealedError> {
    let mut file = Vec::new();
    dstack_sealed::seal(recipients, &mut plaintext, &mut file)?;
    let mut payload = file.as_slice();
    let digests = Digests::of(&Header::read(&mut payload)?, payload)?;
    let signature = key.map(|key| key.sign_file(digests).encode());
    Ok((file, signature))
}

/// A bar on a terminal, for a file that is large enough to wait for.
pub(crate) fn progress(doing: &'static str, file: &File) -> ProgressBar {
    let Some(size) = file.metadata().ok().map(|file| file.len()).filter(|size| *size >= 16 << 20) else { return ProgressBar::hidden() };
    let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes} of {total_bytes}, {eta}").expect("the template is valid");
    ProgressBar::new(size).with_style(style).with_message(doing).with_finish(ProgressFinish::AndClear)
}
