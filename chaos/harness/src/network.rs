//! The network of a run: a namespace for each node, connected to the bridge `lan` by the port `node<seat>`.
//!
//! Clients use the bridge's own address, so filters on forwarded packets do not affect them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use crate::host::run;

/// A node's address, from the range for documentation (RFC 5737).
pub(crate) fn address(seat: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(192, 0, 2, 0).to_bits() + u32::from(seat))
}

/// Creates the network, and returns the namespace and address of each seat.
pub(crate) fn create(nodes: u16) -> anyhow::Result<BTreeMap<u16, (PathBuf, Ipv4Addr)>> {
    run("ip link set lo up")?;
    // Without a fixed hardware address, a bridge changes it when ports come and go.
    run("ip link add lan address 02:00:00:00:00:fe up type bridge")?;
    run(&format!("ip address add {}/24 dev lan", address(254)))?;
    let create = |seat| {
        let name = format!("node{seat}");
        run(&format!("ip netns add {name}"))?;
        run(&format!("ip link add {name} master lan up type veth peer name eth0 netns {name}"))?;
        run(&format!("ip -n {name} address add {}/24 dev eth0", address(seat)))?;
        run(&format!("ip -n {name} link set eth0 up"))?;
        run(&format!("ip -n {name} link set lo up"))?;
        Ok((seat, (format!("/run/netns/{name}").into(), address(seat))))
    };
    (1..=nodes).map(create).collect()
}
