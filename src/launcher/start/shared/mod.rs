//! What the launcher does for a server on a shared database while that server is not running.

mod accept;
mod access;
mod disagreement;
mod first;
mod replace;

pub(in crate::launcher) use accept::accept_database;
pub(in crate::launcher) use disagreement::{check_ownership, check_reset, check_undo, prepare_to_leave};
pub(super) use first::{CopyState, First, find_data, write_address};
pub(in crate::launcher) use replace::{Replacement, begin_replacing, finish_replacing};
pub(super) use replace::{before_trial, resume_replacing};
