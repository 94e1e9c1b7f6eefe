//! Reloads the configuration on SIGHUP. It applies the settings that can change at runtime and reports the settings
//! that need a restart. An invalid configuration changes nothing.

use quorate_base::error::{Diagnostic, ErrorCode, ErrorReport};
use quorate_base::host::HostFacts;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_config::encryption::EncryptionConfig;
use quorate_config::layers::compare;
use quorate_config::options::DEFAULT_CONFIG;
use quorate_config::{Config, ConfigProblem, LoadedConfig, ProblemKind, RawOptions, ResolvedOptions, options};
use quorate_etcd::binary::BinaryError;
use quorate_etcd::rehearsal;
use quorate_snapshot::protection::keyring;
use quorate_snapshot::save::SaveError;
use quorate_snapshot::{save, share};

use crate::logging::LogControl;

/// Reads the configuration again and applies it to the running server.
#[derive(Clone, Debug)]
pub struct ConfigReloader {
    /// The options from the command line and the environment, which never change.
    pub given: RawOptions,
    /// The settings that are currently in effect.
    pub running: ResolvedOptions,
    pub logging: LogControl,
    /// The options whose change, according to the last successful reload, takes effect at the next restart.
    pub pending_restart: Vec<&'static str>,
    /// The warnings about the configuration that was last accepted.
    pub warnings: Vec<ConfigProblem>,
}

/// A configuration that has been read and checked, but not yet applied.
#[derive(Debug)]
pub(crate) struct ReloadedConfig {
    loaded: LoadedConfig,
    /// The result of checking that the new snapshot directory is usable.
    dir: Result<(), SaveError>,
    /// The result of checking that etcd accepts `etcd-arg`. It is only checked if the option has changed.
    arguments: Result<(), BinaryError>,
}

impl ConfigReloader {
    /// Returns the path of the configuration file for use in messages: the given path, the default path if that file
    /// exists, or `none`.
    pub(crate) fn config_file(&self) -> String {
        let named = self.given.config.as_ref().map(|(path, _)| path.display().to_string());
        let usual = || std::path::Path::new(DEFAULT_CONFIG).exists().then(|| DEFAULT_CONFIG.to_owned());
        named.or_else(usual).unwrap_or_else(|| "none".into())
    }

    /// Replaces `config` with the current configuration, as a restart would. If that is invalid or names another data
    /// directory, `config` stays as it is.
    pub(crate) async fn read_for_start(&mut self, config: &mut Config) {
        let given = self.given.clone();
        let Ok(loaded) = blocking(move || quorate_config::load(&given, &HostFacts::observe())).await else { return };
        match loaded.config {
            Ok(wanted) if wanted.data_dir == config.data_dir && wanted.external.is_none() => {
                *config = wanted;
                self.running = loaded.resolved;
                self.pending_restart = Vec::new();
                self.warnings = loaded.warnings;
                keyring::configure_server(config);
                share::configure(config);
                self.logging.set(config.log_format, config.debug);
            }
            Ok(_) => {}
            Err(errors) => log_failure!(warn, ErrorReport::of(&errors), "continuing with the previous configuration"),
        }
    }

    /// Applies the keys of a file that was unusable when the configuration was read.
    pub(crate) fn use_keys(&mut self, keys: EncryptionConfig, config: &mut Config) {
        let is_unread = |name| keys.unread.iter().any(|list| Some(list.option.name) == name);
        self.warnings.retain(|warning| warning.kind != ProblemKind::UnusableKeyList || is_unread(warning.option));

        config.snapshot.saved.recipients = keys.recipient_lines();
        config.snapshot.encryption = keys;
        keyring::configure_server(config);
    }

