//! Decides what `restore-if-new` does at the point where a server would create a cluster.

use crate::start::KnownSnapshot;

/// The backup that `restore-if-new` selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialBackup {
    /// The newest state in the snapshots and the archive, if there is any.
    NewestState,
    /// The newest snapshot, if there is any.
    NewestSnapshot,
    /// A snapshot or a moment, which must exist.
    Named(String),
}

/// Why `restore-if-new` is not applied although the cluster has backups. The server then refuses to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreSkipped {
    #[error(
        "restore-if-new does not apply with cluster-init, because this server cannot tell whether the servers that \
         joined it are still running"
    )]
    OthersMayRun,
    #[error(
        "restore-if-new names a snapshot from elsewhere, which would hide this cluster's own backups. To restore the \
         newest backup instead, set it to true"
    )]
    ImportIsOutdated,
}

impl InitialBackup {
    /// Returns what to restore, as `--cluster-reset-restore-path` accepts it, or `None` to create an empty cluster.
    /// `newest` is the cluster's newest backup, and `is_cluster_init` is true if `cluster-init` is set.
    ///
    /// # Errors
    /// Fails if the restore could split a running cluster, or repeat an import that the cluster has outgrown.
    pub fn to_restore(
        &self,
        newest: Option<&KnownSnapshot>,
        is_cluster_init: bool,
    ) -> Result<Option<&str>, RestoreSkipped> {
        match (self, newest) {
            (Self::Named(name), None) => Ok(Some(name)),
            (_, None) => Ok(None),
            (_, Some(_)) if is_cluster_init => Err(RestoreSkipped::OthersMayRun),
            (Self::NewestState, Some(_)) => Ok(Some("@latest")),
            (Self::NewestSnapshot, Some(_)) => Ok(Some("latest")),
            (Self::Named(name), Some(newest)) if is_elsewhere(name, &newest.place) => {
                Err(RestoreSkipped::ImportIsOutdated)
            }
            (Self::Named(name), Some(_)) => Ok(Some(name)),
        }
    }
}

/// Checks whether `name` is a path or a URL outside the directory or folder `place`.
fn is_elsewhere(name: &str, place: &str) -> bool {
    name.rsplit_once('/').is_some_and(|(dir, _)| dir != place.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use InitialBackup::{Named, NewestSnapshot, NewestState};
    use RestoreSkipped::{ImportIsOutdated, OthersMayRun};

    use super::*;

    #[test]
    fn backups_are_restored_unless_that_could_use_the_wrong_data() {
        let (name, place, taken) = ("@latest".into(), "s3://backups/prod/".into(), String::new());
        let newest = KnownSnapshot { name, place, taken, revision: None, is_verified: true, is_newest_state: true };
        for (backup, has_backups, is_cluster_init, expected) in [
            (NewestState, true, false, Ok(Some("@latest"))),
            (NewestState, false, false, Ok(None)),
            (NewestState, false, true, Ok(None)),
            (NewestState, true, true, Err(OthersMayRun)),
            (NewestSnapshot, true, false, Ok(Some("latest"))),
            (NewestSnapshot, false, false, Ok(None)),
            (Named("/import/a.db".into()), false, true, Ok(Some("/import/a.db"))),
            (Named("/import/a.db".into()), true, false, Err(ImportIsOutdated)),
            (Named("s3://backups/prod-old/a".into()), true, false, Err(ImportIsOutdated)),
            (Named("s3://backups/prod/a".into()), true, false, Ok(Some("s3://backups/prod/a"))),
            (Named("nightly".into()), true, false, Ok(Some("nightly"))),
        ] {
            let decided = backup.to_restore(has_backups.then_some(&newest), is_cluster_init);
            assert_eq!(decided, expected, "{backup:?} {has_backups} {is_cluster_init}");
        }
    }
}
