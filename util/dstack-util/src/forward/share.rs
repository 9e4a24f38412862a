//! The cluster's public files and the app's sealed ones, served to an enclave at its boot.
//!
//! The request is a name and a line feed. The answer is the file's length in eight big-endian bytes, which is zero if there is no such
//! file, and then its content.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::str::FromStr;
use std::time::Duration;

use dstack_init::plan::CLUSTER_FILES;
use dstack_protocol::file::check_name;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::listen::{Listen, ListenError, Stream};

const TIMEOUT: Duration = Duration::from_secs(30);
const NAME_BYTES_MAX: u64 = 160;

/// `LISTEN=FOLDER`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    pub listen: Listen,
    pub folder: PathBuf,
}

impl FromStr for Share {
    type Err = ListenError;

    fn from_str(text: &str) -> Result<Self, ListenError> {
        let (listen, folder) = text.split_once('=').ok_or_else(|| ListenError { text: text.chars().take(200).collect() })?;
        Ok(Self { listen: listen.parse()?, folder: folder.into() })
    }
}

/// Answers one request. Nothing is served but the [`CLUSTER_FILES`], and sealed files with their signatures.
pub(super) async fn answer(mut stream: Pin<Box<dyn Stream>>, folder: &Path) -> io::Result<()> {
    let exchange = async {
        let mut line = String::new();
        BufReader::new((&mut stream).take(NAME_BYTES_MAX)).read_line(&mut line).await?;
        let name = line.trim_end();
        let sealed = name.strip_suffix(".age").or(name.strip_suffix(".age.sig"));
        if !CLUSTER_FILES.contains(&name) && sealed.is_none_or(|sealed| check_name(sealed).is_err()) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let content = match tokio::fs::read(folder.join(name)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        stream.write_all(&[&(content.len() as u64).to_be_bytes()[..], &content].concat()).await?;
        // The enclave hangs up first, because a vsock device may drop what is unread at a close.
        stream.read(&mut [0]).await.map(drop)
    };
    tokio::time::timeout(TIMEOUT, exchange).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_clusters_files_are_served() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["genesis.bin", "alice.key"] {
            std::fs::write(folder.path().join(name), "x").unwrap();
        }
        for (name, expected) in [("genesis.bin", &b"\0\0\0\0\0\0\0\x01x"[..]), ("roster.bin", &[0; 8]), ("alice.key", b""), ("../x", b"")] {
            let ((mut ours, theirs), mut got) = (tokio::io::duplex(64), Vec::new());
            ours.write_all(format!("{name}\n").as_bytes()).await.unwrap();
            ours.shutdown().await.unwrap();
            assert_eq!(answer(Box::pin(theirs), folder.path()).await.is_ok(), !expected.is_empty());
            ours.read_to_end(&mut got).await.unwrap();
            assert_eq!(got, expected, "{name}");
        }
    }
}
