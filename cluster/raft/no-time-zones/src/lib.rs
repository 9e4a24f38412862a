//! Empty stand-in for `chrono-tz`.
//!
//! openraft formats values with `display-more`, which lists `chrono-tz` as a dependency and names nothing of it. A version that begins to
//! use it fails to compile. Source: ADR 0071.
