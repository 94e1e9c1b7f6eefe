//! Derives the warnings of a restore from the chosen backup. Every way to restore or export a backup calls
//! [`BackupReview::notes`], in its plan and in its result.
//!
//! A hazard is only ever a warning. `intent` decides what stops a restore.

use std::collections::BTreeSet;

use quorate_base::text::plural;

use crate::command::listed;
use crate::restore::AuthChange;
use crate::restore::note::{NoteKind, PlanNote};

/// The warning that is printed before a restore. After a restore, controllers list each resource separately, so they
/// briefly act on a mix of two states.
pub const STOP_CONTROLLERS: &str = "this is Kubernetes data. Stop kube-controller-manager, kube-scheduler and all \
    operators first, because running controllers can delete restored Pods and PersistentVolumeClaims. After the restore, \
    restart the API servers, and then start the controllers again";

/// What the backup is turned into.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreTarget {
    /// The data of this server or its cluster.
    #[default]
    Cluster,
    /// Data directories for an etcd that quorate does not run.
    DataDirs,
    /// A snapshot file for another tool to restore.
    File,
}

/// How a backup is related to the cluster whose data it replaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kinship {
    Own,
    /// There is no cluster to compare with, or no evidence either way.
    #[default]
    Unknown,
    Other,
}

/// The evidence for a [`Kinship`].
#[derive(Clone, Debug, Default)]
pub struct KinshipEvidence {
    /// Every cluster ID that the cluster is known to have had.
    pub own_ids: BTreeSet<String>,
    pub backup_id: Option<String>,
    /// The IDs that the backup's cluster had earlier.
    pub earlier_backup_ids: BTreeSet<String>,
    /// True if the timeline records put the backup into this cluster's history.
    pub is_in_own_history: bool,
    /// Whether both clusters have a CA in common or, for an external etcd, a member's address.
    pub shares_identity: Option<bool>,
}

impl KinshipEvidence {
    /// An unknown ID alone proves nothing, because each restore changes the ID, and a new machine only knows the IDs
    /// from before its backup.
    #[must_use]
    pub fn kinship(&self) -> Kinship {
        let Some(id) = &self.backup_id else { return Kinship::Unknown };
        if self.own_ids.is_empty() {
            return Kinship::Unknown;
        }
        if self.is_in_own_history || self.own_ids.contains(id) {
            return Kinship::Own;
        }

        let is_related = !self.own_ids.is_disjoint(&self.earlier_backup_ids);
        if !is_related && self.shares_identity == Some(false) { Kinship::Other } else { Kinship::Unknown }
    }
}

/// What the other backups show about the chosen backup. Each text is a complete message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStanding {
    /// Says how much newer data can be restored, and how.
    pub newer: Option<String>,
    /// The command that restores that data. It names the data exactly, because a restore changes what `@latest` means.
    pub newer_command: Option<String>,
    /// True if the operator has asked for the newest snapshot, and may therefore expect the newest data.
    pub is_latest: bool,
    /// Set if a restore has discarded the data in the snapshot.
    pub discarded: Option<String>,
    /// Set if the backup was taken from a member that had wrong data.
    pub doubt: Option<String>,
    pub is_in_own_history: bool,
}

/// What is known before the contents of the backup have been read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupReview {
    pub target: RestoreTarget,
    /// True if this server has data that a client has used.
    pub has_own_data: bool,
    pub standing: BackupStanding,
    pub kinship: Kinship,
    /// The members in the snapshot, if it has none of quorate's keys.
    pub plain_members: Vec<String>,
    /// The servers that are serving the backup's cluster, and that the restore does not replace.
    pub serving: Vec<String>,
    /// Whether authentication is enabled in the data that is replaced, if that is known.
    pub had_auth: Option<bool>,
    pub has_open_urls: bool,
}

/// The restored data, as a dry run predicts it or as a real run has built it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredContents {
    pub is_auth_enabled: bool,
    pub has_kubernetes_keys: bool,
    /// True if the revision stays as it is in the backup.
    pub keeps_revision: bool,
    pub dropped_leases: u64,
    /// The number of keys that are attached to those leases.
    pub dropped_keys: u64,
    /// The alarms that are active in the backup.
    pub alarms: Vec<String>,
    /// Set if a newer version of etcd wrote the backup.
    pub version_note: Option<String>,
}

