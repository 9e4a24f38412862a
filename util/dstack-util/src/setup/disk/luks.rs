//! LUKS2 formatting and unlocking with `cryptsetup`.
//!
//! The passphrase is the disk key in lowercase hex.
//! Never: puts the passphrase into an argument or a file; changes the volume key of a disk with data, unless that data is ephemeral.
//! Source: dstack/util-and-deploy.md §5; dstack/0.6.7.md §11.

use std::fs::File;
use std::path::{Path, PathBuf};

use dstack_env::sealed::Epochs;
use dstack_secret::SecretBytes;
use serde_json::json;

use super::filesystem::Contents;
use super::header::{self, CIPHER, HEADER_BYTES, Header, HeaderError, MemoryFile, TOKEN_TYPE};
use super::raw::{self, Mark};
use crate::files::FileError;
use crate::program::{Program, ProgramError};

/// The unlocked disk.
pub const MAPPED: &str = "/dev/mapper/dstack_data_disk";
const MAPPED_NAME: &str = "dstack_data_disk";
const DATA_AT: u64 = HEADER_BYTES as u64;
/// Offset of the two marks.
const MARKS_AT: usize = HEADER_BYTES - 64;
/// Both headers and both key slots.
const USED_BYTES: usize = 548_864;
/// Offset of the journal of [`rewrap`], in the unused part of the key slot area.
const JOURNAL_AT: u64 = 8 << 20;
/// The passphrase has 256 bits of entropy, so stretching it would only slow the boot.
const NO_STRETCHING: [&str; 4] = ["--pbkdf", "pbkdf2", "--pbkdf-force-iterations", "1000"];
const PACKAGE: &str = "Debian package cryptsetup-bin";
/// Control device of device-mapper.
const CONTROL: &str = "/dev/mapper/control";
/// Exit status of `cryptsetup` if no key slot opens.
const NO_KEY: i32 = 2;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LuksError {
    #[error("{0}")]
    Header(#[from] HeaderError),
    /// The disk holds data but no LUKS2 header. The operator has to decide.
    #[error("{} is neither blank nor a LUKS2 disk: attach the right one, or zero it (`blkdiscard -z`) if its data is given up", .disk.display())]
    Foreign { disk: PathBuf },
    /// One of dstack's own guests was interrupted while it created the file system.
    #[error("{} has the label dstack-initializing and is not empty: let the image that began the format finish it, or zero it", .disk.display())]
    Initializing { disk: PathBuf },
    /// The KMS has rotated its keys, or is not the one that the disk was made with.
    #[error(
        "the data disk has a key of root epoch {} and app epoch {}, and this boot one of {} and {}: check the KMS; after a rotation, \
         set requirements.unsafe_allow_disk_migration in app-compose.json, or have the operators pin the app to its generation",
        .recorded.root, .recorded.app, .boot.root, .boot.app
    )]
    OtherEpochs { recorded: Epochs, boot: Epochs },
    /// The disk was formatted with another key: the instance seed, the app or the root of its keys has changed.
    #[error(
        "the disk key does not open {}: it was made for another instance, app or key provider; restore the .instance_info and the key \
         provider that it was made with, or zero it (`blkdiscard -z`) if its data is given up",
        .disk.display()
    )]
    OtherKey { disk: PathBuf },
    /// No device-mapper in this kernel: format, header and passphrase are right, but nothing can be opened. Operator's to fix.
    #[error("step open: this kernel has no device-mapper ({CONTROL} cannot be opened; module dm_crypt): the disk cannot be opened")]
    NoDeviceMapper,
    /// The disk cannot be read or written.
    #[error("{0}")]
    File(#[from] FileError),
    /// `cryptsetup` is missing or failed.
    #[error("{0}")]
    Program(#[from] ProgramError),
}

/// Lowercase hex text of the disk key.
fn passphrase(key: &SecretBytes) -> SecretBytes {
    key.expose(|key| {
        SecretBytes::from_fn(key.len().saturating_mul(2), |out| {
            // The buffer has exactly the required length.
            let _ = hex::encode_to_slice(key, out);
        })
    })
}

/// The key of a disk.
#[derive(Debug, Clone, Copy)]
pub struct DiskKey<'a> {
    /// `disk_crypt_key`.
    pub secret: &'a SecretBytes,
    pub epochs: Epochs,
    /// Whether the next boot has the same key.
    pub lasts: bool,
}

