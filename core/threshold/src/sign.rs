//! Threshold signatures of the roots `ca` and `id`.
//!
//! Exactly `t` holders sign, and the key is never assembled.
//!
//! Owns: FROST(Ed25519, SHA-512) ([`frost`]) and threshold ECDSA ([`ecdsa`], [`dkls`]) as state machines over bytes.
//! Never: decides what may be signed, opens a connection, keeps time. The driver of a run rebuilds the message from typed fields of its own
//! applied state, and never passes on a digest from a peer.
//! Source: threshold.md §5; ADR 0017.
//!
//! Every run has a [`Run`]: `sign_id` over cluster, generation, root, epoch, digest, attempt and signers. Each message carries it,
//! and a message of another run is refused before it is looked into. Runs are one-shot: a retry is a new `attempt`.
//!
//! ## FROST: three steps, a coordinator in the middle
//! | step | who | call | sends |
//! | --- | --- | --- | --- |
//! | 1 | each of the `t` signers | [`frost::commit`] | commitments to the coordinator; keeps the [`frost::Nonces`] |
//! | 2 | coordinator | [`frost::package`] | the package of all `t` commitments to every signer |
//! | 3 | each signer | [`frost::sign_share`], which consumes the nonces | its signature share to the coordinator |
//! | 4 | coordinator | [`frost::aggregate`] | nothing: 64 bytes, verified; a bad share names its author |
//!
//! The coordinator need not be a signer. None of these messages is secret, but each must be authenticated (node-to-node TLS).
//!
//! ## ECDSA: a setup for each pair of holders, then three rounds between the signers
//! Both machines implement [`ecdsa::Rounds::receive`], which returns the messages to send next. `from` is the authenticated peer. A message
//! goes directly to its recipient over an encrypted connection, never through a third node: setup messages hold pairwise secrets, and round
//! messages are meant for one reader.
//!
//! | machine | begins with | round | each participant sends to each other one | ends with |
//! | --- | --- | --- | --- | --- |
//! | [`dkls::Setup`], all `n` holders | [`dkls::Setup::begin`] | 1 | OT base messages and a commitment (≈ 140 kB) | |
//! | | | 2, after round 1 of **all** | opened commitment, digests of all its pairs | [`dkls::Pairwise`] with [`dkls::Pairwise::digest`] for `Ready` |
//! | [`dkls::Signing`], the `t` signers | [`dkls::Signing::begin`] | 1 | `pair(32)`, OT extension (≈ 27 kB) | |
//! | | | 2 | multiplication, decommitment (≈ 55 kB) | |
//! | | | 3 | its two scalars (66 bytes) | the signature at every signer that got all of round 3 |
//!
//! Messages may arrive in any order and more than once; a machine keeps one per peer and round. The driver must buffer messages that arrive
//! before `begin`, or have them sent again. An error with [`ecdsa::EcdsaError::ends_run`] has destroyed the run; any other leaves it
//! unchanged. After [`ecdsa::EcdsaError::Cheated`] the driver MUST call [`dkls::Pairwise::expel`] and drop every run with that peer,
//! because each further run leaks bits of the long-lived correlation. After [`ecdsa::EcdsaError::OtherPair`] it calls
//! [`dkls::Pairwise::lose`], runs a two-party [`dkls::Setup`] under a new name, and passes the result to [`dkls::Pairwise::adopt`].
//!
//! All calls are CPU-bound and take milliseconds to seconds (docs/performance.md). Run them on guarded threads (`runtime::guard`): a panic
//! of the engine is caught and ends its run, but on any other thread the panic hook of our binaries ends the process first.

pub mod dkls;
pub mod ecdsa;
mod envelope;
pub mod frost;
mod holders;
mod run;

pub use holders::{Holders, HoldersError, RootShare};
pub use run::{Run, RunError, Scope, tbs_digest};
