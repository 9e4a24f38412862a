//! Sample inputs of `dstack build`, which the program `dstack-testkit` and the system tests share.
#![forbid(unsafe_code)]

pub mod images;
