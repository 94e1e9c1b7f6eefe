//! Implements `quorate version`, which prints the versions of this executable and of the embedded etcd.

use quorate_base::error::{AppError, AppExitCode};
use quorate_base::version::EtcdVersion;
use quorate_etcd::embedded;
use quorate_plan::command::listed;
use serde::Serialize;

use crate::cli::output;
use crate::cli::output::OutputFormat;

/// `quorate version`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate version
  quorate version -o json")]
pub(super) struct VersionArgs {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct VersionReport {
    version: &'static str,
    /// The commit that this executable was built from, if known.
    commit: Option<&'static str>,
    /// The oldest embedded etcd. During a rolling restart, 0.3.0 takes it for the version that its data will run on.
    etcd: Option<EmbeddedEtcdVersion>,
    /// All embedded versions of etcd.
    etcd_versions: Vec<EtcdVersion>,
}

#[derive(Debug, Serialize)]
struct EmbeddedEtcdVersion {
    version: &'static str,
    sha256: &'static str,
}

pub(super) fn run(args: &VersionArgs) -> Result<AppExitCode, AppError> {
    let etcd = embedded::facts("etcd").map(|(version, sha256)| EmbeddedEtcdVersion { version, sha256 });
    let versions = VersionReport {
        version: env!("CARGO_PKG_VERSION"),
        commit: quorate_base::build_info::commit(),
        etcd,
        etcd_versions: embedded::versions(),
    };
    if !output::print_structured(&versions, args.output)? {
        let commit = versions.commit.map_or_default(|commit| format!(" ({commit})"));
        let newer: Vec<String> = versions.etcd_versions.iter().skip(1).map(ToString::to_string).collect();

        // `packaging/install.sh` parses this line, so keep its wording.
        let etcd = match &versions.etcd {
            Some(oldest) => {
                let all: Vec<&str> = std::iter::once(oldest.version).chain(newer.iter().map(String::as_str)).collect();
                format!("etcd {} inside", listed(&all))
            }
            None => "no etcd inside".to_owned(),
        };
        output::print_stdout(&format!("quorate {}{commit}, {etcd}\n", versions.version))?;
    }
    Ok(AppExitCode::Done)
}
