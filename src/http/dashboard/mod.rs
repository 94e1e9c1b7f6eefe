//! The dashboard: pages for people who would rather look than type. They ask the control API of a server as the commands do, and can do
//! nothing that it cannot.
//!
//! All pages are in one directory and name each other relative to it, so that they can be served from anywhere. Nothing is loaded from
//! elsewhere, and without a script they can be read and used, too.

mod advice;
mod backups;
mod context;
mod deletion;
mod document;
mod frame;
mod orders;
mod overview;
mod pictures;
mod recurring;
mod restore;
mod restore_plan;
mod restore_progress;
mod router;
mod settings_fields;
mod settings_form;
mod sign_in;
pub mod site;
mod snapshot;
mod snapshots;
mod space;
mod undo;
mod visitors;
mod words;

pub use context::Dashboard;
pub use orders::Orders;
pub use router::router;
pub use visitors::Visitors;
