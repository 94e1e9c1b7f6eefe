//! quorate runs etcd on one or more servers, keeps the cluster healthy, and recovers it after a failure.
//!
//! This crate contains the command line. The layers below it are the `quorate-*` crates of the workspace, which
//! `docs/internals/architecture.md` describes.
//!
//! Start with [`cli::run`], which parses the command line. `quorate server` continues in `quorate_server`, or in
//! `quorate_recovery` if it resets or restores a stopped server. Most other commands call a running server through
//! `quorate_api`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests create and damage files as an operator would"))]

pub mod cli;
mod released_paths;

#[doc(hidden)]
pub use released_paths::*;
