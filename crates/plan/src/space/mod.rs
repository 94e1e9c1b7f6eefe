//! Keeps the database from filling by surprise.
//!
//! A server collects [`series::SpaceSeries`], which has the database's size over time and the writes in between.
//! [`compaction`] derives from it how much history to discard, and [`forecast`] derives when the database will be full
//! and why. [`obstacle`] decides when reclaiming space would do harm. All memory use is bounded, whatever the number of
//! keys.

pub mod compaction;
pub mod forecast;
pub mod obstacle;
pub mod outlook;
pub mod prefixes;
pub mod series;
#[cfg(test)]
mod tests;
pub mod traffic;
mod trend;
