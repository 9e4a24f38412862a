//! Tests of the system tier, which need more than the ordinary programs.
//!
//! | module | needs |
//! | --- | --- |
//! | `attacks`, `memory`, `partitions`, `rogue` | the node built with `insecure-rogue` |
//! | `chain` | anvil and the contracts |
//! | `upgrade`, `years` | the programs of the last release |
//! | `variants` | the nodes of images and of the package without the chain |

mod attacks;
mod chain;
mod memory;
mod partitions;
mod rogue;
mod upgrade;
mod variants;
mod years;
