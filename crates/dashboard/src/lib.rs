//! The web dashboard. Its pages use a server's control API in the same way as the commands do, so they can do nothing
//! that the API does not allow.
//!
//! All pages share one URL directory and use relative links, so they can be served under any prefix. They load nothing
//! from other sites, and they also work without JavaScript.
//!
//! Start at `router`, which maps each URL to its page. `sessions` controls access, `layout` renders the common parts,
//! and `actions` runs long operations in the background.

mod actions;
mod backups;
mod catalog;
mod charts;
mod context;
mod deletion;
mod document;
mod encryption;
mod external;
mod formatting;
mod incidents;
mod key_archive;
mod key_copy;
mod key_detail;
mod key_list;
mod key_source;
mod layout;
mod next_step;
mod overview;
mod restore;
mod restore_plan;
mod restore_progress;
mod router;
mod schedule;
mod sessions;
mod settings_fields;
mod settings_form;
mod sign_in;
mod snapshot_detail;
mod snapshot_list;
mod space;
mod timeline;
mod undo;

pub use actions::ActionRunner;
pub use context::DashboardContext;
pub use document::starting_page;
pub use overview::render_summary;
pub use router::router;
pub use sessions::{SessionManager, SessionStore};
pub use sign_in::SignIn;
