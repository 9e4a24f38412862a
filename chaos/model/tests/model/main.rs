//! Model checks: every order of a few steps, where the simulator tries some orders of many.
//!
//! The models call the shipped rules of `dstack_ledger`. Each also runs with a rule taken out, and must then find a counterexample.
//! The larger sizes run with `cargo test -p dstack-model --release -- --ignored`. Source: ADR 0074.

#![cfg(test)]

mod erasure;
mod start;
