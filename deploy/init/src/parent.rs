//! The enclave's parent, reached over vsock. It is not trusted.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use dstack_init::plan::{FILES_PORT, HEARTBEAT_PORT, PROXY_PORT};
use vsock::VsockStream;

/// The parent's CID on AWS, and under QEMU.
const CIDS: [u32; 2] = [3, 2];
const HEARTBEAT: u8 = 0xb7;
const TIMEOUT: Duration = Duration::from_secs(20);
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Parent {
    cid: u32,
}

impl Parent {
    /// Sends the heartbeat, without which `nitro-cli` ends the enclave.
    pub(crate) fn greet() -> anyhow::Result<Self> {
        let greet = |parent: &Self| {
            let mut stream = parent.connect(HEARTBEAT_PORT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(&[HEARTBEAT]).and_then(|()| stream.read_exact(&mut [0]))
        };
        CIDS.into_iter().map(|cid| Self { cid }).find(|parent| greet(parent).is_ok()).context("the parent does not answer the heartbeat")
    }

    pub(crate) fn connect(self, port: u16) -> io::Result<VsockStream> {
        VsockStream::connect_with_cid_port(self.cid, port.into())
    }

    /// The parent's proxy, as the agent's configuration names it.
    pub(crate) fn proxy(self) -> String {
        format!("vsock:{}:{PROXY_PORT}", self.cid)
    }

    /// Copies files into `folder`. An empty answer means that the parent has no such file.
    pub(crate) fn copy_files<'a>(self, names: impl IntoIterator<Item = &'a str>, folder: &str) -> anyhow::Result<()> {
        std::fs::create_dir_all(folder)?;
        for name in names {
            let bytes = self.fetch(name).with_context(|| format!("no {name} from the parent; does `dstack-util forward --share` run?"))?;
            ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the parent's {name} has more than {FILE_BYTES_MAX} bytes");
            if !bytes.is_empty() {
                std::fs::write(Path::new(folder).join(name), bytes)?;
            }
        }
        Ok(())
    }

    fn fetch(self, name: &str) -> io::Result<Vec<u8>> {
        let (mut stream, mut length, mut bytes) = (self.connect(FILES_PORT)?, [0; 8], Vec::new());
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("{name}\n").as_bytes())?;
        stream.read_exact(&mut length)?;
        stream.take(u64::from_be_bytes(length).min(FILE_BYTES_MAX + 1)).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}
