//! Lists the snapshots in a local directory, using their manifests and file metadata. It never verifies a snapshot.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use quorate_base::clock;
use quorate_base::compression::{Compression, FORMAT_DETECTION_BYTES, ForeignFormat};
use quorate_base::durable::WriteError;
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::page::ReadError;
use quorate_boltdb::{database, keyspace};
use quorate_plan::archive::name::Timeline;
use quorate_plan::snapshot_name;
use quorate_plan::snapshot_owner::SnapshotOrigin;
use quorate_plan::verdict::BackupCondition;

use crate::manifest::{Manifest, ManifestState};
use crate::protection::key_files;
pub use crate::status::SnapshotStatus;
use crate::{dir, manifest};

const MAX_THREADS: usize = 4;
/// The smallest number of snapshots that is worth a separate thread.
const MIN_SNAPSHOTS_PER_THREAD: usize = 256;

/// One snapshot in the listing of a directory or a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedSnapshot {
    pub name: String,
    /// The size of the stored file in bytes.
    pub size: u64,
    /// When the snapshot was taken, in seconds since 1970. The time comes from the manifest, the name or the
    /// modification time, in that order of preference.
    pub created: u64,
    /// The last known status. The snapshot is not verified again for a listing.
    pub status: SnapshotStatus,
    pub manifest: Option<Manifest>,
}

impl ListedSnapshot {
    /// Creates an unverified entry from a manifest alone.
    #[must_use]
    pub fn of_manifest(name: String, manifest: Manifest) -> Self {
        let created = clock::parse_rfc3339(&manifest.created).map_or_default(clock::unix_seconds);
        Self { name, size: manifest.size, created, status: SnapshotStatus::Unverified, manifest: Some(manifest) }
    }
}

impl ListedSnapshot {
    /// Returns what the name and the manifest reveal about the server and cluster that took the snapshot.
    #[must_use]
    pub fn origin(&self) -> SnapshotOrigin<'_> {
        let manifest = self.manifest.as_ref();
        let text = |field: fn(&Manifest) -> &String| manifest.map_or("", |manifest| field(manifest).as_str());
        SnapshotOrigin {
            stem: snapshot_name::stem(&self.name),
            taken_at: snapshot_name::taken_at(&self.name),
            base: text(|manifest| &manifest.base),
            node: text(|manifest| &manifest.node),
            cluster_id: text(|manifest| &manifest.cluster_id),
            member_id: text(|manifest| &manifest.member_id),
            slot: manifest.and_then(|manifest| manifest.slot),
        }
    }

    /// Checks whether the manifest says that the snapshot is encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.encryption.is_some())
    }

    /// Checks whether the snapshot is flagged because its member had wrong data.
    #[must_use]
    pub fn is_doubtful(&self) -> bool {
        self.manifest.as_ref().is_some_and(Manifest::is_doubtful)
    }

    /// Returns what is known about the snapshot's contents, for its verdict.
    #[must_use]
    pub fn condition(&self) -> BackupCondition {
        match self.status {
            _ if self.is_doubtful() => BackupCondition::Doubtful,
            SnapshotStatus::Good => BackupCondition::Good,
            SnapshotStatus::Unverified => BackupCondition::Unverified,
            SnapshotStatus::Changed => BackupCondition::Changed,
            SnapshotStatus::Unreadable => BackupCondition::Unreadable,
            SnapshotStatus::Partial => BackupCondition::Partial,
            SnapshotStatus::Corrupt => BackupCondition::Corrupt,
        }
    }

    /// Returns the timeline that the manifest names, if it is a timeline of the snapshot's cluster.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        let manifest = self.manifest.as_ref()?;
        let timeline: Timeline = manifest.timeline.as_ref()?.parse().ok()?;
        (timeline.cluster_id == manifest.cluster_id).then_some(timeline)
    }

    /// Checks whether a hold protects the snapshot from pruning and deletion.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.held)
    }

    /// Returns the manifest, or a minimal manifest if there is none. A minimal manifest has no node name, so the owner
    /// is still derived from the snapshot's name.
    #[must_use]
    pub fn manifest_or_minimal(&self) -> Manifest {
        self.manifest.clone().unwrap_or_else(|| Manifest {
            version: manifest::MANIFEST_VERSION,
            name: self.name.clone(),
            size: self.size,
            created: clock::rfc3339(UNIX_EPOCH + Duration::from_secs(self.created)),
            ..Manifest::default()
        })
    }

    /// Checks whether this is a good snapshot with the same base name, cluster and schedule slot as the snapshot that
    /// `manifest` describes.
    #[must_use]
    pub fn is_of_same_slot(&self, manifest: &Manifest) -> bool {
        let is_same = |other: &Manifest| {
            let one = (&manifest.base, manifest.point());
            let other = (&other.base, other.point());
            one.1.is_some() && one == other
        };
        self.status == SnapshotStatus::Good && self.manifest.as_ref().is_some_and(is_same)
    }

    /// Returns the revision of this snapshot, which is in `dir`. If the manifest does not record the revision, it is
    /// read from the file, unless the file is known to be damaged.
    #[must_use]
    pub fn revision(&self, dir: &Path) -> Option<i64> {
        let described = self.manifest.as_ref().filter(|manifest| !manifest.sha256.is_empty());
        let is_damaged = matches!(self.status, SnapshotStatus::Corrupt | SnapshotStatus::Partial);
        match described {
            Some(manifest) => Some(manifest.revision),
            None if is_damaged => None,
            None => read_details(&dir.join(&self.name)),
        }
    }
}

