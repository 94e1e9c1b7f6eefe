//! The released signatures of `quorate::job` and `quorate::error`.

mod job {
    use std::ops::ControlFlow;

    use quorate::job::*;

    released! { fn JobControl::done(this: &JobControl) -> u64 }
    released! { fn JobControl::cancel(this: &JobControl) -> () }
    released! { fn JobControl::is_cancelled(this: &JobControl) -> bool }
    released! { fn JobControl::flow(this: &JobControl) -> ControlFlow<()> }
    released! { async fn JobControl::cancelled(this: &JobControl) -> () }
}

mod error {
    use std::error::Error;
    use std::io;
    use std::path::Path;

    use quorate::error::*;

    released! { struct ErrorReport { code: Code, message: String, because: Vec<String>, next: Option<String>,
        exit_code: u8 } }
    released! { fn is_disk_full(error: &io::Error) -> bool }
    released! { fn causes(error: &(dyn Error + 'static)) -> _ }
    released! { fn in_one_line(report: &str) -> String }
    released! { fn system_error(act: &'static str) -> _ }
    released! { fn ErrorReport::of(error: &dyn Diagnostic) -> ErrorReport }
    released! { fn ErrorReport::because_line(this: &ErrorReport) -> Option<String> }
    released! { fn ErrorReport::renamed(this: ErrorReport, from: &str, to: &str) -> ErrorReport }
    released! { fn AppError::code(this: &AppError) -> Code }
    released! { fn AppError::exit(this: &AppError) -> Exit }
    released! { fn AppError::is_out_of_space(this: &AppError) -> bool }
    released! { fn AppError::to_report(this: &AppError) -> ErrorReport }
    released! { fn AppError::json_line(this: &AppError) -> String }
    released! { fn AppError::report(this: &AppError) -> String }
    released! { fn LastReport::is_new(this: &mut LastReport, report: &ErrorReport) -> bool }
    released! { fn LastReport::clear(this: &mut LastReport) -> () }
    released! { fn OutOfSpace::check(what: impl Into<String>, needed: u64, free: Option<u64>, dir: &Path,
        remedy: impl Into<String>) -> Result<(), OutOfSpace> }
}