impl BackupReview {
    /// Checks whether the backup is from the cluster whose data this server has, so that its origin is no news.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.kinship == Kinship::Own && self.has_own_data
    }

    #[must_use]
    pub const fn auth_change(&self, contents: &RestoredContents) -> AuthChange {
        AuthChange { before: self.had_auth, after: contents.is_auth_enabled, has_open_urls: self.has_open_urls }
    }

    /// Returns the hazards of restoring the backup, the gravest first.
    #[must_use]
    pub fn notes(&self, contents: &RestoredContents) -> Vec<PlanNote> {
        let BackupStanding { discarded, doubt, .. } = &self.standing;
        let auth =
            if contents.is_auth_enabled { NoteKind::AuthenticationEnabled } else { NoteKind::AuthenticationDisabled };

        let found = [
            (auth, self.auth_change(contents).note()),
            (NoteKind::OtherCluster, self.other_cluster()),
            (NoteKind::ClusterServing, self.cluster_serving()),
            (NoteKind::DiscardedData, discarded.clone()),
            (NoteKind::NewerData, self.newer_data()),
            (NoteKind::DoubtfulBackup, doubt.clone()),
            (NoteKind::RevisionGoesBack, self.revision_goes_back(contents)),
            (NoteKind::Kubernetes, contents.has_kubernetes_keys.then(|| STOP_CONTROLLERS.to_owned())),
            (NoteKind::Leases, dropped_leases(contents)),
            (NoteKind::Alarms, self.alarms(contents)),
            (NoteKind::EtcdVersion, contents.version_note.clone()),
            (NoteKind::Other, self.plain_etcd()),
        ];

        let mut notes: Vec<PlanNote> = found.into_iter().filter_map(|(kind, text)| Some(kind.note(text?))).collect();
        notes.sort_by_key(|note| note.kind);
        notes
    }

    fn newer_data(&self) -> Option<String> {
        // An operator who replaces the server's own data with a named backup means to go back.
        let BackupStanding { newer, newer_command, is_latest, .. } = &self.standing;
        if self.has_own_data && !is_latest {
            return None;
        }

        let newer = newer.as_ref()?;
        Some(match (newer_command, self.target) {
            (Some(command), RestoreTarget::Cluster) => {
                format!("{newer}. To get that data after this restore, run: {command}")
            }
            _ => newer.clone(),
        })
    }

    /// Such a snapshot may also be from before an adoption, so it is not called another cluster's.
    fn plain_etcd(&self) -> Option<String> {
        let is_news = self.has_own_data && self.target == RestoreTarget::Cluster && !self.plain_members.is_empty();
        let members = listed(&self.plain_members.iter().map(String::as_str).collect::<Vec<_>>());
        is_news.then(|| format!("this snapshot is from an etcd that quorate did not run, on {members}"))
    }

    fn other_cluster(&self) -> Option<String> {
        let note = match self.target {
            RestoreTarget::Cluster => {
                "this backup is from another cluster. Restoring it replaces all of this cluster's data"
            }
            _ => "this backup is from another cluster than the etcd that this server backs up",
        };
        (self.kinship == Kinship::Other).then(|| note.to_owned())
    }

    fn cluster_serving(&self) -> Option<String> {
        if self.serving.is_empty() {
            return None;
        }

        let nodes = listed(&self.serving.iter().map(String::as_str).collect::<Vec<_>>());
        Some(format!(
            "the cluster that made this backup is still serving on {nodes}, and this restore does not replace it. Stop \
             that cluster first, unless you want two clusters"
        ))
    }

    /// A server that keeps the revision on purpose has its own note, because it applies to any data.
    fn revision_goes_back(&self, contents: &RestoredContents) -> Option<String> {
        let flag = match self.target {
            RestoreTarget::Cluster => return None,
            RestoreTarget::DataDirs => "--members-out",
            RestoreTarget::File => "--bump-revision",
        };
        (contents.keeps_revision && contents.has_kubernetes_keys).then(|| {
            format!(
                "restoring this data moves the revision backward, so Kubernetes' controllers and kubelets would keep \
                 outdated caches. To raise the revision, use {flag}"
            )
        })
    }

    fn alarms(&self, contents: &RestoredContents) -> Option<String> {
        let alarms = contents.alarms.join(", ");
        match self.target {
            _ if alarms.is_empty() => None,
            RestoreTarget::File => Some(format!("these alarms are active in the data, and are kept: {alarms}")),
            _ => Some(format!("these alarms are cleared in the restored data: {alarms}")),
        }
    }
}

