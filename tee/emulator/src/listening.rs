//! The accept loop of the test HTTP servers: loopback only, with a thread per connection.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::EmulatorError;

/// How long a client may take with its request.
const PATIENCE: Duration = Duration::from_secs(5);

/// A running loop; ends when dropped.
#[derive(Debug)]
pub struct Listening {
    pub address: SocketAddr,
    stop: Arc<AtomicBool>,
}

impl Listening {
    /// Calls `answer` for each connection. Port 0 selects a free port.
    pub fn start(name: &str, port: u16, answer: impl Fn(TcpStream) + Send + Sync + 'static) -> Result<Self, EmulatorError> {
        Self::start_at(name, (Ipv4Addr::LOCALHOST, port).into(), answer)
    }

    pub fn start_at(name: &str, at: SocketAddr, answer: impl Fn(TcpStream) + Send + Sync + 'static) -> Result<Self, EmulatorError> {
        let io = |error: std::io::Error| EmulatorError::file(name, error);
        let listener = TcpListener::bind(at).map_err(io)?;
        let address = listener.local_addr().map_err(io)?;
        let (answer, stop) = (Arc::new(answer), Arc::<AtomicBool>::default());
        let stopped = Arc::clone(&stop);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if stopped.load(Ordering::SeqCst) {
                    return;
                }
                let (Ok(stream), answer) = (stream, Arc::clone(&answer)) else { continue };
                std::thread::spawn(move || {
                    let _ = stream.set_read_timeout(Some(PATIENCE));
                    answer(stream);
                });
            }
        });
        Ok(Self { address, stop })
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        // Wakes the blocked `accept`.
        let _ = TcpStream::connect(self.address);
    }
}
