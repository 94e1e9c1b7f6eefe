//! Works out which external etcd a command talks to, from etcdctl's flags, the running server, the configuration or
//! etcdctl's environment variables, in that order.
//!
//! The variables only select an etcd if there is neither a server nor a configuration. `quorate env` exports the same
//! variables, and they must not turn a snapshot of the local server into a snapshot without its CAs. With
//! `--endpoints`, the variables always supply the credentials.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_api::client::ControlError;
use quorate_base::datastore_endpoint::{EtcdUrl, EtcdUrlError};
use quorate_base::environment;
use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::host;
use quorate_base::secret::Secret;
use quorate_base::shell::quote;
use quorate_config::external::{EtcdLogin, ExternalEtcdConfig, PasswordSource};
use quorate_config::options::DEFAULT_CONFIG;
use quorate_config::{Config, RawOptions};

use crate::cli::request::block_on;
use crate::cli::{output, status};

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The variables that affect etcdctl's connection, but not quorate's.
const UNSUPPORTED_VARIABLES: [&str; 9] = [
    "INSECURE_SKIP_TLS_VERIFY",
    "INSECURE_DISCOVERY",
    "DISCOVERY_SRV",
    "DISCOVERY_SRV_NAME",
    "AUTH_JWT_TOKEN",
    "DIAL_TIMEOUT",
    "COMMAND_TIMEOUT",
    "KEEPALIVE_TIME",
    "KEEPALIVE_TIMEOUT",
];

/// etcdctl's connection flags.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "External etcd")]
pub(super) struct EtcdctlFlags {
    /// Client URLs of an etcd that quorate does not run, separated by commas [env: `ETCDCTL_ENDPOINTS`]
    #[arg(long, value_name = "URLS")]
    endpoints: Vec<String>,
    /// CA that signed etcd's certificate [env: `ETCDCTL_CACERT`]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate [env: `ETCDCTL_CERT`]
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Key of the client certificate [env: `ETCDCTL_KEY`]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// User with the role root, as NAME or NAME:PASSWORD [env: `ETCDCTL_USER`]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Password of --user. Prefer --password-file, which stays out of the shell history [env: `ETCDCTL_PASSWORD`]
    #[arg(long, value_name = "TEXT")]
    password: Option<String>,
    /// File that contains the password of --user
    #[arg(long, value_name = "FILE", conflicts_with = "password")]
    password_file: Option<PathBuf>,
    /// True if etcdctl's variables ask for TLS although there is no CA or certificate.
    #[arg(skip)]
    requires_tls: bool,
}

/// The etcd that a command works on.
#[derive(Debug)]
pub(super) enum EtcdTarget {
    /// The etcd that the local server runs, or would run.
    Own,
    /// An external etcd that the running server monitors.
    Monitored(ExternalEtcdConfig),
    /// The external etcd in the configuration, while no server is running.
    Configured(ExternalEtcdConfig),
    /// An external etcd that was named by flags or by etcdctl's variables.
    Named(ExternalEtcdConfig),
}

#[derive(Debug, thiserror::Error)]
enum FlagError {
    #[error("--endpoints {0}")]
    Endpoints(EtcdUrlError),
    #[error("{0} also requires {1}")]
    Missing(&'static str, &'static str),
    #[error("ETCDCTL_{0} must be true or false")]
    NotBoolean(&'static str),
}

diagnostic!(FlagError => Usage("see the examples: quorate etcd-snapshot save --help"));

fn variable(name: &str) -> Option<String> {
    environment::var(&format!("ETCDCTL_{name}")).filter(|value| !value.trim().is_empty()).map(str::to_owned)
}

/// Parses a boolean variable, with the spellings that Go accepts.
fn switch(name: &'static str) -> Result<Option<bool>, FlagError> {
    let parse = |value: String| match value.trim().to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => Err(FlagError::NotBoolean(name)),
    };
    variable(name).map(parse).transpose()
}

