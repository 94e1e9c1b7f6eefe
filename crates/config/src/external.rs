//! The settings for reaching an external etcd, which is a cluster that quorate backs up and monitors but does not run.

use std::io;
use std::path::PathBuf;

use quorate_base::datastore_endpoint::EtcdUrl;
use quorate_base::host::files::read_small;
use quorate_base::secret::Secret;

/// The address of an external etcd, and the credentials for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalEtcdConfig {
    /// The client URLs, in the order in which they are tried.
    pub endpoints: Vec<EtcdUrl>,
    /// The CA that signed etcd's certificate. If this is `None`, the system's CAs are trusted.
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub login: Option<EtcdLogin>,
}

/// The name and password of an etcd user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdLogin {
    pub user: String,
    pub password: PasswordSource,
}

/// Where a password comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordSource {
    /// A file, which is read again for each login.
    File(PathBuf),
    Given(Secret),
}

impl PasswordSource {
    /// Returns the password. In a file, a byte order mark and the whitespace around the password are ignored.
    pub fn read(&self) -> io::Result<Secret> {
        let path = match self {
            Self::File(path) => path,
            Self::Given(password) => return Ok(password.clone()),
        };
        let text = crate::encoding::decode(&read_small(path)?).map_err(io::Error::other)?;
        match text.trim() {
            "" => Err(io::Error::other("it is empty")),
            password => Ok(Secret::new(password.to_owned())),
        }
    }
}

impl ExternalEtcdConfig {
    /// Returns the endpoints as a comma-separated list.
    #[must_use]
    pub fn endpoint_list(&self) -> String {
        self.endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns a warning if the password would cross the network unencrypted.
    #[must_use]
    pub fn plaintext_warning(&self) -> Option<String> {
        let url = self.endpoints.iter().find(|url| !url.is_tls)?;
        let has_password = self.login.is_some();
        has_password.then(|| format!("the password is sent to {url} unencrypted; use https:// if etcd offers it"))
    }
}