/// A lease without keys is no loss.
fn dropped_leases(contents: &RestoredContents) -> Option<String> {
    (contents.dropped_keys > 0).then(|| {
        format!(
            "{} and {} attached to leases (locks, elections, registrations) are not restored, because clients recreate \
             them. To restore them, add --keep-leases",
            plural(contents.dropped_leases, "lease"),
            plural(contents.dropped_keys, "key")
        )
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::NoteKind::*;
    use super::*;

    fn ids(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn kinds(review: &BackupReview, contents: &RestoredContents) -> Vec<NoteKind> {
        review.notes(contents).iter().map(|note| note.kind).collect()
    }

    #[test]
    fn another_cluster_needs_evidence() {
        for (what, own, backup, earlier, shares_identity, expected) in [
            ("the current cluster", "a b", Some("b"), "a", Some(true), Kinship::Own),
            ("before a restore and a rotation", "a b", Some("a"), "", Some(false), Kinship::Own),
            ("another ID and other CAs", "a", Some("x"), "w", Some(false), Kinship::Other),
            ("a later life that a new machine never saw", "a c", Some("b"), "a", Some(false), Kinship::Unknown),
            ("a forgotten ID with the same CAs", "b", Some("a"), "", Some(true), Kinship::Unknown),
            ("another ID, and nothing to compare", "a", Some("x"), "", None, Kinship::Unknown),
            ("plain etcd before an adoption", "a", None, "", Some(false), Kinship::Unknown),
            ("a new machine", "", Some("x"), "", Some(false), Kinship::Unknown),
        ] {
            let evidence = KinshipEvidence {
                own_ids: ids(own),
                backup_id: backup.map(str::to_owned),
                earlier_backup_ids: ids(earlier),
                is_in_own_history: false,
                shares_identity,
            };
            assert_eq!(evidence.kinship(), expected, "{what}");
        }
    }

    #[test]
    fn newer_data_is_only_news_without_own_data_or_for_latest() {
        for (has_own_data, is_latest, expected) in [(false, false, 1), (true, true, 1), (true, false, 0)] {
            let standing = BackupStanding { newer: Some("newer".into()), is_latest, ..BackupStanding::default() };
            let review = BackupReview { has_own_data, standing, ..BackupReview::default() };
            assert_eq!(kinds(&review, &RestoredContents::default()), [NewerData].repeat(expected));
        }
    }

    #[test]
    fn result_of_a_restore_names_the_newer_data_exactly() {
        let newer_command = Some("quorate restore @7:a-1".to_owned());
        let standing = BackupStanding { newer: Some("use @latest".into()), newer_command, ..BackupStanding::default() };

        for (target, expected) in [(RestoreTarget::Cluster, true), (RestoreTarget::File, false)] {
            let review = BackupReview { target, standing: standing.clone(), ..BackupReview::default() };
            assert_eq!(review.notes(&RestoredContents::default())[0].message.ends_with("@7:a-1"), expected);
        }
    }

    #[test]
    fn snapshot_of_plain_etcd_is_only_news_on_a_server_with_data() {
        for (has_own_data, expected) in [(true, 1), (false, 0)] {
            let review = BackupReview { has_own_data, plain_members: vec!["m1".into()], ..BackupReview::default() };
            assert_eq!(kinds(&review, &RestoredContents::default()), [Other].repeat(expected));
        }
    }

    #[test]
    fn contents_decide_the_remaining_notes() {
        let plain = RestoredContents::default;
        let kubernetes = RestoredContents { has_kubernetes_keys: true, keeps_revision: true, ..plain() };
        let file = BackupReview { target: RestoreTarget::File, ..BackupReview::default() };
        let with_auth = BackupReview { had_auth: Some(true), ..BackupReview::default() };
        let leases = |dropped_keys| RestoredContents { dropped_leases: 1, dropped_keys, ..plain() };

        assert_eq!(kinds(&file, &kubernetes), [RevisionGoesBack, Kubernetes]);
        assert_eq!(kinds(&file, &RestoredContents { keeps_revision: false, ..kubernetes }), [Kubernetes]);
        assert_eq!(kinds(&file, &RestoredContents { keeps_revision: true, ..plain() }), []);
        assert_eq!(kinds(&file, &leases(0)), []);
        assert_eq!(kinds(&with_auth, &leases(2)), [AuthenticationDisabled, Leases]);
        assert_eq!(kinds(&with_auth, &RestoredContents { is_auth_enabled: true, ..plain() }), []);
    }

    proptest! {
        #[test]
        fn backup_with_an_own_id_is_never_from_another_cluster(
            own_ids in prop::collection::btree_set("[a-d]", 1..4),
            earlier_backup_ids in prop::collection::btree_set("[a-f]", 0..3),
            is_in_own_history in any::<bool>(),
            shares_identity in any::<Option<bool>>(),
        ) {
            let backup_id = own_ids.first().cloned();
            let evidence = KinshipEvidence { own_ids, backup_id, earlier_backup_ids, is_in_own_history, shares_identity };
            prop_assert_eq!(evidence.kinship(), Kinship::Own);
        }
    }
}