    /// Returns a closure that reads and checks the configuration. The closure blocks, so run it on a blocking thread.
    pub(crate) fn blocking_reader(&self) -> impl FnOnce() -> ReloadedConfig + Send + 'static {
        let given = self.given.clone();
        let running = self.running.clone();
        let runtime = tokio::runtime::Handle::current();
        move || {
            let loaded = quorate_config::load(&given, &HostFacts::observe());
            let changes = compare(&running, &loaded.resolved);
            let has_changed = |key: &str| changes.iter().any(|change| change.key == key);

            // A share that is down must not block the reload of other settings.
            let moved = if has_changed(options::ETCD_SNAPSHOT_DIR.name) { loaded.config.as_ref().ok() } else { None };
            let dir = moved.and_then(|config| config.snapshot.dir.as_deref()).map_or(Ok(()), |dir| {
                share::check_response(dir)?;
                save::prepare_own_dir(dir)
            });

            let is_new = has_changed(options::ETCD_ARG.name);
            let arguments = loaded.config.as_ref().ok().filter(|config| is_new && config.external.is_none()).map_or(
                Ok(()),
                |config| {
                    runtime.block_on(rehearsal::check_configured(config)).unwrap_or_else(|why| {
                        tracing::warn!(%why, "cannot check whether etcd accepts `etcd-arg`");
                        Ok(())
                    })
                },
            );

            ReloadedConfig { loaded, dir, arguments }
        }
    }

    /// Applies the reloadable settings to `config` and to the logger, and logs each change. Returns a summary for
    /// systemd's status line.
    pub(crate) fn apply(&mut self, read: ReloadedConfig, config: &mut Config) -> String {
        let LoadedConfig { config: wanted, resolved, warnings, .. } = read.loaded;
        for warning in &warnings {
            tracing::warn!(origin = %warning.origin, "{}", warning.message);
        }

        let wanted = match wanted {
            Ok(wanted) => wanted,
            Err(errors) => {
                for problem in &errors.problems {
                    tracing::error!(origin = %problem.origin, "{}", problem.message);
                }
                tracing::error!(
                    code = errors.code().name(),
                    problems = errors.problems.len(),
                    "reload failed; the configuration is unchanged"
                );
                return "the configuration is invalid and was not reloaded".into();
            }
        };

        // Backups keep working with the recipients that the server already has.
        if let Some(list) = wanted.snapshot.encryption.unread_recipients()
            && config.snapshot.encryption.unread_recipients().is_none()
        {
            let code = ErrorCode::InvalidConfiguration.name();
            tracing::error!(code, error = %list, "reload failed; the configuration is unchanged");
            return "the recipients file cannot be used; the configuration was not reloaded".into();
        }
        if let Err(error) = read.dir {
            log_failure!(error, ErrorReport::of(&error), "reload failed; the configuration is unchanged");
            return "the snapshot directory cannot be used; the configuration was not reloaded".into();
        }
        if let Err(error) = read.arguments {
            log_failure!(error, ErrorReport::of(&error), "reload failed; the configuration is unchanged");
            return "etcd does not accept `etcd-arg`; the configuration was not reloaded".into();
        }

        self.warnings = warnings;
        let changes = compare(&self.running, &resolved);
        for change in &changes {
            let key = change.key;
            let from = &change.from;
            let to = &change.to;
            if change.is_live {
                tracing::info!(event = "setting-changed", key, from, to, "configuration changed");
                self.running.take(key, &resolved);
            } else {
                tracing::warn!(
                    event = "setting-pending",
                    key,
                    from,
                    to,
                    "configuration changed; this key takes effect at the next restart"
                );
            }
        }

        config.debug = wanted.debug;
        config.log_format = wanted.log_format;
        config.tls_sans = wanted.tls_sans;
        config.heartbeat_url = wanted.heartbeat_url;
        config.node_external_ips = wanted.node_external_ips;
        config.client_certificates = wanted.client_certificates;
        let has_new_keys = config.snapshot.encryption != wanted.snapshot.encryption;
        config.snapshot = wanted.snapshot;
        keyring::configure_server(config);
        share::configure(config);
        config.maintenance = wanted.maintenance;
        self.logging.set(config.log_format, config.debug);

        self.pending_restart = changes.iter().filter(|change| !change.is_live).map(|change| change.key).collect();

        match (changes.len(), self.pending_restart.as_slice()) {
            (0, _) if !has_new_keys => "reloaded: nothing has changed".into(),
            (_, []) => "reloaded".into(),
            (_, keys) => format!("reloaded; restart required for: {}", keys.join(", ")),
        }
    }
}
