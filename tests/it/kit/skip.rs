//! Reports that a test cannot run on this machine. Rust's test harness cannot skip a test once it has started, so
//! `scripts/run_tests.py` looks for the lines that these functions print.

/// Skips the test because a program or a permission is missing. In CI, that is a failure.
pub fn skip(why: &str) {
    println!("\nSKIPPED: {why}");
}

/// Skips the test because of something that no setup script can provide, such as a kernel feature. CI accepts that.
pub fn skip_optional(why: &str) {
    println!("\nSKIPPED (optional): {why}");
}

/// Skips the test because a program from conda-forge is missing. CI accepts that only on a machine without micromamba.
pub fn skip_without_conda(why: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join("micromamba").exists()) { skip(why) } else { skip_optional(why) }
}
