//! A seeded simulation of the shared-database protocol.
//!
//! Two to four real engines run on an in-memory database (`database`) that delays and rejects statements, loses
//! replies, rolls back to earlier states and keeps a deposed primary running. Meanwhile, servers (`cluster`) crash,
//! stall, restart and are disconnected, images are stored, the journal is trimmed and the history is compacted
//! (`faults`). Clients check every response against the database's own replay of the journal (`clients`). The seed
//! chooses the faults, but thread timing varies from run to run.
//!
//! Start with `tests`, which runs the faults and checks the final state.

mod clients;
mod cluster;
mod database;
mod faults;
mod rng;
mod tests;
