//! Reproducible, unsigned Nitro enclave images (EIF).
//!
//! Source: the enclave image format, version 4. A test compares the computed PCRs with those of a booted image.

mod cpio;
mod image;

pub use cpio::Ramdisk;
pub use image::{Image, Pcrs};
