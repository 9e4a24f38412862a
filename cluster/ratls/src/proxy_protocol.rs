//! PROXY protocol, versions 1 and 2.
//!
//! A load balancer sends the client's address ahead of the client's bytes. Exactly that header is read, so that TLS begins where it ends.
//! Only listed balancers may send one, or any client could choose its address. They must send one, or all their clients would share an
//! address.
//! Source: HAProxy, "The PROXY protocol, versions 1 & 2", sections 2.1 and 2.2.

use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// First bytes of version 2.
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// First bytes of version 1.
const V1_PREFIX: &[u8] = b"PROXY ";
/// Longest header of version 1, with its end of line.
const LINE_BYTES_MAX: usize = 107;
/// Longest variable part of a version 2 header: addresses, and TLVs, which are skipped.
const REST_BYTES_MAX: usize = 4096;

/// Addresses that share a prefix, as in `10.0.0.0/24`; a single address stands for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix_bits: u8,
}

/// The text is neither an address nor an `address/prefix` whose host bits are zero.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is neither an IP address nor a network such as 10.0.0.0/24")]
pub struct NotANetwork(String);

impl FromStr for Network {
    type Err = NotANetwork;

    fn from_str(text: &str) -> std::result::Result<Self, NotANetwork> {
        let wrong = || NotANetwork(text.to_owned());
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let address: IpAddr = address.parse().map_err(|_| wrong())?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.map_or(Ok(bits), |prefix| prefix.parse().map_err(|_| wrong()))?;
        let network = Self { address: address.to_canonical(), prefix_bits };
        // Addresses of the form ::ffff:a.b.c.d are compared as a.b.c.d, where such a prefix would mean something else.
        let is_whole = prefix_bits <= bits && address == network.address && first_bits(address, prefix_bits) == value(address);
        if is_whole { Ok(network) } else { Err(wrong()) }
    }
}

impl Network {
    fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.address.is_ipv4() && first_bits(address, self.prefix_bits) == value(self.address)
    }
}

/// An address as a number, its first bit the highest.
fn value(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)) << 96,
        IpAddr::V6(address) => u128::from(address),
    }
}

fn first_bits(address: IpAddr, bits: u8) -> u128 {
    value(address) & u128::MAX.checked_shl(128 - u32::from(bits.min(128))).unwrap_or(0)
}

/// Load balancers whose headers are trusted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balancers(pub Vec<Network>);

impl Balancers {
    /// Whether a connection from there begins with a header.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(address.to_canonical()))
    }
}

/// Reads exactly the header and returns the client's address, or `balancer` if the header has none, as in health checks.
///
/// # Errors
/// The bytes are not the header of a TCP connection.
pub(crate) async fn client_address(stream: &mut (impl AsyncRead + Unpin), balancer: SocketAddr) -> Result<SocketAddr> {
    // The shortest header of either version is longer.
    let mut start = [0; V2_SIGNATURE.len()];
    stream.read_exact(&mut start).await?;
    if start == *V2_SIGNATURE {
        return binary(stream, balancer).await;
    }
    if !start.starts_with(V1_PREFIX) {
        return Err(wrong("the connection does not begin with a PROXY header"));
    }
    let mut line = start.to_vec();
    while !line.ends_with(b"\r\n") {
        if line.len() >= LINE_BYTES_MAX {
            return Err(wrong("the header's line does not end"));
        }
        line.push(stream.read_u8().await?);
    }
    let line = line.strip_suffix(b"\r\n").and_then(|line| std::str::from_utf8(line).ok());
    text(line.unwrap_or_default(), balancer).ok_or_else(|| wrong("the header's line tells no TCP addresses"))
}

fn text(line: &str, balancer: SocketAddr) -> Option<SocketAddr> {
    let words: Vec<&str> = line.split(' ').collect();
    let (source, target): (IpAddr, IpAddr) = match words.get(1..)? {
        ["UNKNOWN", ..] => return Some(balancer),
        ["TCP4", source, target, _, _] => (source.parse::<Ipv4Addr>().ok()?.into(), target.parse::<Ipv4Addr>().ok()?.into()),
        ["TCP6", source, target, _, _] => (source.parse::<Ipv6Addr>().ok()?.into(), target.parse::<Ipv6Addr>().ok()?.into()),
        _ => return None,
    };
    let port = |at: usize| {
        let digits = words.get(at).filter(|word| word.bytes().all(|byte| byte.is_ascii_digit()))?;
        digits.parse::<u16>().ok()
    };
    let _reached = SocketAddr::new(target, port(5)?);
    Some(SocketAddr::new(source, port(4)?))
}

async fn binary(stream: &mut (impl AsyncRead + Unpin), balancer: SocketAddr) -> Result<SocketAddr> {
    let [version_and_command, family] = [stream.read_u8().await?, stream.read_u8().await?];
    let rest_bytes = usize::from(stream.read_u16().await?);
    if rest_bytes > REST_BYTES_MAX {
        return Err(wrong("the header is too long"));
    }
    let mut rest = vec![0; rest_bytes];
    stream.read_exact(&mut rest).await?;
    match (version_and_command, family) {
        // The command LOCAL, or an unspecified address family.
        (0x20, _) | (0x21, 0x00) => Ok(balancer),
        (0x21, 0x11) => addresses::<4>(&rest),
        (0x21, 0x21) => addresses::<16>(&rest),
        _ => Err(wrong("the header is of another version, command or kind of connection")),
    }
}

