//! Background duties that need the real network, one file for each. The others are in `dstack_member::tasks`.

pub(crate) mod address_overrides;
pub(crate) mod collateral;
pub(crate) mod peer_addresses;
pub(crate) mod roster_file;
