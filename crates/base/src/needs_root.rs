//! Keeps a unit test that needs root from counting as passed for another user.
//!
//! Plain `cargo test` ignores these tests, because Rust's test harness cannot skip a test once it has started.
//! `scripts/run_tests.py` runs them, and looks for the line that [`is_skipped`] prints.

#![allow(clippy::disallowed_methods, reason = "the variable belongs to the test runner")]

/// Returns true if the test must return at once. Panics instead if nothing would report the test as skipped.
pub(crate) fn is_skipped() -> bool {
    if nix::unistd::geteuid().is_root() {
        return false;
    }

    assert!(std::env::var_os("QUORATE_TEST_REPORTS_SKIPS").is_some(), "this test needs root");
    println!("\nSKIPPED: giving files away needs root");
    true
}