/// The mark of an unfinished format, at the unused end of the key slot area.
#[must_use]
pub const fn unfinished(disk: &Path) -> Mark<'_> {
    Mark::unfinished(disk, DATA_AT - 32)
}

/// The mark of a disk that no later boot can open (key provider `none`).
const fn single_boot(disk: &Path) -> Mark<'_> {
    Mark { disk, at: MARKS_AT as u64, text: b"dstack: the key of one boot only" }
}

/// The mark of a complete journal that may not have been copied to the header yet.
const fn journaled(disk: &Path) -> Mark<'_> {
    Mark { disk, at: MARKS_AT as u64 - 32, text: b"dstack: the journal is complete\n" }
}

/// Whether the disk holds no data that a later boot could read. [`prepare`] formats no other disk.
pub fn may_format(disk: &Path) -> Result<bool, LuksError> {
    Ok(raw::is_blank(disk, DATA_AT)? || single_boot(disk).is_set()?)
}

/// Returns a validated header that `key` opens. It writes a new one if the disk holds no data, or only data whose key no longer exists.
pub fn prepare(disk: &Path, key: DiskKey<'_>) -> Result<(Header, Contents), LuksError> {
    let bytes = read_header(disk)?;
    // Zeros decrypt to noise, so only the raw disk shows whether data was ever written.
    let contents = Contents::of(unfinished(disk), DATA_AT)?;
    let error = match existing(disk, &bytes, key) {
        // Under the old volume key, the host could put old blocks into the new file system.
        Ok(_) if contents == Contents::None => return Ok((format(disk, key)?, contents)),
        Ok(header) => return Ok((header, contents)),
        Err(error) => error,
    };
    // A power cut can leave any subset of the sectors of a header. The next boot may also be another instance, with another key.
    let may_be_interrupted = match error {
        LuksError::Header(HeaderError::Binary { .. } | HeaderError::Differ)
        | LuksError::OtherKey { .. }
        | LuksError::OtherEpochs { .. }
        | LuksError::Initializing { .. } => true,
        LuksError::Foreign { .. } => unfinished(disk).is_set()? || header::is_unused(&bytes),
        LuksError::Header(_) | LuksError::NoDeviceMapper | LuksError::File(_) | LuksError::Program(_) => false,
    };
    if matches!(error, LuksError::OtherKey { .. } | LuksError::OtherEpochs { .. }) && single_boot(disk).is_set()? {
        tracing::warn!(disk = %disk.display(), "the key of this data disk was of another boot (key provider none): it is made anew");
        return Ok((overwrite(disk, key)?, Contents::None));
    }
    if may_be_interrupted && contents == Contents::None { Ok((format(disk, key)?, contents)) } else { Err(error) }
}

fn existing(disk: &Path, bytes: &[u8], key: DiskKey<'_>) -> Result<Header, LuksError> {
    if !header::is_luks2(bytes) {
        return Err(LuksError::Foreign { disk: disk.to_owned() });
    }
    // Data stored under this label would be lost to the next of dstack's own images that boots.
    if header::is_initializing(bytes) {
        return Err(LuksError::Initializing { disk: disk.to_owned() });
    }
    let header = Header::validate(bytes)?;
    match call(disk, &header).with(["--test-passphrase"]).run_with_secret(&passphrase(key.secret)) {
        Ok(_) => Ok(header),
        Err(error) if !error.ended_with(NO_KEY) => Err(error.into()),
        Err(_) if header.epochs == key.epochs => Err(LuksError::OtherKey { disk: disk.to_owned() }),
        Err(_) => Err(LuksError::OtherEpochs { recorded: header.epochs, boot: key.epochs }),
    }
}

/// Formats the disk whatever it holds. The new volume key makes earlier data unreadable, even if the host restores it.
pub fn overwrite(disk: &Path, key: DiskKey<'_>) -> Result<Header, LuksError> {
    // With the data area erased first, an interruption leaves the same state as that of a first format.
    raw::erase(disk, DATA_AT)?;
    format(disk, key)
}