/// Replaces "no server is running" with an explanation, if `ETCDCTL_ENDPOINTS` names an etcd that was not used.
pub(super) fn with_ignored_endpoints(config: &Config, why: AppError) -> AppError {
    if why.code() != ErrorCode::NotRunning || variable("ENDPOINTS").is_none() || config.data().server().exists() {
        return why;
    }
    IgnoredEndpoints.into()
}

#[derive(Debug, thiserror::Error)]
#[error(
    "no quorate server is running, and ETCDCTL_ENDPOINTS is ignored, because this machine has a quorate configuration"
)]
struct IgnoredEndpoints;

diagnostic!(IgnoredEndpoints => NotRunning("to use that etcd, add: --endpoints \"$ETCDCTL_ENDPOINTS\""));

/// Checks whether this machine has a quorate server or a configuration for one.
pub(super) fn has_server_or_config(config: &Config, given: &RawOptions) -> bool {
    let default_exists =
        || [DEFAULT_CONFIG, &format!("{DEFAULT_CONFIG}.d")].iter().any(|path| Path::new(path).exists());
    config.external.is_some() || config.data().server().exists() || given.config.is_some() || default_exists()
}

impl EtcdTarget {
    /// Returns the settings of the external etcd, or `None` for the server's own etcd.
    pub(super) fn into_external(self) -> Option<ExternalEtcdConfig> {
        match self {
            Self::Own => None,
            Self::Monitored(external) | Self::Configured(external) | Self::Named(external) => Some(external),
        }
    }
}

