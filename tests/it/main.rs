//! The integration tests, in one crate: real `quorate` servers with real etcds.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods, missing_docs)]

mod kit;

mod adopt;
mod archive;
mod cluster;
mod dashboard;
mod datastore;
mod disaster;
mod encryption;
mod etcd_versions;
mod external;
mod fault_points;
mod install;
mod launch;
mod old_cluster;
mod pages;
mod quota;
mod recovery;
mod released;
mod released_paths;
mod released_signatures;
mod restore;
mod robustness;
mod s3;
mod samples;
mod snapshot;
mod structure;
mod trust;