/// Writes a header with the layout that [`Header::validate`] accepts. `cryptsetup` builds it in memory, where the host cannot change it.
fn format(disk: &Path, key: DiskKey<'_>) -> Result<Header, LuksError> {
    let failed = |error: std::io::Error| HeaderError::MemoryFile { kind: error.kind() };
    let memory = MemoryFile::new().map_err(failed)?;
    Program::new("cryptsetup", PACKAGE)
        .with(["luksFormat", "--type", "luks2", "--batch-mode", "--cipher", CIPHER, "--key-size", "512", "--hash", "sha256"])
        .with(NO_STRETCHING)
        .with(["--offset", "32768", "--luks2-metadata-size", "16k", "--luks2-keyslots-size", "16352k", "--key-file", "-", "--header"])
        .with([&memory.path(), disk])
        .run_with_secret(&passphrase(key.secret))?;
    record_epochs(&memory.path(), 0, key.epochs)?;
    let mut bytes = memory.bytes().map_err(failed)?;
    let header = Header::validate(&bytes)?;
    unfinished(disk).set()?;
    if key.lasts { single_boot(disk).clear() } else { single_boot(disk).set() }?;
    bytes.truncate(MARKS_AT);
    raw::write(disk, 0, &bytes)?;
    Ok(header)
}

fn record_epochs(header: &Path, slot: u8, epochs: Epochs) -> Result<(), LuksError> {
    // Images from before epochs refuse every token, so epochs of zero are not recorded.
    if epochs != Epochs::default() {
        let token = json!({ "type": TOKEN_TYPE, "keyslots": [slot.to_string()], "root_epoch": epochs.root, "app_epoch": epochs.app });
        let import = Program::new("cryptsetup", PACKAGE).with(["token", "import", "--token-id", "0"]).with([header]);
        import.run_with_secret(&SecretBytes::take(token.to_string().into_bytes()))?;
    }
    Ok(())
}

/// The epochs that the header records, unless it is invalid.
pub fn recorded_epochs(disk: &Path) -> Result<Option<Epochs>, LuksError> {
    Ok(Header::validate(&read_header(disk)?).ok().map(|header| header.epochs))
}

/// Wraps the volume key under `key` in place of `older`. The data stays as it is.
///
/// The new header is built in memory and goes through a journal, so after a power cut the disk opens with one of the two keys.
pub fn rewrap(disk: &Path, older: &SecretBytes, key: DiskKey<'_>) -> Result<(), LuksError> {
    let bytes = read_header(disk)?;
    let header = existing(disk, &bytes, DiskKey { secret: older, epochs: Header::validate(&bytes)?.epochs, lasts: true })?;
    let (slot, cryptsetup) = (header.slot ^ 1, |command: &[&str]| Program::new("cryptsetup", PACKAGE).with(command).with([header.path()]));
    let (old, new) = (passphrase(older), passphrase(key.secret));
    // Without a key file, `cryptsetup` reads one line for each passphrase.
    let lines = old.expose(|old| new.expose(|new| SecretBytes::take([old, b"\n", new, b"\n"].concat())));
    cryptsetup(&["luksAddKey", "--batch-mode", "--key-slot", &slot.to_string()]).with(NO_STRETCHING).run_with_secret(&lines)?;
    if header.epochs != Epochs::default() {
        cryptsetup(&["token", "remove", "--token-id", "0"]).run()?;
    }
    cryptsetup(&["luksRemoveKey", "--batch-mode", "--key-file", "-"]).run_with_secret(&old)?;
    record_epochs(&header.path(), slot, key.epochs)?;
    let mut bytes = header.bytes()?;
    existing(disk, &bytes, key)?;
    bytes.truncate(USED_BYTES);
    raw::write(disk, JOURNAL_AT, &bytes)?;
    journaled(disk).set()?;
    tracing::info!(disk = %disk.display(), from = %header.epochs, to = %key.epochs, "the data disk has a new key");
    read_header(disk).map(drop)
}

