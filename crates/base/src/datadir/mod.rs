//! The layout of the data directory that is set by `--data-dir`.
//!
//! Start with [`DataDir`], which defines every path in one place. Its methods in `permissions` create the directories
//! and check their owners, and its methods in `etcd_dirs` open etcd's directories safely. [`lock`] allows only one
//! launcher per data directory, and [`startup_status`] reports what a starting server is waiting for.

mod datastore;
mod etcd_dirs;
pub mod lock;
mod permissions;
pub mod startup_status;

use std::path::{Path, PathBuf};

pub use datastore::{
    Datastore, SQL_SERVER_ARGS, SQLITE_APPLICATION_ID, SQLITE_AUTH_SCHEMA_VERSION, SQLITE_FILE, SQLITE_LOCK_FILE,
    SQLITE_SCHEMA_VERSION, SQLITE_SHM_FILE, SQLITE_WAL_FILE, datastore_of,
};
pub use etcd_dirs::database_name;
pub use permissions::{DataDirError, PermissionFix};

use crate::durable::{FileAccess, PRIVATE_FILE_MODE};
use crate::host::SystemUser;

/// The mode of a file that etcd reads through its group, because it does not own the file.
const ETCD_READABLE_MODE: u32 = 0o640;

/// The paths and permissions of a certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificatePaths {
    /// The certificate file, in PEM format.
    pub certificate: PathBuf,
    /// The private key file, in PEM-encoded PKCS#8 format.
    pub key: PathBuf,
    pub certificate_access: FileAccess,
    pub key_access: FileAccess,
}

/// A server's data directory. Its methods return the paths inside it, whether or not they exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDir {
    root: PathBuf,
    /// The user that etcd runs as, if that differs from quorate's user.
    etcd_user: Option<SystemUser>,
}

