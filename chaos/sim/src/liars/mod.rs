//! Attacks of one member that has real keys and a real share.
//!
//! The liar runs the shipped code. An attack alters its messages or sends further ones in its name.

use crate::faults::Script;

pub(crate) struct Attack {
    pub(crate) script: Script,
}

pub(crate) const ALL: &[Attack] = &[];