/// Reads the header area, after it has finished an interrupted [`rewrap`].
fn read_header(disk: &Path) -> Result<Vec<u8>, LuksError> {
    if journaled(disk).is_set()? {
        raw::write(disk, 0, &raw::read(disk, JOURNAL_AT, USED_BYTES)?)?;
        journaled(disk).clear()?;
        raw::write(disk, JOURNAL_AT, &vec![0; USED_BYTES])?;
    }
    Ok(raw::read(disk, 0, HEADER_BYTES)?)
}

/// Unlocks the disk with the validated header, as [`MAPPED`].
pub fn open(disk: &Path, header: &Header, key: DiskKey<'_>, discard: bool) -> Result<(), LuksError> {
    let call = call(disk, header).with([MAPPED_NAME]).with(discard.then_some("--allow-discards"));
    match call.run_with_secret(&passphrase(key.secret)) {
        Ok(_) => Ok(()),
        // The control device can exist without its driver.
        Err(_) if File::open(CONTROL).is_err() => Err(LuksError::NoDeviceMapper),
        Err(error) => Err(error.into()),
    }
}

/// Removes a mapping that an interrupted run of this boot has left. Its volume key need not be that of the next header.
pub fn close() -> Result<(), LuksError> {
    if Path::new(MAPPED).exists() {
        Program::new("cryptsetup", PACKAGE).with(["close", MAPPED_NAME]).run()?;
    }
    Ok(())
}

