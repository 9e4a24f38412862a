//! The prebuilt parts of the QEMU guests: emulator, kernel, modules and programs.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use dstack_deploy::nitro::COMMAND_LINE;
use dstack_deploy::nitro::eif::Image;
use dstack_deploy::tree::Tree;

use dstack_processes::ClusterError;

const KIT: &str = "DSTACK_ENCLAVE_KIT";

#[derive(Debug, Clone)]
pub struct Kit {
    folder: PathBuf,
}

impl Kit {
    /// The kit in `DSTACK_ENCLAVE_KIT`; `None` if the variable is unset.
    ///
    /// # Errors
    /// [`ClusterError::NotBuilt`] if the kit is incomplete.
    pub fn find() -> Result<Option<Self>, ClusterError> {
        let Some(folder) = env::var_os(KIT) else { return Ok(None) };
        let kit = Self { folder: folder.into() };
        for name in ["qemu-system-x86_64", "vhost-device-vsock", "vmlinuz", "dstack-enclave-init", "dstack-util", "dstack-agent"] {
            kit.path(name)?;
        }
        Ok(Some(kit))
    }

    /// A file of the kit.
    pub fn path(&self, name: &str) -> Result<PathBuf, ClusterError> {
        let path = self.folder.join(name);
        if path.is_file() { Ok(path) } else { Err(ClusterError::NotBuilt { name: name.to_owned(), folder: self.folder.clone() }) }
    }

    /// QEMU's firmware.
    #[must_use]
    pub fn firmware(&self) -> PathBuf {
        self.folder.join("firmware")
    }

    /// An enclave image with `dstack-util` and `files` below `/app`, which runs `programs` in order. Each is a list of arguments, the
    /// program first; `start`, `ask` and `wait` are built into the init process.
    pub fn image(&self, programs: &[&[&str]], files: &[(&str, &[u8])]) -> Result<Image, ClusterError> {
        let mut app = Tree::default();
        app.add("app/devices", 0o644, b"/dev/nsm\n".to_vec());
        self.add_programs(&mut app, programs, files)?;
        Ok(Image {
            kernel: read(&self.path("vmlinuz")?)?,
            command_line: COMMAND_LINE.to_owned(),
            metadata: "{\"ImageName\":\"dstack-test\",\"ImageVersion\":\"0\",\"BuildMetadata\":{},\"DockerInfo\":{},\"CustomMetadata\":{}}"
                .to_owned(),
            ramdisks: vec![self.boot("modules")?.ramdisk(), app.ramdisk()],
        })
    }

    /// Adds the list of programs, `dstack-util` and `files`.
    pub(super) fn add_programs(&self, tree: &mut Tree, programs: &[&[&str]], files: &[(&str, &[u8])]) -> Result<(), ClusterError> {
        tree.add("app/dstack-util", 0o755, read(&self.path("dstack-util")?)?);
        let blocks: Vec<String> = programs.iter().map(|words| words.join("\n")).collect();
        tree.add("app/run", 0o644, format!("{}\n", blocks.join("\n\n")).into_bytes());
        for (name, content) in files {
            tree.add(&format!("app/{name}"), 0o755, content.to_vec());
        }
        Ok(())
    }

    /// The init process and its kernel modules.
    pub(super) fn boot(&self, modules: &str) -> Result<Tree, ClusterError> {
        let mut boot = Tree::default();
        boot.add("init", 0o755, read(&self.path("dstack-enclave-init")?)?);
        for module in self.modules(modules)? {
            let name = module.file_name().unwrap_or_default().to_string_lossy().into_owned();
            boot.add(&format!("modules/{name}"), 0o644, read(&module)?);
        }
        Ok(boot)
    }

    /// In the order of loading, which is that of their names.
    fn modules(&self, folder: &str) -> Result<Vec<PathBuf>, ClusterError> {
        let folder = self.folder.join(folder);
        let entries = fs::read_dir(&folder).map_err(|error| ClusterError::file(&folder, error))?;
        let mut files: Vec<PathBuf> = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
        files.sort();
        Ok(files)
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, ClusterError> {
    fs::read(path).map_err(|error| ClusterError::file(path, error))
}
