//! The part of the status that describes an external etcd, and the error for a request that would change it.

use std::path::PathBuf;

use quorate_base::datastore_endpoint::EtcdUrl;
use quorate_base::error::diagnostic;
use quorate_config::external::{EtcdLogin, ExternalEtcdConfig, PasswordSource};
use serde::{Deserialize, Serialize};

/// The external etcd that a server backs up. It has the paths of the credentials, but never their contents.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalStatus {
    pub endpoints: Vec<String>,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    /// The cluster ID that the endpoints had before, if it changed within the last day.
    pub previous_cluster_id: Option<String>,
}

impl ExternalStatus {
    #[must_use]
    pub fn new(config: &ExternalEtcdConfig, previous_cluster_id: Option<String>) -> Self {
        let login = config.login.as_ref();
        Self {
            endpoints: config.endpoints.iter().map(ToString::to_string).collect(),
            ca_file: config.ca_file.clone(),
            cert_file: config.cert_file.clone(),
            key_file: config.key_file.clone(),
            user: login.map(|login| login.user.clone()),
            password_file: login.and_then(|login| match &login.password {
                PasswordSource::File(path) => Some(path.clone()),
                PasswordSource::Given(_) => None,
            }),
            previous_cluster_id,
        }
    }

    /// Returns the settings with which a command on the same machine reaches this etcd.
    #[must_use]
    pub fn into_config(self) -> ExternalEtcdConfig {
        let password = self.password_file.map(PasswordSource::File);
        ExternalEtcdConfig {
            endpoints: self.endpoints.iter().filter_map(|url| EtcdUrl::parse(url, true).ok()).collect(),
            ca_file: self.ca_file,
            cert_file: self.cert_file,
            key_file: self.key_file,
            login: self.user.zip(password).map(|(user, password)| EtcdLogin { user, password }),
        }
    }
}

/// A kind of request that is refused because the etcd is external.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExternalRefusal {
    #[error("quorate does not run this etcd, so it does not reset or restore it")]
    Restore,
    #[error("quorate does not run this etcd, so it does not change its members")]
    Members,
    #[error("quorate does not run this etcd, so it does not compact or defragment its database")]
    Space,
    #[error("this is not available, because quorate does not run this etcd and only reads from it")]
    Other,
}

diagnostic! { ExternalRefusal {
    Self::Restore => EtcdExternal(
        "build a data directory for each member, and follow the printed steps: quorate etcd-snapshot restore latest \
         --members-out ./restored. For k3s, RKE2 or Talos, export a snapshot instead: quorate etcd-snapshot export \
         latest ./snapshot.db. To include the archived changes after the newest snapshot, use `@latest` instead"
    ),
    Self::Members => EtcdExternal("use etcdctl instead: quorate etcdctl member --help"),
    Self::Space => EtcdExternal(
        "see what is using the space: quorate space. To defragment, run: quorate etcdctl defrag --cluster"
    ),
    Self::Other => EtcdExternal("use the tool that manages this etcd"),
}}
