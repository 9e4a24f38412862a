//! Section `[authority]`: the webhook that this node asks, and its providers of a chain.
//!
//! Owns: its keys, ranges, the files it names. Never: shows the token. Source: ADR 0024; ADR 0069; dstack/kms-api.md §9.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use dstack_actors::authority::OsImages;
use dstack_authority::chain::ProviderUrl;
use dstack_authority::{Api, Authority, LEASE_MAX, Settings};
use dstack_protocol::limits::SEAT_HOSTS_MAX;
use dstack_secret::SecretBytes;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};

use crate::features::Feature;

/// Longest wait for an answer, ms: below what a coordinator waits for a holder (3 s).
const TIMEOUT_MS_MAX: u64 = 2500;
/// Largest token file, bytes.
const TOKEN_BYTES_MAX: usize = 4096;
/// Most rows of `os_images`: an image has one for each size of machine that it boots on.
const OS_IMAGES_MAX: usize = 4096;

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawAuthority {
    #[serde(default)]
    kind: Kind,
    #[serde(default)]
    url: Option<String>,
    #[serde(default, deserialize_with = "urls")]
    providers: Vec<ProviderUrl>,
    #[serde(default)]
    token_files: Vec<PathBuf>,
    #[serde(default = "default_witnesses_mb")]
    witnesses_mb: u32,
    #[serde(default)]
    api: Api,
    #[serde(default)]
    self_check: Option<bool>,
    #[serde(default = "default_timeout_ms")]
    timeout_ms: u64,
    #[serde(default = "default_lease_s")]
    lease_s: u64,
    #[serde(default)]
    token_file: Option<PathBuf>,
    #[serde(default)]
    ca_file: Option<PathBuf>,
    #[serde(default)]
    plain_http: bool,
    #[serde(default)]
    os_images: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    #[default]
    Webhook,
    Chain,
}

/// Serde's own error would quote a URL that stands in place of the list, with its key.
fn urls<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<ProviderUrl>, D::Error> {
    let texts = Vec::<String>::deserialize(from).map_err(|_| D::Error::custom("expected a list of URLs"))?;
    texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
}

const fn default_witnesses_mb() -> u32 {
    1024
}

const fn default_timeout_ms() -> u64 {
    2000
}

const fn default_lease_s() -> u64 {
    60
}

/// The authority of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AuthorityConfig {
    /// With providers, the webhook serves only until the operators set a chain.
    url: Option<String>,
    providers: Vec<ProviderUrl>,
    /// None, or one for each provider. An empty path stands for no token.
    token_files: Vec<PathBuf>,
    /// Room for the witnesses of approvals, MiB. With 0 none are kept.
    witnesses_mb: u32,
    api: Api,
    /// Whether the authority is asked about this node too.
    pub(crate) self_check: bool,
    timeout: Duration,
    lease: Duration,
    token_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    plain_http: bool,
    os_images: OsImages,
}

impl AuthorityConfig {
    /// Checks ranges and address; the files are read by [`AuthorityConfig::open`].
    pub(crate) fn checked(raw: RawAuthority) -> anyhow::Result<Self> {
        let RawAuthority {
            kind,
            url,
            providers,
            token_files,
            witnesses_mb,
            api,
            self_check,
            timeout_ms,
            lease_s,
            token_file,
            ca_file,
            plain_http,
            os_images,
        } = raw;
        if kind == Kind::Chain {
            Feature::Chain.require("authority.kind")?;
        }
        match kind {
            Kind::Webhook if url.is_none() => bail!("authority.url: a webhook needs it; for contracts, set kind = \"chain\" and providers"),
            Kind::Webhook if !providers.is_empty() => bail!("authority.providers: they need kind = \"chain\""),
            Kind::Chain if !(1..=SEAT_HOSTS_MAX).contains(&providers.len()) => {
                bail!("authority.providers: 1 to {SEAT_HOSTS_MAX}, got {}", providers.len())
            }
            Kind::Chain if url.is_none() && (token_file.is_some() || ca_file.is_some() || plain_http) => {
                bail!(
                    "authority.token_file, ca_file and plain_http are for the webhook's url; providers have token_files and public certificates"
                )
            }
            _ if !token_files.is_empty() && token_files.len() != providers.len() => {
                bail!(
                    "authority.token_files: one for each of the {} providers, or \"\" for none; got {}",
                    providers.len(),
                    token_files.len()
                )
            }
            _ => {}
        }
        // Under contracts the operators keep the cluster.
        let self_check = self_check.unwrap_or(kind == Kind::Webhook);
        let os_images = images(&os_images)?;
        if !(1..=TIMEOUT_MS_MAX).contains(&timeout_ms) {
            bail!("authority.timeout_ms: 1 to {TIMEOUT_MS_MAX}, got {timeout_ms}");
        }
        // With a shorter lease, an authorization could expire during its release.
        if !(1..=LEASE_MAX.as_secs()).contains(&lease_s) {
            bail!("authority.lease_s: 1 to {}, got {lease_s}", LEASE_MAX.as_secs());
        }
        let (timeout, lease) = (Duration::from_millis(timeout_ms), Duration::from_secs(lease_s));
        let config =
            Self { url, providers, token_files, witnesses_mb, api, self_check, timeout, lease, token_file, ca_file, plain_http, os_images };
        Authority::new(config.settings(None, Vec::new())).map_err(|error| anyhow::anyhow!("authority.url: {error}"))?;
        #[cfg(feature = "chain")]
        dstack_chain::Chain::new(config.providers.iter().map(|url| (url.clone(), None)), timeout)
            .map_err(|error| anyhow::anyhow!("authority.providers: {error}"))?;
        Ok(config)
    }

