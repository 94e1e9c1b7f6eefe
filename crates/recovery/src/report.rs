//! Reports the progress and the results of a reset, restore or undo.

use std::sync::Arc;

pub use quorate_api::recovery::RecoveryReport;

/// A callback that reports the progress of a long step. It receives a description of the step, the amount done and the
/// total.
pub type ProgressReporter = Arc<dyn Fn(&'static str, u64, u64) + Send + Sync>;
