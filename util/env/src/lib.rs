//! The environment of an app, as its owner encrypts it and its guest decrypts it.
//!
//! Never: reads a file; quotes a value in a message; authenticates the sender, since anyone can encrypt to an app's public key.
//! Source: dstack/util-and-deploy.md §6; dstack/0.6.7.md §7, §11; ADR 0049.
//!
//! | module | contents |
//! | --- | --- |
//! | [`sealed`] | `.sealed-env`, the HPKE format of dstack 0.5.14, 0.6.4 and later |
//! | [`encrypted`] | `.encrypted-env`, the earlier format |
//! | [`stream`] | the files of `dstack-util encrypt` |
//! | [`secrets`], [`dotenv`] | the measured list of sealed files, and the `.env` files among them |
//! | `variables` | [`Environment`]: the plaintext of both formats, and the files that an app reads |
//! | `allowed`, `rule` | [`AllowedEnvs`]: the names and values that the measured compose file permits |
//! | [`members`] | the other members of that file, which the guest and the owner's tool check alike |

#![forbid(unsafe_code)]

mod allowed;
pub mod dotenv;
pub mod encrypted;
mod error;
pub mod members;
mod rule;
pub mod sealed;
pub mod secrets;
pub mod stream;
mod variables;

pub use allowed::AllowedEnvs;
pub use error::EnvironmentError;
pub use rule::RuleError;
pub use sealed::{Epochs, SealedEnv};
pub use variables::{Environment, plaintext};
