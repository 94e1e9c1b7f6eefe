//! Stores what this server records about its cluster, on disk and in etcd.
//!
//! - `record_file` reads and updates the cluster record, `server/cluster.json`. Start there.
//! - `etcd_entry` keeps a copy of the cluster's earlier incarnations in etcd.
//! - `agreement_file` records which members have had wrong data.
//! - `removal` records in etcd why each member was removed.
//! - `last_refusal` records why the server last refused to run.
//!
//! The record types themselves are defined in `quorate_plan::cluster_record` and `quorate_plan::incarnation`.

pub mod agreement_file;
pub mod etcd_entry;
pub mod external_record;
pub mod last_refusal;
pub mod record_file;
pub mod removal;
