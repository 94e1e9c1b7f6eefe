//! Reports that a test cannot run on this machine. Rust's test harness cannot skip a test once it has started, so
//! `scripts/run_tests.py` looks for the lines that these functions print. Without that runner, the test
//! fails, because it would count as passed.

/// Skips the test because a program or a permission is missing. In CI, that is a failure.
pub fn skip(why: &str) {
    report("SKIPPED", why);
}

/// Skips the test because of something that no setup script can provide, such as a kernel feature. CI accepts that.
pub fn skip_optional(why: &str) {
    report("SKIPPED (optional)", why);
}

/// Skips the test because a program from conda-forge is missing. CI accepts that only on a machine without micromamba.
pub fn skip_without_conda(why: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join("micromamba").exists()) { skip(why) } else { skip_optional(why) }
}

fn report(label: &str, why: &str) {
    let is_reported = std::env::var_os("QUORATE_TEST_REPORTS_SKIPS").is_some();
    assert!(is_reported, "this test cannot run: {why}. Use scripts/run_tests.py, which reports it as skipped.");
    println!("\n{label}: {why}");
}