/// Source and target address, source and target port.
fn addresses<const N: usize>(rest: &[u8]) -> Result<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let source = rest.first_chunk::<N>();
    let port = rest.get(2 * N..).and_then(|ports| ports.first_chunk::<4>());
    match (source, port) {
        (Some(source), Some([high, low, _, _])) => Ok(SocketAddr::new(IpAddr::from(*source), u16::from_be_bytes([*high, *low]))),
        _ => Err(wrong("the header is too short for its addresses")),
    }
}

fn wrong(what: &'static str) -> Error {
    Error::new(ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BALANCER: &str = "10.0.0.9:4711";

    /// The reported address, and the bytes left unread.
    async fn read(bytes: &[u8]) -> Result<(String, Vec<u8>)> {
        let mut stream = bytes;
        let address = client_address(&mut stream, BALANCER.parse().unwrap()).await?;
        Ok((address.to_string(), stream.to_vec()))
    }

    fn version_2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
        [&V2_SIGNATURE[..], &[command, family], &length, rest].concat()
    }

    #[tokio::test]
    async fn headers_of_both_versions_tell_the_client_and_leave_its_bytes() {
        let four = [&[203, 0, 113, 7, 10, 0, 0, 1][..], &[0x1f, 0x90, 0x01, 0xbb]].concat();
        let mut six = [0; 36];
        (six[0], six[1], six[15], six[32], six[33]) = (0x20, 0x01, 0x05, 0x00, 0x50);
        let remark = [&four[..], &[0x04, 0x00, 0x03, 1, 2, 3]].concat();
        let cases: [(Vec<u8>, &str); 9] = [
            (b"PROXY TCP4 203.0.113.7 10.0.0.1 8080 443\r\n".to_vec(), "203.0.113.7:8080"),
            (b"PROXY TCP6 2001::5 ::1 80 443\r\n".to_vec(), "[2001::5]:80"),
            (b"PROXY UNKNOWN\r\n".to_vec(), BALANCER),
            (b"PROXY UNKNOWN ffff::1 whatever 1 2\r\n".to_vec(), BALANCER),
            (version_2(0x21, 0x11, &four), "203.0.113.7:8080"),
            (version_2(0x21, 0x11, &remark), "203.0.113.7:8080"),
            (version_2(0x21, 0x21, &six), "[2001::5]:80"),
            (version_2(0x20, 0x00, &[]), BALANCER),
            (version_2(0x21, 0x00, &[9; 20]), BALANCER),
        ];
        for (header, address) in cases {
            let bytes = [&header[..], b"\x16\x03\x01"].concat();
            assert_eq!(read(&bytes).await.unwrap(), (address.to_owned(), b"\x16\x03\x01".to_vec()), "{header:?}");
        }
    }

    #[tokio::test]
    async fn everything_else_is_refused_within_its_bound() {
        let long_line = [b"PROXY UNKNOWN ".to_vec(), vec![b'x'; 5000]].concat();
        let cases: Vec<Vec<u8>> = vec![
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a ClientHello without a header".to_vec(),
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            b"PROXY".to_vec(),
            b"PROXY TCP4 203.0.113.7 10.0.0.1 8080\r\n".to_vec(),
            b"PROXY TCP4 203.0.113.7 10.0.0.1 +8080 443\r\n".to_vec(),
            b"PROXY TCP4 203.0.113.7 10.0.0.1 8080 65536\r\n".to_vec(),
            b"PROXY TCP4 203.0.113.7 10.0.0.1  8080 443\r\n".to_vec(),
            b"PROXY TCP4 203.0.113.7 10.0.0.1 8080 443 more\r\n".to_vec(),
            b"PROXY TCP4 2001::5 ::1 80 443\r\n".to_vec(),
            b"PROXY TCP6 203.0.113.7 10.0.0.1 80 443\r\n".to_vec(),
            b"PROXY UDP4 203.0.113.7 10.0.0.1 80 443\r\n".to_vec(),
            b"PROXY TCP4 203.0.113.\xff 10.0.0.1 80 443\r\n".to_vec(),
            long_line,
            version_2(0x21, 0x11, &[1; 11]),
            version_2(0x21, 0x21, &[1; 35]),
            version_2(0x21, 0x12, &[1; 12]),
            version_2(0x21, 0x31, &[1; 216]),
            version_2(0x11, 0x11, &[1; 12]),
            version_2(0x22, 0x11, &[1; 12]),
            version_2(0x21, 0x11, &[1; REST_BYTES_MAX + 1]),
            version_2(0x21, 0x11, &[1; 12])[..20].to_vec(),
        ];
        for bytes in cases {
            assert!(read(&bytes).await.is_err(), "{:?}", String::from_utf8_lossy(&bytes));
        }
    }

    #[test]
    fn only_listed_addresses_are_load_balancers() {
        let listed = |networks: &[&str], address: &str| {
            let networks = networks.iter().map(|network| network.parse().unwrap()).collect();
            Balancers(networks).contains(address.parse().unwrap())
        };
        assert!(listed(&["10.0.0.9"], "10.0.0.9") && listed(&["10.0.0.9"], "::ffff:10.0.0.9"));
        assert!(!listed(&["10.0.0.9"], "10.0.0.8") && !listed(&[], "10.0.0.9"));
        assert!(listed(&["10.0.0.0/24"], "10.0.0.255") && !listed(&["10.0.0.0/24"], "10.0.1.0"));
        assert!(listed(&["192.0.2.1", "fd00::/8"], "fd12::1") && !listed(&["fd00::/8"], "fe80::1"));
        assert!(listed(&["0.0.0.0/0"], "8.8.8.8") && !listed(&["0.0.0.0/0"], "2001::1"));
        for text in ["", "lb.example", "10.0.0.1/24", "10.0.0.0/33", "10.0.0.0/", "10.0.0.0/-1", "::ffff:10.0.0.0/120", "10.0.0.0/8/8"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
