//! The services of a running server, which the launcher and the control API use. `state` has all of them, `context` what each needs.
//!
//! | concern | modules |
//! |---|---|
//! | its condition | `etcd_health` polls etcd, `storage` watches its files and saves data that vanished, `disk_sample` measures; `condition` combines them, `on_event` runs the operator's command |
//! | snapshots | `snapshots` saves, uploads, prunes and drills; `scheduler` wakes what has a schedule |
//! | the database | `maintenance` keeps it small, `space` measures it, `database_lock` allows one operation at a time |
//! | the cluster | `cluster` (joins, the other servers), `members` (list and changes), `token` (its rotation, the sealed CAs), `pause` (maintenance mode) |
//! | all servers | `restore_all` at once, `rolling` one after the other, `upgrade` checks; `disruption` allows one member at a time not to serve |
//! | programs and the dashboard | `programs` renews their certificates; `settings` saves what the dashboard sets, `history` has the figures that it draws |

pub mod cluster;
pub mod condition;
pub mod context;
pub mod database_lock;
pub mod disk_sample;
pub mod disruption;
pub mod etcd_health;
pub mod etcd_metrics;
pub mod history;
pub mod maintenance;
pub mod members;
pub mod on_event;
pub mod pause;
pub mod programs;
pub mod restore_all;
pub mod rolling;
pub mod scheduler;
pub mod settings;
pub mod snapshots;
pub mod space;
pub mod state;
pub mod storage;
pub mod token;
pub mod upgrade;
