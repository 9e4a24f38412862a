//! Runner of attestation test vectors.
//!
//! It serves the tests of `dstack-attest` and `dstack evidence check-manifest`. It is a separate crate because it reads files, which the
//! verifier never does.
//!
//! Source: the vectors' README ("A real vector", "A derived vector", the policy of `expect.result`).
#![forbid(unsafe_code)]

mod case;
mod error;
mod files;
mod identity;
mod manifest;
mod platforms;
#[cfg(feature = "dcap-qvl")]
mod second_verifier;
mod vtpm;

use std::{collections::BTreeMap, path::Path};

pub use error::ManifestError;
pub use manifest::MANIFEST_BYTES_MAX;
pub use platforms::pcrs;
#[cfg(feature = "dcap-qvl")]
pub use second_verifier::{cross_check, cross_check_enclave};

use self::files::{FileError, FileRef, Folder};
use self::manifest::{Expect, Kind, Level, Manifest, Outcome, Vector, load};

/// Platforms that can be run. `ccel` logs are only replayed, and `sgx` quotes must be refused.
pub const PLATFORMS: [&str; 13] = [
    "tdx",
    "dstack-tdx",
    "gcp-tdx",
    "nitro",
    "ccel",
    "sgx",
    "gcp-tpm",
    "gce-tpm",
    "gce-ak-cert",
    "nitro-tpm",
    "tpm-log",
    "sev-snp",
    "azure-tdx",
];

/// Summary of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Vectors with the expected outcome.
    pub right: usize,
    /// Real vectors and derived ones of level `required` with another outcome.
    pub wrong: usize,
    /// Derived vectors of level `recommended` with another outcome.
    pub recommended_differ: usize,
    /// Derived vectors whose files are absent.
    pub skipped: usize,
    /// One line for each wrong vector.
    pub failures: Vec<String>,
    /// One line for each differing `recommended` vector.
    pub differing: Vec<String>,
    /// Selected platforms that were not run, with their number of vectors; 0 if the manifest has none.
    pub not_run: BTreeMap<String, usize>,
}

impl Report {
    /// Whether at least one vector was right and none was wrong.
    #[must_use]
    pub const fn passed(&self) -> bool {
        self.wrong == 0 && self.right > 0
    }
}

/// Runs the vectors of `platforms` (all platforms of the manifest when `None`) in `manifest_path`.
///
/// # Errors
/// [`ManifestError`] when there is nothing to run; a vector that goes wrong is counted, not an error.
pub fn check(manifest_path: &Path, platforms: Option<&[&str]>) -> Result<Report, ManifestError> {
    let manifest = load(manifest_path)?;
    let folder = Folder::of(manifest_path)?;
    let pool = pool(&manifest, &folder)?;
    let by_id: BTreeMap<&str, &Vector> = manifest.vectors.iter().map(|vector| (vector.id.as_str(), vector)).collect();
    let mut report = Report::default();
    for name in platforms.unwrap_or_default() {
        let known = PLATFORMS.contains(name) && manifest.vectors.iter().any(|vector| vector.platform == *name);
        if !known {
            report.not_run.insert((*name).to_owned(), 0);
        }
    }
    for vector in &manifest.vectors {
        let platform = vector.platform.as_str();
        if platforms.is_some_and(|chosen| !chosen.contains(&platform)) {
            continue;
        }
        if !PLATFORMS.contains(&platform) {
            let count = report.not_run.entry(platform.to_owned()).or_default();
            *count = count.saturating_add(1);
            continue;
        }
        report.count(vector, run(vector, &by_id, &folder, &pool));
    }
    Ok(report)
}

enum Verdict {
    Right,
    Skipped,
    Wrong(String),
}