impl DataDir {
    /// Creates a value for the data directory at `root`, which must be an absolute path. Does not touch the disk.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_path_buf(), etcd_user: None }
    }

    /// Sets the user that etcd runs as. `None` means quorate's own user.
    #[must_use]
    pub fn with_etcd_user(self, user: Option<SystemUser>) -> Self {
        Self { etcd_user: user, ..self }
    }

    /// Returns a data directory at another `root`, with the same etcd user.
    #[must_use]
    pub fn at(self, root: &Path) -> Self {
        Self { root: root.to_path_buf(), ..self }
    }

    /// Returns the path of the data directory itself.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns `server`, the directory that contains all of the server's state.
    #[must_use]
    pub fn server(&self) -> PathBuf {
        self.root.join("server")
    }

    /// Returns `server/lock`, the lock file that allows only one launcher per data directory.
    #[must_use]
    pub fn lock(&self) -> PathBuf {
        self.server().join("lock")
    }

    /// Returns `server/child.json`, which identifies the child process that the launcher started last.
    #[must_use]
    pub fn child_record(&self) -> PathBuf {
        self.server().join("child.json")
    }

    /// Returns `server/quorate.sock`, the socket of the control API.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.server().join(Self::SOCKET_NAME)
    }

    /// Returns `server/snapshot-due`, which makes the next start take and upload a snapshot.
    #[must_use]
    pub fn snapshot_due(&self) -> PathBuf {
        self.server().join("snapshot-due")
    }

    /// Returns the marker for a cluster that this server has created together with its CAs. It is removed when a
    /// certificate is exported, and by any reset or restore.
    #[must_use]
    pub fn first_start(&self) -> PathBuf {
        self.server().join("first-start")
    }

    /// The file name of [`Self::socket`].
    pub const SOCKET_NAME: &str = "quorate.sock";

    /// Returns `server/clients`, the directory of the socket on which the child serves clients without a certificate.
    #[must_use]
    pub fn client_socket_dir(&self) -> PathBuf {
        self.server().join("clients")
    }

    /// Returns `server/cluster.json`, the cluster record, which holds the cluster ID, a counter of resets and restores,
    /// and the etcd version that last ran on the data. It is outside `server/db`, so that it survives the loss of that
    /// directory.
    #[must_use]
    pub fn cluster(&self) -> PathBuf {
        self.server().join("cluster.json")
    }

    /// Returns the file with the IP address at which this server has last served.
    #[must_use]
    pub fn address(&self) -> PathBuf {
        self.server().join("address")
    }

    /// Returns the path of the record of an external etcd. It exists only if this server has monitored such an etcd.
    #[must_use]
    pub fn external(&self) -> PathBuf {
        self.server().join("external")
    }

    /// Returns `server/adoption.json`, which records the etcd service that this server's member came from.
    #[must_use]
    pub fn adoption(&self) -> PathBuf {
        self.server().join("adoption.json")
    }

    /// Returns `server/founding.json`, which is used if several servers create a cluster together. It records the
    /// server that this server has allowed to bootstrap the cluster.
    #[must_use]
    pub fn founding(&self) -> PathBuf {
        self.server().join("founding.json")
    }

    /// Returns `server/token`, which contains the token that other servers use to join.
    #[must_use]
    pub fn token(&self) -> PathBuf {
        self.server().join("token")
    }

    /// Returns `server/token.json`, which records the token's generation and any rotation that is still undecided.
    #[must_use]
    pub fn token_state(&self) -> PathBuf {
        self.server().join("token.json")
    }

    /// Returns `server/backup-keys`, which holds the backup keys of the tokens that this server has used.
    #[must_use]
    pub fn backup_keys(&self) -> PathBuf {
        self.server().join("backup-keys")
    }

    /// Returns `server/tls/etcd/former-tokens.json`, which holds hashes of the CAs and passwords of this server's
    /// earlier tokens.
    #[must_use]
    pub fn former_tokens(&self) -> PathBuf {
        self.tls().join("former-tokens.json")
    }

    /// Returns `server/tls/etcd`, the directory of certificates and keys.
    #[must_use]
    pub fn tls(&self) -> PathBuf {
        self.server().join("tls").join("etcd")
    }

    /// Returns the paths and permissions of the CA or leaf certificate called `name` in [`Self::tls`].
    #[must_use]
    pub fn certificate(&self, name: &str) -> CertificatePaths {
        let group = self.etcd_user.as_ref().map(|user| user.gid);
        let access = |is_read_by_etcd: bool| match group {
            Some(_) if is_read_by_etcd => FileAccess { mode: ETCD_READABLE_MODE, owner: None, group },
            // Reset the group to quorate's own, in case the file had another group before.
            _ => FileAccess {
                mode: PRIVATE_FILE_MODE,
                owner: None,
                group: group.map(|_| nix::unistd::getegid().as_raw()),
            },
        };
        let is_etcds_own = matches!(name, "server-client" | "peer-server-client");
        CertificatePaths {
            certificate: self.tls().join(format!("{name}.crt")),
            key: self.tls().join(format!("{name}.key")),
            certificate_access: access(is_etcds_own || name.ends_with("-ca")),
            key_access: access(is_etcds_own),
        }
    }

    /// Returns `server/tls/etcd/clients.crl`, the revocation list that keeps clients out during a restore of all
    /// servers. While etcd is configured to use the file, it rejects all clients until the file exists.
    #[must_use]
    pub fn client_gate(&self) -> PathBuf {
        self.tls().join("clients.crl")
    }

    /// Returns `server/tls/etcd/datastore.json`, from which the child reads the connection settings of a shared
    /// database.
    #[must_use]
    pub fn shared(&self) -> PathBuf {
        self.tls().join("datastore.json")
    }

    /// Returns `server/tls/etcd/login-token.key`, with which the child of a SQL datastore signs login tokens.
    #[must_use]
    pub fn login_key(&self) -> PathBuf {
        self.tls().join("login-token.key")
    }

    /// Returns `server/replacing`, which exists while the data in a shared database is about to be replaced. It records
    /// the last entry of the local copy before the replacement.
    #[must_use]
    pub fn replacing(&self) -> PathBuf {
        self.server().join("replacing")
    }

    /// Returns the permissions of [`Self::shared`] and [`Self::login_key`]. The child reads secrets from these files,
    /// so they are protected like etcd's private key.
    #[must_use]
    pub fn shared_access(&self) -> FileAccess {
        self.certificate("server-client").key_access
    }

    /// Returns `server/db`, which contains etcd's data and, by default, the snapshots.
    #[must_use]
    pub fn db(&self) -> PathBuf {
        self.server().join("db")
    }

    /// Returns `server/db/etcd`, which is etcd's own data directory.
    #[must_use]
    pub fn etcd(&self) -> PathBuf {
        self.db().join(Self::ETCD_NAME)
    }

    /// The directory name of [`Self::etcd`].
    pub const ETCD_NAME: &str = "etcd";
    /// The directory name of [`Self::etcd_member`].
    pub const MEMBER_NAME: &str = "member";
    /// The file name of [`Self::etcd_name`].
    pub const NAME_NAME: &str = "name";
    /// The file name of [`Self::etcd_config`].
    pub const CONFIG_NAME: &str = "config";
    /// The name of the directory that holds the manifests, inside a snapshot directory.
    pub const METADATA_NAME: &str = ".metadata";
    /// The directory name of [`Self::restore`].
    pub const RESTORE_NAME: &str = "restore";

    /// Returns [`Self::etcd`] if it exists, and otherwise [`Self::db`]. Use it to examine the disk that holds the
    /// data, which may be separate from the rest of the data directory.
    #[must_use]
    pub fn storage(&self) -> PathBuf {
        let etcd = self.etcd();
        if etcd.is_dir() { etcd } else { self.db() }
    }

    /// Returns `server/db/etcd/name`, which contains the etcd member's name.
    #[must_use]
    pub fn etcd_name(&self) -> PathBuf {
        self.etcd().join(Self::NAME_NAME)
    }

    /// Returns `server/db/etcd/config`, which shows operators the settings that the child was last started with.
    #[must_use]
    pub fn etcd_config(&self) -> PathBuf {
        self.etcd().join(Self::CONFIG_NAME)
    }

    /// Returns `server/db/etcd/member`, the directory that etcd writes to. It exists if and only if etcd has ever run
    /// on this data directory.
    #[must_use]
    pub fn etcd_member(&self) -> PathBuf {
        self.etcd().join(Self::MEMBER_NAME)
    }

    /// Returns `server/db/etcd/member/snap`, in which etcd keeps its database and receives snapshots from other
    /// members.
    #[must_use]
    pub fn etcd_snap(&self) -> PathBuf {
        self.etcd_member().join("snap")
    }

    /// Returns the path of etcd's bbolt database, which etcd locks while it runs.
    #[must_use]
    pub fn etcd_bolt(&self) -> PathBuf {
        self.etcd_snap().join("db")
    }

    /// Returns `server/db/snapshots`, the snapshot directory unless `etcd-snapshot-dir` is set.
    #[must_use]
    pub fn snapshots(&self) -> PathBuf {
        self.db().join("snapshots")
    }

    /// Returns `server/uploads.json`, the queue of snapshots that are waiting to be uploaded.
    #[must_use]
    pub fn uploads(&self) -> PathBuf {
        self.server().join("uploads.json")
    }

    /// Returns `server/drill.json`, which holds the results of the most recent restore drills.
    #[must_use]
    pub fn drills(&self) -> PathBuf {
        self.server().join("drill.json")
    }

    /// Returns `server/db/download`, the directory for snapshots that are being downloaded from object storage.
    #[must_use]
    pub fn downloads(&self) -> PathBuf {
        self.db().join("download")
    }

    /// Returns `server/cache`, a directory that can safely be deleted at any time.
    #[must_use]
    pub fn cache(&self) -> PathBuf {
        self.server().join("cache")
    }

    /// Returns `server/db/reset-flag`, which is created by a reset or restore and removed by the next healthy start.
    #[must_use]
    pub fn reset_flag(&self) -> PathBuf {
        self.db().join("reset-flag")
    }

    /// Returns the marker of CAs that a restore has created, which the next healthy start removes.
    #[must_use]
    pub fn unserved_cas(&self) -> PathBuf {
        self.tls().join("unserved")
    }

    /// Returns `server/db/restore`, the working directory of a reset or restore.
    #[must_use]
    pub fn restore(&self) -> PathBuf {
        self.db().join(Self::RESTORE_NAME)
    }

    /// Returns the journal that records the current phase of a reset or restore.
    #[must_use]
    pub fn restore_journal(&self) -> PathBuf {
        self.restore().join("journal.json")
    }

    /// Returns `server/db/restore-vote.json`, which records the vote on a restore of all servers. It is kept
    /// afterwards, for servers that were down during the vote.
    #[must_use]
    pub fn restore_vote(&self) -> PathBuf {
        self.db().join("restore-vote.json")
    }

    /// Returns `server/db/rolling.json`, which records this server's part in the most recent rolling operation.
    #[must_use]
    pub fn rolling(&self) -> PathBuf {
        self.db().join("rolling.json")
    }

    /// Returns `data`, which holds the unpacked embedded executables. Each subdirectory is named after the SHA-256
    /// digest of its payload.
    #[must_use]
    pub fn unpacked(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Returns the directories in which an interrupted write may leave temporary files, excluding etcd's own
    /// directories. `snapshots` is the configured snapshot directory.
    #[must_use]
    pub fn written_to(&self, snapshots: &Path) -> Vec<PathBuf> {
        let mut dirs =
            vec![self.root.clone(), self.server(), self.server().join("tls"), self.tls(), self.cache(), self.db()];
        for dir in [self.snapshots(), snapshots.to_path_buf(), self.downloads()] {
            if !dirs.contains(&dir) {
                dirs.push(dir.join(Self::METADATA_NAME));
                dirs.push(dir);
            }
        }
        dirs
    }

    /// Returns the directories on the way to etcd's data that are symbolic links. Links work, but deserve a warning.
    #[must_use]
    pub fn symlinks(&self) -> Vec<PathBuf> {
        [self.root.clone(), self.server(), self.db(), self.etcd(), self.etcd_member()]
            .into_iter()
            .filter(|path| path.is_symlink())
            .collect()
    }
}
