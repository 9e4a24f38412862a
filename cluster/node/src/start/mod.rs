//! Start and stop of a node. Begin at [`lifecycle`].

mod assembly;
mod boot_record;
pub(crate) mod check;
mod data_folder;
pub(crate) mod exit_status;
mod folder_owner;
mod forming;
mod identity;
pub(crate) mod lifecycle;
mod store;
pub(crate) mod systemd;