impl Report {
    fn count(&mut self, vector: &Vector, verdict: Verdict) {
        let recommended = vector.kind == Kind::Derived && vector.expect.level == Some(Level::Recommended);
        let counter = match verdict {
            Verdict::Right => &mut self.right,
            Verdict::Skipped => &mut self.skipped,
            Verdict::Wrong(why) if recommended => {
                self.differing.push(format!("{}: {why}", vector.id));
                &mut self.recommended_differ
            }
            Verdict::Wrong(why) => {
                self.failures.push(format!("{}: {why}", vector.id));
                &mut self.wrong
            }
        };
        *counter = counter.saturating_add(1);
    }
}

/// The manifest's DER certificates, which vectors take their intermediates from.
fn pool(manifest: &Manifest, folder: &Folder) -> Result<Vec<Vec<u8>>, ManifestError> {
    let ders = manifest.roots.iter().filter(|file| file.is_der());
    ders.map(|file| folder.read(file).map_err(|error| ManifestError::Malformed { why: error.to_string() })).collect()
}

fn run(vector: &Vector, by_id: &BTreeMap<&str, &Vector>, folder: &Folder, pool: &[Vec<u8>]) -> Verdict {
    let base = match (&vector.base, vector.kind) {
        (Some(base), Kind::Derived) => match by_id.get(base.as_str()) {
            Some(base) => Some(*base),
            // `gcp-bound` is a name without an entry: its vectors list every file
            None if !vector.files.is_empty() => None,
            None => return Verdict::Wrong(format!("its base {base} is not in the manifest")),
        },
        _ => None,
    };
    // `files` lists only what changed; every other role is the base's.
    let mut roles: BTreeMap<&str, &FileRef> =
        base.into_iter().flat_map(|base| &base.files).map(|(role, file)| (role.as_str(), file)).collect();
    roles.extend(vector.files.iter().map(|(role, file)| (role.as_str(), file)));
    let mut contents = BTreeMap::new();
    for (role, file) in roles {
        match folder.read(file) {
            Ok(bytes) => contents.insert(role, bytes),
            Err(FileError::Absent) if vector.kind == Kind::Derived => return Verdict::Skipped,
            Err(error) => return Verdict::Wrong(format!("role {role}: {error}")),
        };
    }
    match platforms::run(vector, &contents, pool) {
        Ok(observed) => compare(vector, &observed),
        Err(why) => Verdict::Wrong(why),
    }
}

fn compare(vector: &Vector, observed: &case::Observed) -> Verdict {
    let expect = vector.expect_as_tdx.as_ref().unwrap_or(&vector.expect);
    let wrong = match (&observed.result, expect.result) {
        (Ok(()), Outcome::Ok) => None,
        (Ok(()), Outcome::Reject) => Some(format!("accepted, expected {}", wanted(expect))),
        (Err(error), Outcome::Ok) => Some(format!("refused as {} ({error}), expected ok", error.class())),
        (Err(error), Outcome::Reject) => {
            let class = error.class().as_str();
            (!accepts(expect, class)).then(|| format!("refused as {class} ({error}), expected {}", wanted(expect)))
        }
    };
    let tcb = || observed.tcb.as_ref().and_then(|tcb| identity::tcb_difference(expect, tcb));
    let missing_tcb = || (observed.tcb.is_none() && expect.tcb_status.is_some()).then(|| "no tcb status was reported".to_owned());
    match wrong.or_else(|| observed.difference.clone()).or_else(tcb).or_else(missing_tcb) {
        None => Verdict::Right,
        Some(why) => Verdict::Wrong(why),
    }
}

fn accepts(expect: &Expect, class: &str) -> bool {
    match &expect.class_any {
        Some(any) => any.iter().any(|wanted| wanted == class || wanted == "any"),
        None => expect.class.as_deref() == Some(class),
    }
}

fn wanted(expect: &Expect) -> String {
    match (&expect.class_any, &expect.class) {
        (Some(any), _) => any.join(" or "),
        (None, Some(class)) => class.clone(),
        (None, None) => "a refusal".to_owned(),
    }
}
