//! The tests of the Helm chart and the container image, which run the packaged executable in real containers.
//!
//! They use quorate only as its users do, so this crate does not depend on quorate's crates.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods, missing_docs)]

mod kit;

mod chart;
mod compose;
mod lifecycle;
mod operations;
mod recovery;