    fn settings(&self, token: Option<SecretBytes>, roots: Vec<Vec<u8>>) -> Settings {
        Settings {
            url: self.url.clone(),
            api: self.api,
            timeout: self.timeout,
            lease: self.lease,
            token,
            roots,
            plain_http: self.plain_http,
        }
    }

    /// The operator's mapping from boot registers to OS image hashes.
    pub(crate) fn os_images(&self) -> &OsImages {
        &self.os_images
    }

    /// Reads the configured files and builds the client.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub(crate) fn open(&self, data_dir: &Path) -> anyhow::Result<Authority> {
        let token = self.token_file.as_deref().map(token).transpose().context("authority.token_file")?;
        let roots = self.ca_file.as_deref().map(roots).transpose().context("authority.ca_file")?;
        let authority = Authority::new(self.settings(token, roots.unwrap_or_default())).context("authority.url")?;
        if self.providers.is_empty() { Ok(authority) } else { self.add_chain(authority, data_dir) }
    }

    #[cfg(feature = "chain")]
    fn add_chain(&self, authority: Authority, data_dir: &Path) -> anyhow::Result<Authority> {
        use std::sync::Arc;

        use dstack_chain::{Chain, Witnesses};

        let tokens = self.token_files.iter().map(|path| (!path.as_os_str().is_empty()).then(|| token(path)).transpose());
        let mut tokens = tokens.collect::<Result<Vec<_>, _>>().context("authority.token_files")?.into_iter();
        let chain = Chain::new(self.providers.iter().map(|url| (url.clone(), tokens.next().flatten())), self.timeout)?;
        let witnesses = (self.witnesses_mb > 0).then(|| Witnesses::open(data_dir, u64::from(self.witnesses_mb) << 20));
        Ok(authority.with_chain(Arc::new(chain.with_witnesses(witnesses))))
    }

    #[cfg(not(feature = "chain"))]
    fn add_chain(&self, authority: Authority, _data_dir: &Path) -> anyhow::Result<Authority> {
        Feature::Chain.require("authority.providers")?;
        Ok(authority)
    }
}

/// Rows of two hashes, each set of registers once.
fn images(rows: &BTreeMap<String, String>) -> anyhow::Result<OsImages> {
    let hash = |text: &str| {
        let mut hash = [0; 32];
        let wrong = || {
            format!(
                "authority.os_images: expected \"<64 hex digits>\" = \"<64 hex digits>\", got {:?}",
                &text.chars().take(80).collect::<String>()
            )
        };
        hex::decode_to_slice(text, &mut hash).map(|()| hash).with_context(wrong)
    };
    if rows.len() > OS_IMAGES_MAX {
        bail!("authority.os_images: at most {OS_IMAGES_MAX} rows, got {}", rows.len());
    }
    let mut images = OsImages::new();
    for (registers, image) in rows {
        if images.insert(hash(registers)?, hash(image)?).is_some() {
            bail!("authority.os_images: {registers} stands there twice");
        }
    }
    Ok(images)
}

/// A token: one line of printable ASCII.
fn token(path: &Path) -> anyhow::Result<SecretBytes> {
    let mut bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let length = bytes.trim_ascii_end().len();
    bytes.truncate(length);
    let count = bytes.len();
    let printable = bytes.iter().all(u8::is_ascii_graphic);
    let token = SecretBytes::take(bytes);
    if count == 0 || count > TOKEN_BYTES_MAX || !printable {
        bail!("{}: one line of 1 to {TOKEN_BYTES_MAX} printable characters without a space, got {count} bytes", path.display());
    }
    Ok(token)
}

/// Certificates of a PEM file, DER.
fn roots(path: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut found = Vec::new();
    for block in x509_parser::pem::Pem::iter_from_buffer(&bytes) {
        let block = block.map_err(|error| anyhow::anyhow!("{}: {error}", path.display()))?;
        if block.label == "CERTIFICATE" {
            found.push(block.contents);
        }
    }
    if found.is_empty() {
        bail!("{}: at least one certificate in PEM", path.display());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(token_file: Option<PathBuf>, ca_file: Option<PathBuf>) -> AuthorityConfig {
        let raw = RawAuthority {
            kind: Kind::Webhook,
            url: Some("http://127.0.0.1:1".into()),
            providers: Vec::new(),
            token_files: Vec::new(),
            witnesses_mb: 0,
            api: Api::Auto,
            self_check: None,
            timeout_ms: 2000,
            lease_s: 60,
            token_file,
            ca_file,
            plain_http: false,
            os_images: BTreeMap::new(),
        };
        AuthorityConfig::checked(raw).unwrap()
    }

    #[test]
    fn files_hold_a_token_and_certificates_or_the_node_does_not_start() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, content).unwrap();
            Some(path)
        };
        assert!(config(None, None).open(dir.path()).is_ok());
        assert!(config(file("token", "of-the-cluster\n"), None).open(dir.path()).is_ok());
        let certificate = rcgen::generate_simple_self_signed(vec!["auth.example".to_owned()]).unwrap().cert.pem();
        assert!(config(None, file("ca", &certificate)).open(dir.path()).is_ok());
        for (token, ca, names) in [
            (Some(dir.path().join("absent")), None, "token_file"),
            (file("empty", "\n"), None, "token_file"),
            (file("two", "a\nb"), None, "token_file"),
            (None, Some(dir.path().join("absent")), "ca_file"),
            (None, file("none", "no pem"), "ca_file"),
            (None, file("cut", certificate.get(..200).unwrap()), "ca_file"),
        ] {
            let Err(error) = config(token, ca).open(dir.path()) else { panic!("{names}") };
            let error = format!("{error:#}");
            assert!(error.contains(names) && !error.contains("of-the-cluster"), "{error}");
        }
    }
}
