//! The client for the control API. It talks to the local launcher over its Unix socket, or to another server over TLS.
//!
//! Start with [`ControlTarget`], which hides the difference between the two. `local` and `remote` implement the
//! transports, and `other_servers`, `save_all` and `settings` send requests to every server of a cluster.
//! Servers also use this client to talk to each other.

mod download;
mod error;
mod exchange;
pub mod local;
pub mod other_archives;
pub mod other_servers;
pub mod remote;
pub mod save_all;
pub mod settings;
pub mod socket;
mod target;
mod trust;

pub use error::RemoteError;
pub use exchange::HttpResponse;
pub use local::{ControlError, request};
pub use remote::{ControlCredentials, RemoteConnection, post_to_all, with_timeout};
pub use target::ControlTarget;
pub use trust::{ClientTls, TEMPORARY_CERTIFICATE_NAME};
