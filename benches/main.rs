//! Runs the benchmark that the first argument names, on the executable in `QUORATE_TEST_EXECUTABLE`. Use `make bench`,
//! which builds that executable and fetches the programs that quorate is compared with.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods, missing_docs)]
#![allow(clippy::duplicate_mod, reason = "both test kits include skip.rs")]

#[path = "../tests/it/kit/mod.rs"]
mod kit;
mod measure;

mod accounting;
mod archive;
mod cluster;
mod dashboard;
mod datastore;
mod import;
mod launch;
mod pods;
mod recovery;
mod relay;
mod restore;
mod s3;
mod shared;
mod snapshot;

use std::process::ExitCode;

const BENCHMARKS: &[(&str, fn())] = &[
    ("accounting", accounting::run),
    ("archive", archive::run),
    ("cluster", cluster::run),
    ("dashboard", dashboard::run),
    ("datastore", datastore::run),
    ("import", import::run),
    ("launch", launch::run),
    ("pods", pods::run),
    ("recovery", recovery::run),
    ("relay", relay::run),
    ("restore", restore::run),
    ("s3", s3::run),
    ("shared", shared::run),
    ("snapshot", snapshot::run),
];

fn main() -> ExitCode {
    let wanted = std::env::args().nth(1).unwrap_or_default();
    // Without the variable, the kit would use the partly unoptimized executable that cargo builds with this driver.
    let has_executable = std::env::var_os("QUORATE_TEST_EXECUTABLE").is_some();
    match BENCHMARKS.iter().find(|(name, _)| *name == wanted) {
        Some((_, run)) if has_executable => {
            run();
            ExitCode::SUCCESS
        }
        _ => {
            let names: Vec<&str> = BENCHMARKS.iter().map(|(name, _)| *name).collect();
            eprintln!("Run `make bench BENCHES=NAME` with one of these names: {}", names.join(", "));
            ExitCode::from(2)
        }
    }
}
