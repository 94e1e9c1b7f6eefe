//! Runs and supervises the child, the long-lived process that serves the etcd API.
//!
//! This module does not depend on which program the child is. The caller describes the program, its arguments and its
//! log format in a [`handle::LaunchSpec`]. Messages always call the child "etcd", as operators do.
//!
//! Start with [`supervisor`], whose header shows the state machine, and [`handle`], which is the interface for other
//! modules. [`process`] and [`child_process`] spawn and watch the process, [`pinned`] holds its executable open, and
//! [`output`] turns its output into log events.

pub mod child_process;
pub mod handle;
pub mod output;
pub mod pinned;
mod proc_dir;
pub mod process;
pub mod supervisor;
