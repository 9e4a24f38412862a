//! Threshold cryptography: key generation, PRF and signatures.
//!
//! Owns: the arithmetic of shared roots. A root secret exists only as shares; no function here computes one from shares.
//! Never: reads a clock, draws randomness (it comes in as bytes; ADR 0017 names the one exception), decides who may have a key.
//! Source: threshold.md §0 (constants), §1 (PRF), §2.3 (answers), §3 (key generation), §5 (signatures), §6 (shares at rest).
//!
//! | module | contents |
//! | --- | --- |
//! | [`group`] | prime-order groups, secret scalars |
//! | [`shamir`] | sharing over scalars, commitments |
//! | [`prf`] | PRF inputs, shares, partial evaluation with proof |
//! | [`combine`] | verification and combination of partials |
//! | [`output_cache`] | cache of verified outputs, which lets repeated requests skip proofs |
//! | [`keys`] | derivation of typed keys and their check values |
//! | [`decryption`] | labelled threshold decryption of the keys of sealed files |
//! | [`answer`] | partials sealed to a client's one-time key |
//! | [`dkg`] | distributed key generation: dealer, recipient, verdict, ceremony |
//! | [`share`] | typed shares of the roots |
//! | [`possession`] | proof that a holder has its share |
//! | [`node_key`] | signatures of ceremony messages |
//! | [`custodian_key`] | private keys of a custodian |
//! | [`sign`] | threshold signatures: FROST, ECDSA |
//! | [`share_file`] | shares and node keys at rest |
//!
//! Wiping does not cover registers and stack slots of the arithmetic libraries, or the hash states of proofs.

#![forbid(unsafe_code)]

#[cfg(all(feature = "insecure-test-export", not(debug_assertions)))]
compile_error!("feature insecure-test-export leaks dealer constants: it is refused without debug_assertions");

pub mod answer;
pub mod combine;
pub mod custodian_key;
pub mod decryption;
pub mod dkg;
mod dleq;
pub mod group;
pub mod keys;
#[cfg(test)]
mod known_answers;
pub mod node_key;
pub mod output_cache;
pub mod possession;
pub mod prf;
pub mod shamir;
pub mod share;
pub mod share_file;
mod share_id;
pub mod sign;
#[cfg(test)]
mod testing;
mod xmd;

pub use dleq::Proof;
