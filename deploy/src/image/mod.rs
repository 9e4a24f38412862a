//! Container images, from a digest to a tree of files.
//!
//! The digest in the compose file vouches for the manifest, and the manifest for every blob. The source is not trusted.
//! Source: OCI image specification.

mod layers;
mod local;
mod reference;
mod registry;
mod spelling;

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

pub use local::Layouts;
pub(crate) use reference::Hashed;
pub use reference::{Digest, Reference};

use crate::DeployError;
use crate::tree::Tree;

const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
const LAYERS_MAX: usize = 256;
const FOR_AMD64: &str = "use an image for linux/amd64";
const REBUILD: &str = "build the image anew with an ordinary tool, because other tools may see another image under this digest";
/// The media types of OCI and of Docker.
const INDEX_TYPES: [&str; 2] = ["application/vnd.oci.image.index.v1+json", "application/vnd.docker.distribution.manifest.list.v2+json"];
const MANIFEST_TYPES: [&str; 2] = ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"];
/// The type of a layer may go on with its compression.
const LAYER_TYPES: [&str; 2] = ["application/vnd.oci.image.layer.v1.tar", "application/vnd.docker.image.rootfs.diff.tar"];

/// Where images come from.
#[derive(Debug)]
pub enum Source {
    /// The registry that each image names.
    Registries,
    Local(Layouts),
}

/// An unpacked image.
#[derive(Debug)]
pub struct Image {
    pub files: Tree,
    pub(crate) defaults: Defaults,
}

/// How the image wants to be run.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Defaults {
    pub(crate) entrypoint: Option<Vec<String>>,
    pub(crate) cmd: Option<Vec<String>>,
    pub(crate) env: Option<Vec<String>>,
    pub(crate) working_dir: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) volumes: Option<BTreeMap<String, IgnoredAny>>,
    pub(crate) healthcheck: Option<Healthcheck>,
}

/// Durations are in nanoseconds. Zero, or an empty test, stands for the default.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Healthcheck {
    pub(crate) test: Vec<String>,
    pub(crate) interval: u64,
    pub(crate) timeout: u64,
    pub(crate) start_period: u64,
    pub(crate) retries: u64,
}

/// An index or a manifest.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    media_type: Option<String>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

