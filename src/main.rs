//! The `quorate` executable. It passes its arguments to `quorate::cli::run`, which is the place to start reading.

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(commit) = option_env!("QUORATE_COMMIT") {
        quorate_base::build_info::set_commit(commit);
    }
    quorate::cli::run(std::env::args_os())
}
