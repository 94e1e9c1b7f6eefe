//! Implements `quorate env`, which prints etcdctl's connection settings as shell variables, for `eval "$(quorate
//! env)"`.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::client::ControlError;
use quorate_api::members::MemberRole;
use quorate_api::status::{ServerStatus, ServerView};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::shell::quote;
use quorate_config::external::{EtcdLogin, ExternalEtcdConfig, PasswordSource};
use quorate_config::{Config, RawOptions};
use quorate_etcd::cluster::record_file;
use quorate_etcd::settings::ListenAddresses;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::request::block_on;
use crate::cli::{output, status};

/// `quorate env`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  eval \"$(quorate env)\"
  etcdctl endpoint status -w table")]
pub(super) struct EnvArgs {}

/// The timeout for the status request. It is short because etcd may work even if the launcher does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The endpoints and TLS files that etcdctl needs to connect to the cluster.
pub(super) struct EtcdctlSettings {
    /// This server's client URL, followed by the client URLs of the other voters.
    pub(super) endpoints: Vec<String>,
    /// The path of the running etcd executable, or `None` if the server did not respond.
    pub(super) etcd_binary: Option<PathBuf>,
    /// The CA certificate. Only an external etcd can do without these files.
    authority: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    /// The user of an external etcd.
    pub(super) login: Option<EtcdLogin>,
}

impl EtcdctlSettings {
    /// Gets the settings from the running server, because its ports may have been set on its command line. Falls back
    /// to the configuration if the server does not respond.
    pub(super) fn find(config: &Config) -> Result<Self, AppError> {
        let data = DataDir::new(&config.data_dir);
        let (endpoints, etcd_binary) = match block_on(status::fetch(&data, REQUEST_TIMEOUT))? {
            Ok(ServerStatus { external: Some(external), etcd, .. }) => {
                let binary = Some(PathBuf::from(etcd.binary)).filter(|path| path.is_file());
                return Ok(Self { etcd_binary: binary, ..Self::of_external(external.into_config()) });
            }
            Err(_) if let Some(external) = &config.external => return Ok(Self::of_external(external.clone())),
            Ok(status) => {
                // A server that still runs an older version reports only its own URL.
                let mut urls =
                    if status.client_urls.is_empty() { vec![status.local_client_url] } else { status.client_urls };
                // A server that has lost the shared database still accepts connections, so clients would keep sending
                // it requests. Leave such servers out.
                if status.datastore.is_shared() {
                    let is_down = |server: &&ServerView| !server.is_self && server.role == MemberRole::Unreachable;
                    urls.retain(|url| {
                        !status.servers.iter().filter(is_down).any(|server| server.client_urls.contains(url))
                    });
                }
                (urls, Some(PathBuf::from(status.etcd.binary)))
            }
            // Keep going, because access to etcd matters most when the launcher hangs.
            Err(error @ (ControlError::NotRunning(_) | ControlError::NoAnswer { .. })) => {
                let url = ListenAddresses::local_client_url(config);
                let so = match error {
                    ControlError::NotRunning(_) => "etcd may not be running at",
                    _ => "etcd itself may still be working, so trying",
                };
                output::print_stderr(&format!("quorate: warning: {error}; {so} {url}\n"));
                (std::iter::once(url).chain(recorded_client_urls(&data)).collect(), None)
            }
            Err(error) => return Err(error.into()),
        };

        let client = data.certificate("client");
        Ok(Self {
            endpoints,
            etcd_binary,
            authority: Some(data.certificate("server-ca").certificate),
            certificate: Some(client.certificate),
            key: Some(client.key),
            login: None,
        })
    }

    fn of_external(external: ExternalEtcdConfig) -> Self {
        Self {
            endpoints: external.endpoints.iter().map(ToString::to_string).collect(),
            etcd_binary: None,
            authority: external.ca_file,
            certificate: external.cert_file,
            key: external.key_file,
            login: external.login,
        }
    }

    /// Returns the etcdctl flags, without their leading dashes, and their values.
    pub(super) fn flags(&self) -> Vec<(&'static str, String)> {
        let files = [("cacert", &self.authority), ("cert", &self.certificate), ("key", &self.key)];
        let files = files.into_iter().filter_map(|(flag, path)| Some((flag, path.as_ref()?.display().to_string())));
        std::iter::once(("endpoints", self.endpoints.join(","))).chain(files).collect()
    }
}

/// Returns the client URLs of the other members, from the cluster record.
fn recorded_client_urls(data: &DataDir) -> Vec<String> {
    let Ok(Some(record)) = record_file::load(data) else { return Vec::new() };
    let others = record.servers.iter().filter(|server| server.member_id != record.member_id && !server.is_unmanaged);
    others.flat_map(|server| server.client_urls.clone()).collect()
}

/// Returns the name of the environment variable for an etcdctl flag.
pub(super) fn etcdctl_variable(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase())
}

pub(super) fn run(given: &RawOptions) -> Result<AppExitCode, AppError> {
    let access = EtcdctlSettings::find(&load_config(given, CommandAccess::Read)?)?;
    for (flag, value) in access.flags() {
        output::print_stdout(&format!("export {}={}\n", etcdctl_variable(flag), quote(&value)))?;
    }
    if let Some(EtcdLogin { user, password: PasswordSource::File(path) }) = &access.login {
        let user = quote(user);
        let path = quorate_base::shell::quote_path(path);
        output::print_stdout(&format!("export ETCDCTL_USER={user}\nexport ETCDCTL_PASSWORD=\"$(cat {path})\"\n"))?;
    }
    Ok(AppExitCode::Done)
}
