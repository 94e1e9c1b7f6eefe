//! Reports the progress and the results of a reset, restore or undo.

pub use quorate_api::recovery::RecoveryReport;
pub use quorate_base::job::ProgressReporter;
