//! The kernel and the programs of an enclave, read from their folders.

use std::fs;
use std::path::Path;

use crate::DeployError;

/// A kernel panic ends the machine.
pub const COMMAND_LINE: &str = "console=ttyS0 quiet panic=1 reboot=t random.trust_cpu=on";
const KERNEL_FIX: &str = "give the folder with bzImage, cmdline and nsm.ko of AWS's package aws-nitro-enclaves-cli-devel";
const PROGRAMS_FIX: &str = "give a folder with dstack-init, dstack-agent and dstack-util, linked statically (docs/clouds.md)";

#[derive(Debug, Clone)]
pub struct Kernel {
    pub image: Vec<u8>,
    pub command_line: String,
    /// File name and content of each module. They are loaded in the order of their names.
    pub modules: Vec<(String, Vec<u8>)>,
}

impl Kernel {
    /// Reads `bzImage` or `vmlinuz`, `cmdline` if there is one, and the `*.ko` of `folder` or of its folder `modules`.
    ///
    /// # Errors
    /// [`DeployError::Input`] if a file cannot be read, or is no kernel for x86-64.
    pub fn read(folder: &Path) -> Result<Self, DeployError> {
        let or = |first: &str, second: &str| Some(folder.join(first)).filter(|path| path.exists()).unwrap_or(folder.join(second));
        let (path, modules_folder) = (or("vmlinuz", "bzImage"), or("modules", "."));
        let image = read(&path, KERNEL_FIX)?;
        if image.get(0x202..0x206) != Some(b"HdrS") {
            return Err(DeployError::input(path.display(), "is no Linux kernel for x86-64", KERNEL_FIX));
        }
        let command_line = match folder.join("cmdline") {
            path if path.exists() => String::from_utf8_lossy(&read(&path, KERNEL_FIX)?).trim().to_owned(),
            _ => COMMAND_LINE.to_owned(),
        };
        let mut modules = Vec::new();
        for entry in
            fs::read_dir(&modules_folder).map_err(|error| DeployError::input(modules_folder.display(), error, KERNEL_FIX))?.flatten()
        {
            if let Some(name) = entry.file_name().to_str().filter(|name| name.ends_with(".ko")) {
                modules.push((name.to_owned(), read(&entry.path(), KERNEL_FIX)?));
            }
        }
        modules.sort();
        Ok(Self { image, command_line, modules })
    }
}

#[derive(Debug, Clone)]
pub struct Programs {
    pub(crate) init: Vec<u8>,
    pub(crate) agent: Vec<u8>,
}

impl Programs {
    /// Reads `dstack-init` and `dstack-agent`.
    ///
    /// # Errors
    /// [`DeployError::Input`] if one is missing, or needs shared libraries.
    pub fn read(folder: &Path) -> Result<Self, DeployError> {
        Ok(Self { init: Self::read_one(folder, "dstack-init")?, agent: Self::read_one(folder, "dstack-agent")? })
    }

    /// Reads one program of that folder, such as the `dstack-util` that an app with secrets needs on either cloud.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_one(folder: &Path, name: &str) -> Result<Vec<u8>, DeployError> {
        match read(&folder.join(name), PROGRAMS_FIX)? {
            bytes if is_static(&bytes) == Some(true) => Ok(bytes),
            _ => Err(DeployError::input(folder.join(name).display(), "is no statically linked program for x86-64", PROGRAMS_FIX)),
        }
    }
}

fn read(path: &Path, fix: &'static str) -> Result<Vec<u8>, DeployError> {
    fs::read(path).map_err(|error| DeployError::input(path.display(), error, fix))
}

/// Whether an ELF file is for x86-64, and has no segment `PT_INTERP`.
fn is_static(elf: &[u8]) -> Option<bool> {
    let (table, count) = (u64::from_le_bytes(*elf.get(32..)?.first_chunk()?), u16::from_le_bytes(*elf.get(56..)?.first_chunk()?));
    let mut segments = elf.get(usize::try_from(table).ok()?..)?.chunks(56).take(count.into());
    Some(elf.starts_with(b"\x7fELF\x02") && elf.get(18..20)? == [62, 0] && !segments.any(|segment| segment.starts_with(&[3, 0, 0, 0])))
}
