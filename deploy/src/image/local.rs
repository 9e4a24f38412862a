//! Images on this machine: OCI layouts, as folders or as the tar archives that `docker save` writes from Docker 25 on.
//!
//! Source: OCI image specification, "Image Layout".

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::reference::{Digest, Reference};
use crate::DeployError;

const INDEX: &str = "index.json";
const INDEX_BYTES_MAX: u64 = 4 << 20;
const COPY: &str = "put it there: skopeo copy --all --preserve-digests docker://IMAGE:TAG oci:FOLDER/NAME:TAG";

/// A part of a file.
#[derive(Debug, Clone)]
struct Extent {
    file: PathBuf,
    offset: u64,
    size_bytes: u64,
}

impl Extent {
    fn whole(file: PathBuf) -> Self {
        Self { file, offset: 0, size_bytes: u64::MAX }
    }

    fn read(&self, bytes_max: u64) -> io::Result<Vec<u8>> {
        let (mut file, mut bytes) = (File::open(&self.file)?, Vec::new());
        file.seek(SeekFrom::Start(self.offset))?;
        file.take(self.size_bytes.min(bytes_max)).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

#[derive(Deserialize)]
struct Index {
    manifests: Vec<Named>,
}

#[derive(Deserialize)]
struct Named {
    digest: String,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// All layouts of a folder.
#[derive(Debug, Default)]
pub struct Layouts {
    folder: PathBuf,
    blobs: BTreeMap<Digest, Extent>,
    names: Vec<(Reference, Digest)>,
}

impl Layouts {
    /// Lists the layout `folder`, or else the layouts and `*.tar` archives in it.
    ///
    /// # Errors
    /// [`DeployError::Unavailable`] names the file that is unreadable or no layout.
    pub fn open(folder: &Path) -> Result<Self, DeployError> {
        let failed = |path: &Path, error| DeployError::unavailable(path.display(), error, "give a folder of OCI layouts or their archives");
        let mut layouts = Self { folder: folder.to_owned(), ..Self::default() };
        let mut paths = if folder.join(INDEX).is_file() { vec![folder.to_owned()] } else { list(folder).map_err(|e| failed(folder, e))? };
        paths.sort();
        for path in paths {
            layouts.add(&path).map_err(|error| failed(&path, error))?;
        }
        Ok(layouts)
    }

    pub(super) fn resolve(&self, image: &Reference) -> Result<Digest, DeployError> {
        let found = self.names.iter().find(|(name, _)| name.has_name_of(image));
        found.map(|(_, digest)| *digest).ok_or_else(|| DeployError::unavailable(self.folder.display(), format!("has no {image}"), COPY))
    }

    pub(super) fn read(&self, image: &Reference, digest: Digest, bytes_max: u64) -> Result<Vec<u8>, DeployError> {
        let missing = || DeployError::unavailable(self.folder.display(), format!("has no {digest} of {image}"), COPY);
        let extent = self.blobs.get(&digest).ok_or_else(missing)?;
        extent.read(bytes_max).map_err(|error| DeployError::unavailable(extent.file.display(), error, COPY))
    }

    fn add(&mut self, path: &Path) -> io::Result<()> {
        let mut files = BTreeMap::new();
        if path.join(INDEX).is_file() {
            for file in list(&path.join("blobs/sha256"))?.into_iter().chain([path.join(INDEX)]) {
                files.insert(file.strip_prefix(path).unwrap_or(&file).to_string_lossy().into_owned(), Extent::whole(file));
            }
        } else if path.extension().is_some_and(|extension| extension == "tar") {
            for entry in tar::Archive::new(File::open(path)?).entries_with_seek()? {
                let entry = entry?;
                let extent = Extent { file: path.to_owned(), offset: entry.raw_file_position(), size_bytes: entry.size() };
                files.insert(String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned(), extent);
            }
        } else {
            return Ok(());
        }
        let index = files.get(INDEX).ok_or_else(|| io::Error::other("no OCI layout; before version 25, `docker save` kept no digests"))?;
        let index: Index = serde_json::from_slice(&index.read(INDEX_BYTES_MAX)?)?;
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        for Named { digest, annotations } in index.manifests {
            let name = ["io.containerd.image.name", "org.opencontainers.image.ref.name"].into_iter().find_map(|key| annotations.get(key));
            // A bare tag belongs to the repository that the layout is named after.
            let name = name.map(|name| if name.contains([':', '/']) { name.clone() } else { format!("{stem}:{name}") });
            self.names.extend(name.as_deref().and_then(Reference::parse).zip(Digest::parse(&digest)));
        }
        let digest = |name: &str| Digest::parse(&name.strip_prefix("blobs/")?.replace('/', ":"));
        self.blobs.extend(files.into_iter().filter_map(|(name, extent)| Some((digest(&name)?, extent))));
        Ok(())
    }
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
}
