//! LUKS2 formatting and unlocking with `cryptsetup`.
//!
//! The passphrase is the disk key in lowercase hex.
//! Never: puts the passphrase into an argument or a file; overwrites a foreign header.
//! Source: dstack/util-and-deploy.md §5.

use std::path::{Path, PathBuf};

use dstack_secret::SecretBytes;

use super::filesystem::Contents;
use super::header::{self, Beginning, CIPHER, Header, HeaderError, MemoryFile};
use crate::files::FileError;
use crate::program::{Program, ProgramError};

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
    /// The disk holds data but no LUKS header. The operator has to wipe it (`wipefs -a`) or attach the right disk.
    #[error("{} is neither blank nor a LUKS2 disk: attach the right one, or wipe it if its data is given up", .disk.display())]
    Foreign { disk: PathBuf },
    /// The disk was formatted with another key: the instance seed, the app or the root of its keys has changed.
    #[error("the disk key does not open {}: it was made for another instance, app or key provider", .disk.display())]
    OtherKey { disk: PathBuf },
    /// No device-mapper in this kernel: format, header and passphrase are right, but nothing can be opened. Operator's to fix.
    #[error("step open: this kernel has no device-mapper ({CONTROL} is missing; module dm_crypt): the disk cannot be opened")]
    NoDeviceMapper,
    /// The disk cannot be written.
    #[error("{0}")]
    Write(#[from] FileError),
    /// `cryptsetup` is missing or failed.
    #[error("{0}")]
    Program(#[from] ProgramError),
}

/// Lowercase hex text of the disk key.
#[must_use]
pub fn passphrase(key: &SecretBytes) -> SecretBytes {
    key.expose(|key| {
        SecretBytes::from_fn(key.len().saturating_mul(2), |out| {
            // The buffer has exactly the required length.
            let _ = hex::encode_to_slice(key, out);
        })
    })
}

/// Formats the disk with the layout that [`Header::validate`] accepts, and returns the header.
///
/// `cryptsetup` works on a file in memory. On the disk it would leave a header without key slots while it benchmarks PBKDF2, and a power
/// cut at that moment would make the disk unusable.
pub fn format(disk: &Path, passphrase: &SecretBytes, key_lasts: bool) -> Result<Vec<u8>, LuksError> {
    let failed = |error: std::io::Error| FileError::system("write a header to", disk, &error);
    let memory = MemoryFile::new().map_err(failed)?;
    let call = Program::new("cryptsetup", PACKAGE)
        .with(["luksFormat", "--type", "luks2", "--batch-mode", "--cipher", CIPHER, "--key-size", "512", "--hash", "sha256"])
        .with([
            "--pbkdf",
            "pbkdf2",
            "--iter-time",
            "200",
            "--offset",
            "32768",
            "--luks2-metadata-size",
            "16k",
            "--luks2-keyslots-size",
            "16352k",
        ])
        .with(["--key-file", "-", "--header"])
        .with([&memory.path()])
        .with([disk]);
    call.run_with_secret(passphrase)?;
    let mut bytes = memory.bytes().map_err(failed)?;
    if !key_lasts {
        header::mark_ephemeral(&mut bytes);
    }
    header::write(disk, &bytes).map_err(failed)?;
    Ok(bytes)
}

/// Validates the header and tests the passphrase. A blank disk is formatted first, and so is one with an earlier boot's ephemeral key.
///
/// `key_lasts` is whether the next boot has the same key.
pub fn prepare(disk: &Path, passphrase: &SecretBytes, key_lasts: bool) -> Result<(Header, Contents), LuksError> {
    let (bytes, contents) = match header::read(disk)? {
        Beginning::Luks(bytes) if header::is_marked(&bytes) => (bytes, Contents::Unfinished),
        Beginning::Luks(bytes) => (bytes, Contents::AsFound),
        Beginning::Foreign => return Err(LuksError::Foreign { disk: disk.to_owned() }),
        Beginning::Blank => (format(disk, passphrase, key_lasts)?, Contents::None),
    };
    let header = Header::validate(&bytes)?;
    let tried = call(disk, &header).with(["--test-passphrase"]).run_with_secret(passphrase);
    match tried {
        Ok(_) => Ok((header, contents)),
        Err(error) if error.ended_with(NO_KEY) && header::is_ephemeral(&bytes) => {
            tracing::warn!(disk = %disk.display(), "the key of this data disk was of another boot (key provider none): it is made anew");
            Ok((Header::validate(&format(disk, passphrase, key_lasts)?)?, Contents::None))
        }
        Err(error) if error.ended_with(NO_KEY) => Err(LuksError::OtherKey { disk: disk.to_owned() }),
        Err(error) => Err(error.into()),
    }
}

/// Unlocks the disk with the validated header, and returns the path of the plaintext device.
pub fn open(disk: &Path, header: &Header, name: &str, passphrase: &SecretBytes) -> Result<PathBuf, LuksError> {
    let mapped = Path::new("/dev/mapper").join(name);
    if !Path::new(CONTROL).exists() {
        return Err(LuksError::NoDeviceMapper);
    }
    // A second run in one boot finds the disk unlocked.
    if !mapped.exists() {
        call(disk, header).with([name]).run_with_secret(passphrase)?;
    }
    Ok(mapped)
}

fn call(disk: &Path, header: &Header) -> Program {
    Program::new("cryptsetup", PACKAGE).with(["open", "--type", "luks2", "--key-file", "-", "--header"]).with([header.path()]).with([disk])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{File, OpenOptions};
    use std::os::unix::fs::FileExt as _;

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
        File::create(&path).unwrap().set_len(32 << 20).unwrap();
        Some((dir, path))
    }

    fn key(byte: u8) -> SecretBytes {
        passphrase(&SecretBytes::take(vec![byte; 32]))
    }

    #[test]
    fn a_blank_disk_is_formatted_once_and_known_again() {
        let Some((_dir, path)) = disk() else { return };
        key(0xab).expose(|text| assert_eq!(text, "ab".repeat(32).as_bytes()));
        let (header, contents) = prepare(&path, &key(1), true).unwrap();
        assert_eq!(contents, Contents::None);
        assert_eq!(prepare(&path, &key(1), true).unwrap().1, Contents::Unfinished, "it has no file system yet");
        header::unmark(&path).unwrap();
        header::unmark(&path).unwrap();
        assert_eq!(prepare(&path, &key(1), true).unwrap().1, Contents::AsFound);
        assert_eq!(prepare(&path, &key(2), true).unwrap_err(), LuksError::OtherKey { disk: path.clone() });
        assert!(prepare(&path, &key(3), false).is_err(), "a document that names no key provider any more costs no data");
        if !Path::new(CONTROL).exists() {
            let refused = open(&path, &header, "dstack-test", &key(1)).unwrap_err();
            assert_eq!(refused, LuksError::NoDeviceMapper);
        }
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[0; 6], 0).unwrap();
        file.write_all_at(&[0; 6], 16 << 10).unwrap();
        assert_eq!(prepare(&path, &key(1), true).unwrap_err(), LuksError::Foreign { disk: path.clone() }, "data is never formatted over");
        File::create(&path).unwrap().set_len(1 << 20).unwrap();
        assert!(matches!(prepare(&path, &key(1), true), Err(LuksError::Header(HeaderError::Unreadable { .. }))));
    }

    #[test]
    fn a_disk_under_the_key_of_one_boot_is_made_anew_by_the_next() {
        let Some((_dir, path)) = disk() else { return };
        for (boot, lasts) in [(1, false), (2, false), (3, true)] {
            assert_eq!(prepare(&path, &key(boot), lasts).unwrap().1, Contents::None, "boot {boot}");
            header::unmark(&path).unwrap();
            assert_eq!(prepare(&path, &key(boot), lasts).unwrap().1, Contents::AsFound, "a second run in one boot");
        }
        assert_eq!(prepare(&path, &key(4), false).unwrap_err(), LuksError::OtherKey { disk: path }, "this one had a key that lasts");
    }

    #[test]
    fn a_power_cut_while_it_is_made_leaves_a_disk_that_can_be_made() {
        let Some((_dir, path)) = disk() else { return };
        prepare(&path, &key(1), true).unwrap();
        let made = std::fs::read(&path).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        let cut = |from: usize, to: usize| {
            file.set_len(0).unwrap();
            file.set_len(32 << 20).unwrap();
            file.write_all_at(&made[from..to], from as u64).unwrap();
        };
        // Power cuts within the key slots, at their end, and before the headers. Another instance may use the disk afterwards.
        for end in [(32 << 10) + 1, 1 << 20, 16 << 20] {
            cut(32 << 10, end);
            assert_eq!(prepare(&path, &key(2), true).unwrap().1, Contents::None, "{end}");
        }
        // The same header area followed by data is a foreign disk.
        for at in [16 << 20, (32 << 20) - 1] {
            cut(32 << 10, 1 << 20);
            file.write_all_at(&[1], at).unwrap();
            assert_eq!(prepare(&path, &key(1), true).unwrap_err(), LuksError::Foreign { disk: path.clone() }, "{at}");
        }
        // So is a disk that starts with a partition table or a file system.
        cut(0, 0);
        file.write_all_at(&[0x55, 0xaa], 510).unwrap();
        assert_eq!(prepare(&path, &key(1), true).unwrap_err(), LuksError::Foreign { disk: path.clone() });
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
        prepare(&path, &key(1), true).unwrap();
        let made = std::fs::read(&path).unwrap();
        let restore = || std::fs::write(&path, &made).unwrap();
        for (from, to) in [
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
            let refused = prepare(&path, &key(1), true).unwrap_err();
            assert!(matches!(refused, LuksError::Header(HeaderError::Member { .. } | HeaderError::Json { .. })), "{to}: {refused}");
            restore();
        }
        rewrite(&path, |json| {
            let at = json.find("\"iterations\":").unwrap() + 13;
            let end = at + json[at..].find(',').unwrap();
            format!("{}4000000000{}", &json[..at], &json[end..])
        });
        let refused = prepare(&path, &key(1), true).unwrap_err();
        assert!(refused.to_string().contains("keyslots.0.kdf.iterations is 4000000000"), "{refused}");
        restore();
        for at in [0usize, 7, 15, 72, 256, 448, 4100, 16 << 10, (16 << 10) + 4100] {
            let mut bytes = made.clone();
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            let refused = prepare(&path, &key(1), true).unwrap_err();
            assert!(matches!(refused, LuksError::Header(_)), "byte {at}: {refused}");
        }
        restore();
        assert!(prepare(&path, &key(1), true).is_ok());
    }
}