/// Returns all snapshots in `dir`, oldest first.
pub fn list(dir: &Path) -> Result<Vec<ListedSnapshot>, WriteError> {
    let paths = dir::snapshots(dir)?;
    let threads = std::thread::available_parallelism().map_or(1, |count| count.get().min(MAX_THREADS));
    let mut all: Vec<ListedSnapshot> = std::thread::scope(|scope| {
        let share = paths.len().div_ceil(threads).max(MIN_SNAPSHOTS_PER_THREAD);
        let read = |paths: &[PathBuf]| paths.iter().filter_map(|path| one(dir, path.file_name()?)).collect::<Vec<_>>();
        let shares: Vec<_> = paths.chunks(share).map(|paths| scope.spawn(move || read(paths))).collect();
        shares.into_iter().flat_map(|share| share.join().unwrap_or_default()).collect()
    });
    all.sort_by(|left, right| (left.created, &left.name).cmp(&(right.created, &right.name)));
    key_files::learn_from_dir_for(dir, all.iter().filter_map(|listed| listed.manifest.as_ref()));
    Ok(all)
}

/// Returns the revision of an uncompressed snapshot that has no manifest. It reads only the meta page and the path to
/// the last key, and verifies nothing.
#[must_use]
pub fn read_details(path: &Path) -> Option<i64> {
    let file = File::open(path).ok()?;
    let last = BoltDatabase::open_newest(&file).ok()?.last_key(b"key").ok()?;
    last.map_or(Some(1), |key| keyspace::revision(&key).ok().map(|(revision, _)| revision.main))
}

/// Returns the entry for the snapshot `name` in `dir`, following an alias. Returns `None` if the snapshot does not
/// exist.
#[must_use]
pub fn one(dir: &Path, name: &OsStr) -> Option<ListedSnapshot> {
    let path = dir::resolved(&dir.join(name));
    let found = fs::metadata(&path).ok().filter(fs::Metadata::is_file)?;
    let name = path.file_name()?.to_string_lossy().into_owned();
    let (manifest, status) = match Manifest::find(dir, &name) {
        ManifestState::Read(manifest) => (Some(*manifest), None),
        ManifestState::Absent => (None, None),
        ManifestState::Unreadable => (None, Some(SnapshotStatus::Unreadable)),
    };
    let status = status.or_else(|| recorded_status(manifest.as_ref(), &found));
    let status = status.unwrap_or_else(|| {
        if is_partial(&dir.join(&name)) { SnapshotStatus::Partial } else { SnapshotStatus::Unverified }
    });
    Some(ListedSnapshot {
        size: found.len(),
        created: creation_time(manifest.as_ref(), &name, &found),
        status,
        manifest,
        name,
    })
}

/// Returns the entry for the snapshot at `path`, or `None` if it does not exist.
#[must_use]
pub fn at(path: &Path) -> Option<ListedSnapshot> {
    one(path.parent()?, path.file_name()?)
}