impl Manifest {
    /// Parses a document that is plainly one of the two kinds. Other tools tell the kind by a media type, which the registry may choose.
    fn parse(image: &Reference, bytes: &[u8]) -> Result<Self, DeployError> {
        let manifest: Self = parse(image, bytes, spelling::OF_MANIFEST)?;
        let is_index = manifest.manifests.is_some();
        if is_index && (manifest.config.is_some() || manifest.layers.is_some()) {
            return Err(DeployError::image(image, "has a document that is both an index and a manifest", REBUILD));
        }
        let types = if is_index { INDEX_TYPES } else { MANIFEST_TYPES };
        match &manifest.media_type {
            Some(got) if !types.contains(&got.as_str()) => {
                Err(DeployError::image(image, format!("expected the media type {}, got {got:?}", types.join(" or ")), REBUILD))
            }
            _ => Ok(manifest),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    size: u64,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

impl Platform {
    fn fits(&self) -> bool {
        self.os == "linux" && self.architecture == "amd64" && matches!(self.variant.as_deref(), None | Some("" | "v1"))
    }
}

#[derive(Deserialize)]
struct Configuration {
    #[serde(flatten)]
    platform: Platform,
    config: Option<Defaults>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    /// The digest of each layer after decompression.
    diff_ids: Vec<String>,
}

impl Source {
    /// The digest that the tag of `image` stands for now. Only the source vouches for it.
    ///
    /// # Errors
    /// [`DeployError::Unavailable`], or [`DeployError::Image`] if that is no image for linux/amd64.
    pub fn resolve(&self, image: &Reference) -> Result<Digest, DeployError> {
        let digest = match self {
            Self::Registries => Digest::of(&registry::fetch(image, &format!("manifests/{}", image.tag), DOCUMENT_BYTES_MAX)?),
            Self::Local(layouts) => layouts.resolve(image)?,
        };
        self.describe(image, digest).map(|_| digest)
    }

    /// Fetches, verifies and unpacks the image for linux/amd64 that `digest` names.
    ///
    /// # Errors
    /// [`DeployError::Unavailable`], or [`DeployError::Image`] for a wrong digest, another architecture or a bad layer.
    pub fn unpack(&self, image: &Reference, digest: Digest) -> Result<Image, DeployError> {
        let (layers, Configuration { config, rootfs, .. }) = self.describe(image, digest)?;
        let (mut unpacker, rebuild) = (layers::Unpacker::new(layers::BYTES_MAX), "build the image without it");
        for (number, (layer, expected)) in (1..).zip(layers.iter().zip(&rootfs.diff_ids)) {
            let bytes = self.blob(image, "blobs", layer, layers::BYTES_MAX)?;
            let got = unpacker.apply(&bytes).map_err(|why| DeployError::image(image, format!("layer {number}: {why}"), rebuild))?;
            // Docker and scanners do not fetch a layer whose diff id they know, and use their own copy.
            if got.to_string() != *expected {
                return Err(DeployError::image(image, format!("layer {number}: expected the diff id {expected:?}, got {got}"), REBUILD));
            }
        }
        let files = unpacker.finish().map_err(|why| DeployError::image(image, why, rebuild))?;
        Ok(Image { files, defaults: config.unwrap_or_default() })
    }

    fn describe(&self, image: &Reference, digest: Digest) -> Result<(Vec<Descriptor>, Configuration), DeployError> {
        let mut manifest = Manifest::parse(image, &self.verified(image, "manifests", digest, DOCUMENT_BYTES_MAX)?)?;
        if let Some(manifests) = manifest.manifests {
            let fitting = manifests.iter().find(|one| one.platform.as_ref().is_some_and(Platform::fits));
            let fitting = fitting.ok_or_else(|| DeployError::image(image, "has no variant for linux/amd64", FOR_AMD64))?;
            manifest = Manifest::parse(image, &self.blob(image, "manifests", fitting, DOCUMENT_BYTES_MAX)?)?;
        }
        let (Some(config), Some(layers)) = (manifest.config, manifest.layers) else {
            return Err(DeployError::image(image, "has no manifest with a configuration and layers", FOR_AMD64));
        };
        if layers.len() > LAYERS_MAX {
            return Err(DeployError::image(image, format!("has {} layers, at most {LAYERS_MAX}", layers.len()), "merge layers"));
        }
        // containerd passes over a layer of another type.
        if let Some(layer) = layers.iter().find(|layer| !LAYER_TYPES.iter().any(|known| layer.media_type.starts_with(known))) {
            return Err(DeployError::image(image, format!("has a layer of the media type {:?}", layer.media_type), REBUILD));
        }
        let bytes = self.blob(image, "blobs", &config, DOCUMENT_BYTES_MAX)?;
        let configuration: Configuration = parse(image, &bytes, spelling::OF_CONFIGURATION)?;
        let Configuration { platform, rootfs, .. } = &configuration;
        if !platform.fits() {
            return Err(DeployError::image(image, format!("is for {}/{}", platform.os, platform.architecture), FOR_AMD64));
        }
        if rootfs.diff_ids.len() != layers.len() {
            return Err(DeployError::image(image, format!("has {} layers and {} diff ids", layers.len(), rootfs.diff_ids.len()), REBUILD));
        }
        Ok((layers, configuration))
    }

    fn blob(&self, image: &Reference, kind: &str, blob: &Descriptor, bytes_max: u64) -> Result<Vec<u8>, DeployError> {
        let unusable = || DeployError::image(image, format!("has a part without SHA-256, or above {bytes_max} bytes"), "use another image");
        let digest = Digest::parse(&blob.digest).filter(|_| blob.size <= bytes_max).ok_or_else(unusable)?;
        self.verified(image, kind, digest, blob.size)
    }

    fn verified(&self, image: &Reference, kind: &str, digest: Digest, bytes_max: u64) -> Result<Vec<u8>, DeployError> {
        let bytes = match self {
            Self::Registries => registry::fetch(image, &format!("{kind}/{digest}"), bytes_max + 1)?,
            Self::Local(layouts) => layouts.read(image, digest, bytes_max + 1)?,
        };
        match Digest::of(&bytes) {
            got if got == digest => Ok(bytes),
            got => Err(DeployError::image(image, format!("expected {digest}, got {got}"), "the copy is damaged or forged: fetch it anew")),
        }
    }
}

/// Parses a document of which the members `names` are read.
fn parse<T: DeserializeOwned>(image: &Reference, bytes: &[u8], names: &[&'static str]) -> Result<T, DeployError> {
    let malformed = |error| DeployError::image(image, format!("is no container image: {error}"), FOR_AMD64);
    if let Some((got, name)) = spelling::alias(&serde_json::from_slice(bytes).map_err(malformed)?, names) {
        return Err(DeployError::image(image, format!("has a member {got:?}, which other tools read as {name:?}"), REBUILD));
    }
    serde_json::from_slice(bytes).map_err(malformed)
}
