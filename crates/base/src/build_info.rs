//! The commit that the executable was built from. Only `main.rs` reads it at compile time, so that a new commit does
//! not rebuild the libraries.

use std::sync::OnceLock;

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Records the commit. Later calls have no effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}