/// Returns the creation time in seconds since 1970, from the manifest, the name or the modification time, in that
/// order.
fn creation_time(manifest: Option<&Manifest>, name: &str, found: &fs::Metadata) -> u64 {
    let written = manifest.and_then(|manifest| clock::parse_rfc3339(&manifest.created)).map(clock::unix_seconds);
    let modified = || found.modified().map_or_default(clock::unix_seconds);
    written.or_else(|| snapshot_name::taken_at(name)).unwrap_or_else(modified)
}

/// Returns the status according to the last verification, or `None` if the snapshot has never been verified.
fn recorded_status(manifest: Option<&Manifest>, found: &fs::Metadata) -> Option<SnapshotStatus> {
    let verification = manifest.and_then(|manifest| manifest.verification.as_ref())?;
    // `tar` and some file systems only keep whole seconds.
    let whole_seconds = verification.modified - verification.modified.rem_euclid(1_000_000_000);
    let has_same_time = [verification.modified, whole_seconds].contains(&manifest::modified(found));
    let is_changed = verification.size != found.len() || !has_same_time;

    Some(if is_changed && !verification.is_doubtful() {
        SnapshotStatus::Changed
    } else if verification.outcome() == SnapshotStatus::Good {
        SnapshotStatus::Good
    } else {
        SnapshotStatus::Corrupt
    })
}

/// Checks whether the file is truncated, judging by its size and its meta page. Always returns false for an archive,
/// including one that has to be unpacked by hand.
fn is_partial(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let Ok(Compression::Raw) = Compression::of_file(&file) else { return false };
    let mut head = [0; FORMAT_DETECTION_BYTES];
    let foreign = file.read_at(&mut head, 0).ok().and_then(|count| ForeignFormat::detect(&head[..count]));
    if foreign.is_some_and(|foreign| foreign.unpack.is_some()) {
        return false;
    }
    match (database::newest_meta_page(&file), file.metadata()) {
        // A file that cannot be read may be intact, and a partial base would be deleted.
        (Err(ReadError::Io { .. }), _) | (_, Err(_)) => false,
        (Err(_), _) => true,
        (Ok(head), Ok(found)) => head.length().is_none_or(|needed| needed > found.len()),
    }
}

/// Returns the entry that a listing would have for the snapshot with this manifest.
#[must_use]
pub fn listed_from(manifest: &Manifest) -> ListedSnapshot {
    ListedSnapshot {
        name: manifest.name.clone(),
        size: manifest.size,
        created: clock::parse_rfc3339(&manifest.created).map_or(0, clock::unix_seconds),
        status: SnapshotStatus::Unverified,
        manifest: Some(manifest.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_good_snapshot_of_the_same_slot_and_cluster_takes_its_place() {
        let ours = Manifest { base: "s".into(), cluster_id: "c1".into(), slot: Some(7), ..Manifest::default() };
        let theirs = |change: fn(&mut Manifest)| {
            let mut manifest = Manifest { name: "s-other-8".into(), node: "other".into(), ..ours.clone() };
            change(&mut manifest);
            let listed = ListedSnapshot::of_manifest(manifest.name.clone(), manifest);
            ListedSnapshot { status: SnapshotStatus::Good, ..listed }
        };
        assert!(theirs(|_| {}).is_of_same_slot(&ours));
        assert!(!theirs(|other| other.slot = Some(8)).is_of_same_slot(&ours));
        assert!(!theirs(|other| other.slot = None).is_of_same_slot(&ours));
        assert!(!theirs(|other| other.cluster_id = "c2".into()).is_of_same_slot(&ours));
        assert!(!theirs(|other| other.base = "t".into()).is_of_same_slot(&ours));
        assert!(!(ListedSnapshot { manifest: None, ..theirs(|_| {}) }).is_of_same_slot(&ours));
        for status in [SnapshotStatus::Changed, SnapshotStatus::Corrupt, SnapshotStatus::Unreadable] {
            assert!(!(ListedSnapshot { status, ..theirs(|_| {}) }).is_of_same_slot(&ours), "{status:?}");
        }
        // Snapshots without a slot never match.
        let without = Manifest { slot: None, ..ours.clone() };
        assert!(!theirs(|other| other.slot = None).is_of_same_slot(&without));
        assert_eq!(Manifest { cluster_id: String::new(), ..ours }.point(), None);
    }
}
