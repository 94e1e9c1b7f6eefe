//! Snapshots: taken, verified, listed, pruned, against real etcds.

pub mod binary_values;
mod bounds;
mod chosen;
mod copy;
mod copy_back;
pub mod corrupt;
mod drill;
pub mod encryption_status;
mod faults;
mod leftovers;
mod mutants;
mod names;
mod prune;
mod rke1;
pub mod save;
mod schedule;
mod share;
pub mod space;
mod times;
mod turns;
mod verify;
