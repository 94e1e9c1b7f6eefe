//! The tasks and request handlers with which a running server takes part in its cluster.
//!
//! Start with `service`, which describes the cluster to other servers and connects to them.
//!
//! | Area | Modules |
//! |---|---|
//! | Bootstrap | `founders` agrees with the other founders on which server bootstraps the cluster, and `formation` waits for them to join |
//! | Joins | `join_check` checks in advance, `join` adds a learner, and `promotion` makes it a voter |
//! | After a join | `timing` restarts the first member with the settings for a multi-server cluster |
//! | Discovery | `publish` stores addresses in etcd, `directory` caches them, `roster` lists stopped servers too |
//! | Moves | `moved` registers a new address, and `inactive_peers` corrects etcd's view of a restarted peer |
//! | Monitoring | `fault_check` checks the local member, `poll` queries all servers, and `view` keeps the result |
//! | Surveys | `survey` tells another server whether its data is still current |
//! | Divergence | `reset_watch` detects a reset on another server, including the `callers` of a survey, and `late_writes` asks the bucket whether the cluster is serving without this server |

mod callers;
pub mod directory;
pub mod error;
pub mod fault_check;
pub mod formation;
pub mod founders;
mod inactive_peers;
pub mod join;
pub mod join_check;
pub mod late_writes;
pub mod moved;
pub mod poll;
pub mod promotion;
pub mod publish;
pub(crate) mod read_probe;
pub mod reset_watch;
pub mod roster;
pub mod service;
pub mod survey;
pub mod timing;
pub mod view;
