//! Names that refer to a whole folder of backups, in a bucket or downloaded from it, instead of this server's stores.
//!
//! The folder alone means its newest state, including the archive. It can also be followed by a moment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::shell::quote;
use quorate_config::{options, s3};
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_plan::history::choose::HistoryChoice;

use crate::archive::local_moment;
use crate::archive::store::ARCHIVE_DIR;
use crate::catalog::Catalog;
use crate::catalog::describe::exact_name;
use crate::manifest::METADATA_DIR;
use crate::store::error::LocateError;
use crate::store::locate::{SnapshotLocator, path_of};

const BUCKET_SCHEME: &str = "s3://";

/// A folder of backups, and the moment in it that a name selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FolderName {
    /// The URL or the path, with a trailing slash.
    pub folder: String,
    /// The moment with its `@`, if there is one.
    pub moment: Option<String>,
}

/// The newest state in a folder.
pub(crate) struct NewestInFolder {
    /// The name of a snapshot, or `@REVISION:TIMELINE`.
    pub name: String,
    /// Set if the backups prove that there was a newer state.
    pub shortfall: Option<ErrorReport>,
    pub notes: Vec<String>,
    pub catalog: Catalog,
}

/// Checks whether quorate has written backups to `dir`, or to the folder that it is a copy of.
pub(crate) fn has_backups(dir: &Path) -> bool {
    [METADATA_DIR, ARCHIVE_DIR].iter().any(|name| dir.join(name).is_dir())
}

impl FolderName {
    /// Returns `None` if `named` refers to this server's stores, to a file or to an object. The URL of a folder without
    /// its trailing slash counts as an object, because only the bucket can tell the two apart.
    #[must_use]
    pub fn parse(named: &str) -> Option<Self> {
        let named = named.trim();
        let (parent, last) = named.rsplit_once('/').filter(|_| !is_moment(named))?;
        let of_moment = || Self { folder: format!("{parent}/"), moment: Some(last.to_owned()) };

        if let Some(path) = named.strip_prefix(BUCKET_SCHEME) {
            return match path.split_once('/') {
                _ if path.is_empty() || path.starts_with('/') => None,
                Some(_) if is_moment(last) => Some(of_moment()),
                Some(_) if !last.is_empty() => None,
                _ => Some(Self::whole(named)),
            };
        }

        let path = Path::new(path_of(named));
        if has_backups(path) {
            return Some(Self::whole(named));
        }
        (is_moment(last) && !path.exists() && has_backups(Path::new(path_of(parent)))).then(of_moment)
    }

    /// Refers to the newest state in `folder`.
    #[must_use]
    pub fn whole(folder: &str) -> Self {
        Self { folder: format!("{}/", folder.trim_end_matches('/')), moment: None }
    }

    #[must_use]
    pub fn is_in_bucket(&self) -> bool {
        self.folder.starts_with(BUCKET_SCHEME)
    }

    /// Checks whether the name leaves the choice of the data to quorate.
    #[must_use]
    pub fn is_newest_state(&self) -> bool {
        let newest = Moment { position: ArchivePosition::Latest, timeline: None };
        self.moment.as_ref().is_none_or(|moment| local_moment::parse(moment).is_ok_and(|moment| moment == newest))
    }

    /// Checks whether the name means the newest state in the folder that `s3` configures.
    #[must_use]
    pub fn is_newest_state_of(&self, s3: &s3::S3Config) -> bool {
        let place = |s3: &s3::S3Config| s3.target().ok().map(|target| (target.bucket, target.folder));
        let named = s3.with(&self.s3_options()).ok().and_then(|named| place(&named));
        s3.is_on && self.is_in_bucket() && self.is_newest_state() && named.is_some() && named == place(s3)
    }