fn call(disk: &Path, header: &Header) -> Program {
    Program::new("cryptsetup", PACKAGE).with(["open", "--type", "luks2", "--key-file", "-", "--header"]).with([header.path()]).with([disk])
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    const DISK_BYTES: u64 = 18 << 20;

    /// `None` if `cryptsetup` is not installed, which is a failure in CI.
    fn disk() -> Option<(tempfile::TempDir, PathBuf)> {
        if std::process::Command::new("cryptsetup").arg("--version").output().is_err() {
            #[allow(clippy::disallowed_methods, reason = "whether tests may be left out is CI's to say")]
            let ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
            assert!(!ci, "cryptsetup is not installed; CI has to have it");
            eprintln!("left out: cryptsetup is not installed (Debian package cryptsetup-bin)");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        blank(&path);
        Some((dir, path))
    }

    fn blank(path: &Path) {
        File::create(path).unwrap().set_len(DISK_BYTES).unwrap();
    }

    fn boot_with(path: &Path, byte: u8, epochs: Epochs, lasts: bool) -> Result<Contents, LuksError> {
        prepare(path, DiskKey { secret: &SecretBytes::take(vec![byte; 32]), epochs, lasts }).map(|(_, contents)| contents)
    }

    fn boot(path: &Path, byte: u8) -> Result<Contents, LuksError> {
        boot_with(path, byte, Epochs::default(), true)
    }

    fn store_data(path: &Path) {
        raw::write(path, DATA_AT, b"ciphertext").unwrap();
        unfinished(path).clear().unwrap();
    }

    /// The error of a boot that must leave the disk unchanged.
    fn refusal(path: &Path, byte: u8) -> LuksError {
        let before = std::fs::read(path).unwrap();
        let error = boot(path, byte).unwrap_err();
        assert!(std::fs::read(path).unwrap() == before, "{error}");
        error
    }

    /// Runs `cryptsetup` on the disk with the passphrase of key 1.
    fn cryptsetup(command: &str, path: &Path, more: &[&str]) {
        let call = Program::new("cryptsetup", PACKAGE).with(command.split(' ')).with([path]).with(more);
        call.run_with_secret(&SecretBytes::take("01".repeat(32).into_bytes())).unwrap();
    }

    #[test]
    fn a_disk_with_data_is_never_formatted() {
        let Some((_dir, path)) = disk() else { return };
        assert_eq!(boot(&path, 1), Ok(Contents::None));
        // Data that starts with zeros, and the mark of an unfinished format, are no reason to format.
        raw::write(&path, DISK_BYTES - 1, &[1]).unwrap();
        assert_eq!(boot(&path, 1), Ok(Contents::Unfinished));
        assert_eq!(refusal(&path, 2), LuksError::OtherKey { disk: path.clone() });
        unfinished(&path).clear().unwrap();
        assert_eq!(boot(&path, 1), Ok(Contents::AsFound));
        assert!(boot_with(&path, 3, Epochs::default(), false).is_err(), "a change to key provider none costs no data");
        cryptsetup("config --label dstack-initializing", &path, &[]);
        assert_eq!(refusal(&path, 1), LuksError::Initializing { disk: path.clone() });
        // A backup of the header could still save this disk.
        raw::write(&path, 0, &vec![0; HEADER_BYTES]).unwrap();
        assert_eq!(refusal(&path, 1), LuksError::Foreign { disk: path.clone() });
        // A partition table, LUKS1 and a small ISO 9660 image.
        for (at, signature) in [(510, &b"\x55\xaa"[..]), (0, b"LUKS\xba\xbe\0\x01"), (32 << 10, b"\x01CD001")] {
            blank(&path);
            raw::write(&path, at, signature).unwrap();
            assert_eq!(refusal(&path, 1), LuksError::Foreign { disk: path.clone() }, "{at}");
        }
        File::create(&path).unwrap().set_len(1 << 20).unwrap();
        assert!(matches!(refusal(&path, 1), LuksError::File(_)));
    }

    #[test]
    fn a_disk_under_the_key_of_one_boot_is_made_anew_by_the_next() {
        let Some((_dir, path)) = disk() else { return };
        for (byte, lasts) in [(1, false), (2, false), (3, true)] {
            assert_eq!(boot_with(&path, byte, Epochs::default(), lasts), Ok(Contents::None), "boot {byte}");
            assert!(raw::is_blank(&path, DATA_AT).unwrap());
            store_data(&path);
            assert_eq!(boot_with(&path, byte, Epochs::default(), lasts), Ok(Contents::AsFound), "a second run in one boot");
        }
        assert_eq!(refusal(&path, 4), LuksError::OtherKey { disk: path }, "this one had a key that lasts");
    }

    #[test]
    fn every_part_of_a_header_may_be_lost_in_a_power_cut() {
        let Some((_dir, path)) = disk() else { return };
        boot(&path, 1).unwrap();
        let made = std::fs::read(&path).unwrap();
        // The binary part and the JSON area of the primary header, the secondary header, and the key slot.
        let parts = [0..4096, 4096..16384, 16384..32768, 32768..290_816];
        let marked = (0..16).map(|written| (written, true, 1));
        // Then another instance after a complete header, and what `cryptsetup` itself leaves.
        for (written, is_marked, byte) in marked.chain([(15, true, 2), (8, false, 1), (11, false, 1)]) {
            blank(&path);
            if is_marked {
                unfinished(&path).set().unwrap();
            }
            for (_, part) in parts.iter().enumerate().filter(|(index, _)| written >> index & 1 == 1) {
                raw::write(&path, part.start as u64, &made[part.clone()]).unwrap();
            }
            assert_eq!(boot(&path, byte), Ok(Contents::None), "{written:04b}");
            store_data(&path);
            assert_eq!(boot(&path, byte), Ok(Contents::AsFound), "{written:04b}");
        }
    }

    #[test]
    fn epochs_are_recorded_and_explain_a_key_that_does_not_fit() {
        let Some((dir, path)) = disk() else { return };
        let (first, second) = (Epochs { root: 2, app: 1 }, Epochs { root: 3, app: 0 });
        boot_with(&path, 1, first, true).unwrap();
        store_data(&path);
        let token = || Program::new("cryptsetup", PACKAGE).with(["token", "--token-id", "0"]);
        let exported: serde_json::Value = serde_json::from_slice(&token().with(["export"]).with([&path]).run().unwrap()).unwrap();
        assert_eq!(exported, json!({ "type": "dstack-kms", "keyslots": ["0"], "root_epoch": 2, "app_epoch": 1 }));
        assert_eq!(boot_with(&path, 1, first, true), Ok(Contents::AsFound));
        assert_eq!(refusal(&path, 2), LuksError::OtherEpochs { recorded: first, boot: Epochs::default() });

        // One of dstack's own guests changes the key.
        let next = dir.path().join("next");
        std::fs::write(&next, "02".repeat(32)).unwrap();
        cryptsetup("luksAddKey -q -d- --pbkdf pbkdf2 --pbkdf-force-iterations 1000", &path, &[next.to_str().unwrap()]);
        assert!(matches!(refusal(&path, 2), LuksError::Header(HeaderError::Member { member: "keyslots", .. })));
        let replacement = SecretBytes::take(br#"{"type":"dstack-kms","keyslots":["1"],"root_epoch":3}"#.to_vec());
        token().with(["remove"]).with([&path]).run().unwrap();
        token().with(["import"]).with([&path]).run_with_secret(&replacement).unwrap();
        cryptsetup("luksRemoveKey -q -d-", &path, &[]);
        assert_eq!(boot_with(&path, 2, second, true), Ok(Contents::AsFound));
        assert_eq!(boot_with(&path, 1, first, true), Err(LuksError::OtherEpochs { recorded: second, boot: first }));
    }

    fn rewrap_to(path: &Path, older: u8, byte: u8, epochs: Epochs) -> Result<(), LuksError> {
        rewrap(path, &SecretBytes::take(vec![older; 32]), DiskKey { secret: &SecretBytes::take(vec![byte; 32]), epochs, lasts: true })
    }

    fn volume_key(path: &Path, byte: u8) -> String {
        let dump = Program::new("cryptsetup", PACKAGE).with("luksDump -q -d- --dump-master-key".split(' ')).with([path]);
        let text = String::from_utf8(dump.run_with_secret(&passphrase(&SecretBytes::take(vec![byte; 32]))).unwrap()).unwrap();
        text.split_once("MK dump:").unwrap().1.to_owned()
    }

    #[test]
    fn a_rewrap_keeps_the_volume_key_and_shuts_out_the_older_key() {
        let Some((_dir, path)) = disk() else { return };
        boot(&path, 1).unwrap();
        store_data(&path);
        let before = volume_key(&path, 1);
        for (byte, epochs) in [(2, Epochs { root: 1, app: 0 }), (3, Epochs { root: 1, app: 1 }), (4, Epochs { root: 2, app: 1 })] {
            assert_eq!(rewrap_to(&path, 9, byte, epochs), Err(LuksError::OtherKey { disk: path.clone() }));
            rewrap_to(&path, byte - 1, byte, epochs).unwrap();
            assert_eq!((boot_with(&path, byte, epochs, true), recorded_epochs(&path)), (Ok(Contents::AsFound), Ok(Some(epochs))));
            assert_eq!(refusal(&path, byte - 1), LuksError::OtherEpochs { recorded: epochs, boot: Epochs::default() });
            assert_eq!(volume_key(&path, byte), before);
        }
        assert_eq!(raw::read(&path, DATA_AT, 10).unwrap(), b"ciphertext");
    }

    #[test]
    fn a_power_cut_in_a_rewrap_leaves_a_disk_that_opens() {
        let Some((_dir, path)) = disk() else { return };
        boot(&path, 1).unwrap();
        store_data(&path);
        let (old, epochs) = (raw::read(&path, 0, USED_BYTES).unwrap(), Epochs { root: 1, app: 0 });
        rewrap_to(&path, 1, 2, epochs).unwrap();
        let new = raw::read(&path, 0, USED_BYTES).unwrap();
        let parts = [0..16384, 16384..32768, 32768..290_816, 290_816..USED_BYTES];
        for written in 0..16 {
            raw::write(&path, 0, &old).unwrap();
            raw::write(&path, JOURNAL_AT, &new).unwrap();
            assert_eq!(boot(&path, 1), Ok(Contents::AsFound), "a journal without its mark has no effect");
            journaled(&path).set().unwrap();
            for (_, part) in parts.iter().enumerate().filter(|(index, _)| written >> index & 1 == 1) {
                raw::write(&path, part.start as u64, &new[part.clone()]).unwrap();
            }
            assert_eq!(boot_with(&path, 2, epochs, true), Ok(Contents::AsFound), "{written:04b}");
        }
    }

    /// Rewrites the JSON area of both headers, with valid checksums.
    fn rewrite(path: &Path, change: impl Fn(&str) -> String) {
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        for at in [0u64, 16 << 10] {
            let mut bytes = vec![0; 16 << 10];
            file.read_exact_at(&mut bytes, at).unwrap();
            let end = bytes[4096..].iter().position(|byte| *byte == 0).unwrap();
            let json = change(std::str::from_utf8(&bytes[4096..4096 + end]).unwrap());
            bytes[4096..].fill(0);
            bytes[4096..4096 + json.len()].copy_from_slice(json.as_bytes());
            bytes[448..512].fill(0);
            let digest = dstack_protocol::codec::sha256(&[&bytes]);
            bytes[448..480].copy_from_slice(&digest);
            file.write_all_at(&bytes, at).unwrap();
        }
    }

    #[test]
    fn every_other_header_is_refused() {
        let Some((_dir, path)) = disk() else { return };
        boot(&path, 1).unwrap();
        store_data(&path);
        let made = raw::read(&path, 0, 32 << 10).unwrap();
        let restore = || raw::write(&path, 0, &made).unwrap();
        for (from, to) in [
            (r#""tokens":{}"#, r#""tokens":{"0":{"type":"systemd-tpm2","keyslots":["0"],"root_epoch":1}}"#),
            (r#""tokens":{}"#, r#""tokens":{"0":{"type":"dstack-kms","keyslots":["1"],"root_epoch":1}}"#),
            ("\"encryption\":\"aes-xts-plain64\",\"sector_size\"", "\"encryption\":\"cipher_null-ecb\",\"sector_size\""),
            ("\"offset\":\"16777216\"", "\"offset\":\"33554432\""),
            ("\"size\":\"dynamic\"", "\"size\":\"1048576\""),
            ("\"stripes\":4000", "\"stripes\":1"),
            ("\"offset\":\"32768\"", "\"offset\":\"65536\""),
            ("\"tokens\":{}", "\"tokens\":{\"0\":{\"type\":\"x\",\"keyslots\":[]}}"),
            ("\"iv_tweak\":\"0\"", "\"iv_tweak\":\"0\",\"integrity\":{}"),
            ("\"iv_tweak\":\"0\"", "\"iv_tweak\":\"8\""),
            ("\"config\":{", "\"config\":{\"requirements\":{\"mandatory\":[\"x\"]},"),
            ("\"hash\":\"sha256\",\"iterations\":", "\"hash\":\"sha1\",\"iterations\":"),
            ("\"segments\":[\"0\"]", "\"segments\":[\"0\",\"1\"]"),
            ("\"type\":\"pbkdf2\",\"hash\"", "\"type\":\"argon2id\",\"hash\""),
            ("{\"keyslots\":{\"0\"", "{\"keyslots\":{\"1\""),
        ] {
            rewrite(&path, |json| {
                assert!(json.contains(from), "{from} in {json}");
                json.replacen(from, to, 1)
            });
            let refused = boot(&path, 1).unwrap_err();
            assert!(matches!(refused, LuksError::Header(HeaderError::Member { .. } | HeaderError::Json { .. })), "{to}: {refused}");
            restore();
        }
        rewrite(&path, |json| {
            let at = json.find("\"iterations\":").unwrap() + 13;
            let end = at + json[at..].find(',').unwrap();
            format!("{}4000000000{}", &json[..at], &json[end..])
        });
        let refused = boot(&path, 1).unwrap_err();
        assert!(refused.to_string().contains("keyslot.kdf.iterations is 4000000000"), "{refused}");
        restore();
        for at in [0usize, 7, 15, 72, 256, 448, 4100, 16 << 10, (16 << 10) + 4100] {
            let mut bytes = made.clone();
            bytes[at] ^= 1;
            raw::write(&path, 0, &bytes).unwrap();
            let refused = boot(&path, 1).unwrap_err();
            assert!(matches!(refused, LuksError::Header(_)), "byte {at}: {refused}");
        }
        restore();
        assert!(boot(&path, 1).is_ok());
    }

    #[test]
    fn a_wiped_disk_gets_a_new_volume_key() {
        let Some((_dir, path)) = disk() else { return };
        let key_slot = || {
            assert_eq!(boot(&path, 1), Ok(Contents::None));
            raw::read(&path, 32 << 10, 64).unwrap()
        };
        assert_ne!(key_slot(), key_slot());
    }
}
