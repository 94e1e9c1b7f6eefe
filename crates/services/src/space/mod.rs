//! Watches the database's size, and keeps history and free pages from filling it.
//!
//! `monitor` samples the size and makes the forecast, and only reads from etcd. `compactor` and `defragmenter` reclaim
//! space in the task of `reclaim`. They never delete a key or change the quota. `report` measures the contents.

mod compactor;
mod defragmenter;
pub mod monitor;
pub mod reclaim;
pub mod report;
pub mod service;
mod survey;
