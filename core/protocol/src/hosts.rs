//! Canonical host names and IP addresses, as granted to seats and named in certificates.

use crate::codec::{DecodeError, Reader, Writer, ascending, text};
use crate::limits::{HOST_BYTES_MAX, SEAT_HOSTS_MAX};

/// Whether `host` is an IP address in canonical form, or a DNS name of at most 253 bytes. A label has 1 to 63 lower-case letters, digits
/// and dashes, and neither begins nor ends with a dash.
#[must_use]
pub fn host_is_well_formed(host: &str) -> bool {
    if let Ok(address) = host.parse::<std::net::IpAddr>() {
        return address.to_string() == host;
    }
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // Other parsers would take a name with a numeric last label for an IP address.
    let named = host.rsplit('.').next().is_some_and(|last| last.bytes().any(|byte| !byte.is_ascii_digit()));
    host.len() <= HOST_BYTES_MAX && named && host.split('.').all(label)
}

/// `count(1) ‖ { lp(host) }* ascending`.
pub(crate) fn write_hosts(w: &mut Writer, hosts: &[String]) {
    w.count1(hosts.len());
    for host in hosts {
        w.lp(host.as_bytes());
    }
}

/// Reads `least` to 8 well-formed hosts in ascending order.
pub(crate) fn read_hosts(r: &mut Reader<'_>, least: usize) -> Result<Vec<String>, DecodeError> {
    let count = usize::from(r.u8("hosts")?);
    if count < least || count > SEAT_HOSTS_MAX {
        return Err(DecodeError::Field { field: "hosts", reason: "too few, or more than 8" });
    }
    let hosts = r.list("hosts", count, 3, |r| {
        let host = text("host", r.lp("host", HOST_BYTES_MAX)?)?;
        if host_is_well_formed(&host) { Ok(host) } else { Err(DecodeError::Field { field: "host", reason: "not a host name or address" }) }
    })?;
    ascending("hosts", hosts.iter())?;
    Ok(hosts)
}
