//! The file in which an app reports its own health (`requirements.health_status_file`).
//!
//! Never: opens anything but a regular file, or quotes the contents, since a container controls the path.
//! Source: dstack/0.6.7.md §10.5, §11.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use dstack_prpc::guest_v1::UnhealthyContainer;
use dstack_ratls::Now;
use rustix::fs::{Mode, OFlags};

const FILE_BYTES_MAX: u64 = 4096;
const AGE_S_MAX: u64 = 60;

/// Returns one finding if the app is not healthy.
pub(super) async fn check(path: &Path, now: &Now) -> anyhow::Result<Vec<UnhealthyContainer>> {
    let path = path.to_owned();
    let fault = match tokio::task::spawn_blocking(move || read(&path)).await? {
        Ok(text) => fault(&text, now().0 / 1000).map(str::to_owned),
        Err(error) => Some(format!("cannot be read: {error}")),
    };
    Ok(Vec::from_iter(fault.map(|status| UnhealthyContainer { name: "<health_status_file>".to_owned(), status })))
}

fn read(path: &Path) -> io::Result<String> {
    // Merely opening a device can have an effect, such as arming a watchdog. `PATH` does not call the driver.
    let handle = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
    let metadata = handle.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    // Kernel files such as /proc/kmsg, which a linked folder could lead to, are regular but have no size.
    if metadata.len() == 0 {
        return Ok(String::new());
    }
    // This opens the same inode even if the path has changed. Without `NONBLOCK`, it would wait for the holder of a lease.
    let checked = format!("/proc/self/fd/{}", handle.as_raw_fd());
    let file = File::from(rustix::fs::open(checked, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
    io::read_to_string(file.take(FILE_BYTES_MAX))
}

fn fault(text: &str, now_s: u64) -> Option<&'static str> {
    let mut lines = text.lines().map(str::trim);
    let state = lines.next().unwrap_or_default().to_ascii_lowercase();
    match (state.as_str(), lines.next().and_then(|line| line.parse::<u64>().ok())) {
        ("healthy", Some(written_s)) if written_s.abs_diff(now_s) <= AGE_S_MAX => None,
        ("healthy", Some(written_s)) if written_s < now_s => Some("written more than 60 s ago"),
        // This includes a time in milliseconds, which would never expire.
        ("healthy", _) => Some("line 2: expected the current time in Unix seconds"),
        ("unhealthy", _) => Some("unhealthy"),
        _ => Some("line 1: expected healthy or unhealthy"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_recent_healthy_passes() {
        for text in ["healthy\n940", "HEALTHY \r\n 1060\r\nmore"] {
            assert_eq!(fault(text, 1000), None, "{text:?}");
        }
        for (text, words) in [
            ("healthy\n939", "60 s ago"),
            ("healthy\n1061", "line 2"),
            ("healthy\n-1", "line 2"),
            ("healthy", "line 2"),
            ("Unhealthy\n1000", "unhealthy"),
            ("ok\n1000", "line 1"),
            ("", "line 1"),
        ] {
            assert!(fault(text, 1000).unwrap().contains(words), "{text:?}");
        }
    }

    #[test]
    fn reading_neither_blocks_nor_grows() {
        let dir = tempfile::tempdir().unwrap();
        let [fifo, socket, large, link] = ["fifo", "socket", "large", "link"].map(|name| dir.path().join(name));
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, Mode::RWXU).unwrap();
        // An attempt to open a socket would give another error.
        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        for path in [&fifo, &socket, dir.path(), Path::new("/dev/zero")] {
            assert_eq!(read(path).unwrap_err().to_string(), "not a regular file");
        }
        File::create(&large).unwrap().set_len(1 << 30).unwrap();
        std::os::unix::fs::symlink(&large, &link).unwrap();
        assert_eq!(read(&large).unwrap().len() as u64, FILE_BYTES_MAX);
        assert_eq!(read(&link).unwrap_err().to_string(), "not a regular file");
        assert_eq!(read(Path::new("/proc/self/status")).unwrap(), "");
    }

    proptest! {
        #[test]
        fn a_file_passes_at_no_two_distant_times(text in "(healthy|.{0,9})\n([0-9]{0,2}|[0-9]{19,21}|.{0,9})", later in 121_u64..) {
            prop_assert!(fault(&text, 0).is_some() || fault(&text, later).is_some());
        }
    }
}