impl EtcdctlFlags {
    /// Checks whether the command line names an etcd.
    pub(super) fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Returns these flags for a suggested command, each with a leading space. A password is left out.
    pub(super) fn to_shell_options(&self) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let flags = [
            ("endpoints", self.has_endpoints().then(|| self.endpoints.join(","))),
            ("cacert", path(&self.cacert)),
            ("cert", path(&self.cert)),
            ("key", path(&self.key)),
            ("user", self.user.as_ref().and_then(|user| user.split(':').next()).map(str::to_owned)),
            ("password-file", path(&self.password_file)),
        ];
        flags.into_iter().filter_map(|(flag, value)| Some(format!(" --{flag}={}", quote(&value?)))).collect()
    }

    fn has_credentials(&self) -> bool {
        let files = [&self.cacert, &self.cert, &self.key, &self.password_file];
        files.iter().any(|file| file.is_some()) || self.user.is_some() || self.password.is_some()
    }

    /// Determines the etcd that the command works on.
    pub(super) fn resolve(&self, config: &Config, given: &RawOptions) -> Result<EtcdTarget, AppError> {
        let mut flags = self.clone();
        if self.has_endpoints() || (variable("ENDPOINTS").is_some() && !has_server_or_config(config, given)) {
            flags.fill_from_environment(config)?;
        }

        if flags.has_endpoints() {
            let external = flags.into_config()?;
            if let Some(warning) = external.plaintext_warning() {
                output::print_note(&format!("quorate: warning: {warning}\n"));
            }
            return Ok(EtcdTarget::Named(external));
        }

        if self.has_credentials() {
            return Err(FlagError::Missing(
                "a certificate or a user",
                "--endpoints, such as --endpoints https://127.0.0.1:2379",
            )
            .into());
        }

        if config.external.is_none() && !config.data().external().exists() {
            return Ok(EtcdTarget::Own);
        }
        Ok(match block_on(status::fetch(&config.data(), STATUS_TIMEOUT))? {
            Ok(status) => status.external.map_or(EtcdTarget::Own, |seen| EtcdTarget::Monitored(seen.into_config())),
            Err(ControlError::NotRunning(_)) => config.external.clone().map_or(EtcdTarget::Own, EtcdTarget::Configured),
            Err(error) => return Err(error.into()),
        })
    }

    /// Returns the credentials for a command that finds etcd by itself, so that the endpoints may be empty.
    pub(super) fn credentials(&self, config: &Config) -> Result<ExternalEtcdConfig, AppError> {
        let mut flags = self.clone();
        flags.fill_from_environment(config)?;
        Ok(flags.into_config()?)
    }

    /// Takes each setting that has no flag from its variable, and says which variables were used.
    fn fill_from_environment(&mut self, config: &Config) -> Result<(), FlagError> {
        let mut used = Vec::new();
        let mut take = |name: &'static str| variable(name).inspect(|_| used.push(format!("ETCDCTL_{name}")));

        if !self.has_endpoints() {
            self.endpoints.extend(take("ENDPOINTS"));
        }

        for (file, name) in [(&mut self.cacert, "CACERT"), (&mut self.cert, "CERT"), (&mut self.key, "KEY")] {
            // `quorate env` exports the local server's certificates, which are of no use for another etcd.
            if file.is_none()
                && variable(name).is_some_and(|path| !Path::new(path.trim()).starts_with(&config.data_dir))
            {
                *file = take(name).map(|path| path.trim().into());
            }
        }

        let has_password = self.password_file.is_some() || self.user.as_ref().is_some_and(|user| user.contains(':'));
        self.user = self.user.take().or_else(|| take("USER"));
        if !has_password {
            self.password = self.password.take().or_else(|| take("PASSWORD"));
        }

        if switch("INSECURE_TRANSPORT")? == Some(false) {
            self.requires_tls = take("INSECURE_TRANSPORT").is_some();
        }
        // etcdctl uses TLS with this variable too. quorate then still verifies the certificate.
        self.requires_tls |= switch("INSECURE_SKIP_TLS_VERIFY")? == Some(true);

        if !used.is_empty() {
            output::print_note(&format!("quorate: using {} from the environment\n", used.join(", ")));
        }

        let ignored = UNSUPPORTED_VARIABLES.into_iter().filter(|name| variable(name).is_some());
        let ignored: Vec<String> = ignored.map(|name| format!("ETCDCTL_{name}")).collect();
        if !ignored.is_empty() {
            output::print_note(&format!(
                "quorate: warning: ignoring {}, which only etcdctl supports\n",
                ignored.join(", ")
            ));
        }

        Ok(())
    }

    fn into_config(self) -> Result<ExternalEtcdConfig, FlagError> {
        let password = self.password.map(|text| PasswordSource::Given(Secret::new(text)));
        let standard_input = || PathBuf::from(host::STANDARD_INPUT);
        let file = self.password_file.map(|path| if path == Path::new("-") { standard_input() } else { path });
        let login = match (self.user, file.map(PasswordSource::File).or(password)) {
            (None, None) => None,
            (None, Some(_)) => return Err(FlagError::Missing("a password", "--user")),
            // As in etcdctl, a colon is part of the name if the password is given separately.
            (Some(user), Some(password)) => Some(EtcdLogin { user, password }),
            (Some(user), None)
                if !user.contains(':')
                    && (host::is_inherited_pipe(&standard_input()) || standard_input().is_file()) =>
            {
                Some(EtcdLogin { user, password: PasswordSource::File(standard_input()) })
            }
            (Some(both), None) => {
                let (user, password) = both
                    .split_once(':')
                    .ok_or(FlagError::Missing("--user", "--password-file, --password or NAME:PASSWORD"))?;
                Some(EtcdLogin { user: user.into(), password: PasswordSource::Given(Secret::new(password.into())) })
            }
        };

        match (&self.cert, &self.key) {
            (Some(_), None) => return Err(FlagError::Missing("--cert", "--key")),
            (None, Some(_)) => return Err(FlagError::Missing("--key", "--cert")),
            _ => {}
        }

        let is_tls_default = self.requires_tls || self.cacert.is_some() || self.cert.is_some();
        let endpoints = if self.endpoints.is_empty() {
            Vec::new()
        } else {
            EtcdUrl::parse_list(&self.endpoints.join(","), is_tls_default).map_err(FlagError::Endpoints)?
        };
        Ok(ExternalEtcdConfig { endpoints, ca_file: self.cacert, cert_file: self.cert, key_file: self.key, login })
    }
}
