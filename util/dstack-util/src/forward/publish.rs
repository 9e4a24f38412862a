//! A port of an enclave, published on its parent.

use std::io;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::str::FromStr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio_vsock::{VsockAddr, VsockStream};

use super::listen::{Listen, Stream};

const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const LINGER: Duration = Duration::from_secs(10);

/// `LISTEN=vsock:CID:PORT`, or `LISTEN=unix:PATH:PORT` for the vsock device of an emulated machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publish {
    pub listen: Listen,
    enclave: Enclave,
    port: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Enclave {
    Cid(u32),
    Emulated(PathBuf),
}

/// The text is no [`Publish`]. The configuration is at fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a port to publish: {text:?}; expected tcp:ADDRESS:PORT=vsock:CID:PORT")]
pub struct PublishError {
    pub text: String,
}

impl FromStr for Publish {
    type Err = PublishError;

    fn from_str(text: &str) -> Result<Self, PublishError> {
        let parse = || {
            let (listen, to) = text.split_once('=')?;
            let (enclave, port) = to.rsplit_once(':')?;
            let enclave = match enclave.split_once(':')? {
                ("vsock", cid) => Enclave::Cid(cid.parse().ok()?),
                ("unix", path) if !path.is_empty() => Enclave::Emulated(path.into()),
                _ => return None,
            };
            Some(Self { listen: listen.parse().ok()?, enclave, port: port.parse().ok()? })
        };
        parse().ok_or_else(|| PublishError { text: text.chars().take(200).collect() })
    }
}

impl Publish {
    /// Carries one connection to the enclave.
    pub(super) async fn carry(&self, client: Pin<Box<dyn Stream>>) -> io::Result<()> {
        relay(client, tokio::time::timeout(OPEN_TIMEOUT, self.connect()).await??, LINGER).await
    }

    async fn connect(&self) -> io::Result<Pin<Box<dyn Stream>>> {
        match &self.enclave {
            Enclave::Cid(cid) => Ok(Box::pin(VsockStream::connect(VsockAddr::new(*cid, self.port)).await?)),
            Enclave::Emulated(path) => {
                let mut stream = UnixStream::connect(path).await?;
                stream.write_all(format!("CONNECT {}\n", self.port).as_bytes()).await?;
                // The device answers `OK <port>`, or hangs up.
                while stream.read_u8().await? != b'\n' {}
                Ok(Box::pin(stream))
            }
        }
    }
}

/// Copies both ways. Once the service has ended its side, the client has `linger` to end its own, or it could keep its place for ever.
async fn relay(client: impl Stream, enclave: impl Stream, linger: Duration) -> io::Result<()> {
    let ((mut from_client, mut to_client), (mut from_enclave, mut to_enclave)) = (tokio::io::split(client), tokio::io::split(enclave));
    let mut up = pin!(async { tokio::io::copy(&mut from_client, &mut to_enclave).await.and(to_enclave.shutdown().await) });
    let mut down = pin!(async { tokio::io::copy(&mut from_enclave, &mut to_client).await.and(to_client.shutdown().await) });
    tokio::select! {
        // The service may have answered before it stopped reading.
        sent = &mut up => down.await.and(sent),
        received = &mut down => received.and(tokio::time::timeout(linger, up).await.unwrap_or(Ok(()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_that_never_hangs_up_loses_its_place_after_the_service_has() {
        let ((mut client, outside), (mut service, inside)) = (tokio::io::duplex(64), tokio::io::duplex(64));
        service.write_all(b"bye").await.and(service.shutdown().await).unwrap();
        relay(outside, inside, Duration::from_millis(10)).await.unwrap();
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, b"bye");
    }

    #[test]
    fn a_published_port_names_both_ends() {
        let publish: Publish = "tcp:0.0.0.0:443=vsock:16:8443".parse().unwrap();
        assert_eq!((publish.listen.to_string().as_str(), publish.enclave, publish.port), ("tcp:0.0.0.0:443", Enclave::Cid(16), 8443));
        for text in ["", "443", "tcp:0.0.0.0:443", "tcp:0.0.0.0:443=vsock:16", "tcp:0.0.0.0:443=tcp:10.0.0.1:80", "443=vsock:16:443"] {
            assert!(text.parse::<Publish>().is_err(), "{text}");
        }
    }
}
