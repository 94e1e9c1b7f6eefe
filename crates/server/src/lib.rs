//! The `quorate server` process, which supervises one etcd and serves the control API.
//!
//! Start with [`launcher::run`]. Each module only imports the modules after it in this list:
//!
//! - [`launcher`] prepares the data directory, creates the [`quorate_services`], and runs until the server stops.
//! - [`http`] serves the control API and the dashboard, and relays clients that have no certificate.
//! - [`logging`] writes log lines without ever blocking the server.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests create and damage files as an operator would"))]

pub mod http;
pub mod launcher;
pub mod logging;
