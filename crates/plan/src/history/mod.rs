//! Decides which backups belong to a cluster, how they are related, and which of them is the newest.
//!
//! Snapshots and the archive share these rules, so every command, guard and pruner gets the same answer.
//!
//! - Every backup is a *point*, which is a timeline and a revision.
//! - A server that changes its timeline writes a *record*, which *claims* that the new timeline replaces an older one.
//! - A claim is void if the older timeline has a later revision, or if its cluster was still serving afterwards and has
//!   recorded that it *outlived* the claim.
//! - A *head* is a timeline that nothing replaces. Its *history* is the head and everything that it has replaced.
//!
//! | Question | Module |
//! |---|---|
//! | What does a store contain? | [`facts`], [`record`] |
//! | Which timeline replaces which? | [`graph`] |
//! | Which history is this cluster's? | [`choose`] |
//! | Which other history does the operator have to decide on? | [`conflict`] |
//! | What is its newest state? | [`newest`] |
//! | Which timeline was being written at some time? | [`time`] |
//! | Which timelines may be pruned? | [`prune`] |
//! | On which timeline does a server continue? | [`continuation`] |
//! | With which revision did a cluster start? | [`stored`] |
//! | Which record does a server have to write? | [`served`], [`survey`] |

pub mod choose;
pub mod conflict;
pub mod continuation;
pub mod facts;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod graph;
#[cfg(test)]
mod model;
pub mod moved;
pub mod newest;
pub mod prune;
pub mod record;
pub mod served;
pub mod shortfall;
pub mod stored;
pub mod survey;
pub mod time;