    /// Returns the S3 options that select the folder. There are none for a directory.
    #[must_use]
    pub fn s3_options(&self) -> BTreeMap<String, String> {
        let Some((bucket, folder)) = self.folder.strip_prefix(BUCKET_SCHEME).and_then(|path| path.split_once('/'))
        else {
            return BTreeMap::new();
        };

        // An empty value would not override a configured folder, but a slash does.
        let folder = if folder.is_empty() { "/" } else { folder.trim_matches('/') };
        let selected = [
            (s3::ENABLE_OPTION, "true"),
            (options::ETCD_S3_BUCKET.name, bucket),
            (options::ETCD_S3_FOLDER.name, folder),
        ];
        selected.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}

impl SnapshotLocator {
    /// Returns a locator that searches only the folder in `name`.
    pub(crate) fn within(&self, name: &FolderName) -> Result<Self, AppError> {
        let mut s3 = self.s3.with(&name.s3_options())?;
        s3.is_on = name.is_in_bucket();
        s3.is_asked = name.is_in_bucket();

        let dirs = if name.is_in_bucket() {
            self.dirs.clone()
        } else {
            let dir = path_of(name.folder.trim_end_matches('/'));
            vec![std::path::absolute(dir).unwrap_or_else(|_| PathBuf::from(dir))]
        };

        // A server with a quorum only accepts its current timeline, which a copy or another folder need not have.
        let mut owner = self.owner.clone();
        owner.has_quorum &= FolderName::whole(&name.folder).is_newest_state_of(&self.s3);

        Ok(Self {
            dirs,
            s3,
            provider: self.provider.clone(),
            owner,
            whose: self.whose.clone(),
            data: self.data.clone(),
            notify: self.notify,
        })
    }

    /// Finds the newest state in the stores of this locator, which messages call `folder`.
    pub(crate) async fn newest_state(&self, folder: &str) -> Result<NewestInFolder, AppError> {
        let mut catalog = self.catalog().await?;
        catalog.require_all_stores()?;
        if let HistoryChoice::Several(all) = &catalog.choice {
            return Err(catalog.ambiguous(folder, all, ErrorCode::SnapshotAmbiguous).into());
        }
        catalog.refuse_contested_newest().await?;

        let chosen = catalog.choice.chosen().and_then(|history| Some((history, catalog.newest(history)?)));
        let Some((history, newest)) = chosen else {
            let missing = LocateError::EmptyFolder(quorate_base::text::escape_control(folder));
            return Err(catalog.explain_missing(ErrorReport::of(&missing)).into());
        };

        let name = exact_name(&newest);
        let with_other_token = catalog.newer_token_shortfall(&newest);
        let shortfall =
            with_other_token.or_else(|| catalog.shortfall_of_newest(history, &newest, "the newest usable backup"));
        let shortfall = shortfall.map(|report| {
            let before = report.next.as_ref().map_or_default(|next| format!("{next}. "));
            let exact = quote(&format!("{folder}{name}"));
            report.with_next(format!("{before}To continue with the older data anyway, name it: {exact}"))
        });

        let mut notes = catalog.rival_notes(history);
        notes.extend(catalog.rollback_note(history));

        // A copy from a cluster without an archive looks like a copy that has left the archive out.
        if !self.s3.is_on && !self.snapshot_dir().join(ARCHIVE_DIR).is_dir() {
            notes.push(format!(
                "this copy has no {ARCHIVE_DIR} directory, so any changes after its newest snapshot are missing. If \
                 the bucket has that directory, copy it too"
            ));
        }

        Ok(NewestInFolder { name, shortfall, notes, catalog })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_and_their_moments_are_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let copy = dir.path().join("copy").display().to_string();
        std::fs::create_dir_all(format!("{copy}/{METADATA_DIR}")).unwrap();
        std::fs::write(format!("{copy}/@file"), "").unwrap();
        let in_copy = format!("{copy}/");

        for (named, expected) in [
            ("s3://backups", Some(("s3://backups/", None))),
            (" s3://backups/prod/ ", Some(("s3://backups/prod/", None))),
            ("s3://backups/prod/@-5m", Some(("s3://backups/prod/", Some("@-5m")))),
            ("s3://backups/prod/latest", None),
            ("s3://", None),
            ("@latest", None),
            ("nightly", None),
            (&copy, Some((&in_copy, None))),
            (&format!("{copy}/@17"), Some((&in_copy, Some("@17")))),
            (&format!("{copy}/@file"), None),
            (&format!("{copy}/nightly"), None),
            (&dir.path().display().to_string(), None),
        ] {
            let found = FolderName::parse(named);
            let found = found.as_ref().map(|name| (name.folder.as_str(), name.moment.as_deref()));
            assert_eq!(found, expected, "{named}");
        }
    }
}
