//! The handlers of the control API, grouped by topic. `crate::http::rights` assigns them to the endpoints. Start at
//! `stream`, which has the helpers for requests and responses that they share.

pub mod archive_search;
pub mod auth;
pub mod cluster;
pub mod cluster_status;
mod external_status;
pub mod health;
pub mod history;
pub mod keys;
pub mod maintenance;
pub mod manage_snapshots;
pub mod members;
pub mod metrics;
pub mod recovery;
pub mod restore_all;
pub mod rolling;
pub mod settings;
pub mod snapshots;
pub mod status;
pub mod stream;
