//! Decides how a server starts: it resumes with its existing data, joins a cluster, or creates a new cluster.
//!
//! If there is any sign that the server once had data, [`plan`] refuses to create an empty cluster unless the operator
//! passes `--new-cluster`.

use std::fmt;
use std::path::PathBuf;

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, diagnostic};
use quorate_base::shell;
use quorate_base::version::EtcdVersion;

use crate::archive::moment::is_moment;
use crate::cluster_record::{ClusterRecord, ServerRecord};
use crate::command::CliInvocation;
use crate::command::advise;

/// The state of etcd's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataState {
    Absent,
    Present,
    /// There is data but no usable WAL, so etcd would start a new cluster on top of the data.
    MissingWal,
    /// An interrupted first start left no data, except perhaps a WAL without committed entries. etcd would resume from
    /// that WAL with no voters and wait forever (observed with 3.5).
    NeverInitialized,
}

/// A backup that the operator could restore instead of creating a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownSnapshot {
    /// The name of a snapshot, or a moment such as `@latest`. When it is used as a restore path, it is looked up both
    /// on this node and in object storage.
    pub name: String,
    /// The directory or bucket that contains the snapshot.
    pub place: String,
    /// When the snapshot was taken, as text such as "12s ago".
    pub taken: String,
    pub revision: Option<i64>,
    pub is_verified: bool,
    /// False for a snapshot that belongs to no history, so that it can only be restored by its name.
    pub is_newest_state: bool,
}

impl KnownSnapshot {
    /// Returns the action that restores this backup. It avoids the name, because a restore of a named backup does not
    /// look for newer data.
    #[must_use]
    pub fn restore_action(&self, invocation: &CliInvocation) -> AdvisedAction {
        let name = if self.is_newest_state { "@latest" } else { &self.name };
        invocation.restore_action(&[name]).when(ActionCondition::DataLost)
    }
}

impl fmt::Display for KnownSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revision = self.revision.map_or_default(|revision| format!(", revision {revision}"));
        let verified = if self.is_verified { "" } else { ", not verified" };
        let verb = if is_moment(&self.name) { "archived" } else { "taken" };
        write!(f, "{}, {verb} {}{revision}{verified} (in {})", self.name, self.taken, self.place)
    }
}

/// The configuration and on-disk state that determine how a server starts.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct StartFacts {
    /// The content of `cluster.json`, if it exists.
    pub cluster: Option<ClusterRecord>,
    /// The state of `db/etcd/member`.
    pub data: DataState,
    /// The member name stored in `db/etcd/name`.
    pub name: Option<String>,
    /// True if `--new-cluster` was given.
    pub new_cluster: bool,
    /// True if the `server` option lists servers to join.
    pub joins: bool,
    /// True if the `server` option lists several URLs. This server may then be one of the founders that bootstrap a
    /// cluster together, which [`crate::founding`] determines later.
    pub is_founder: bool,
    /// True if `--server` was given with an empty value, and `cluster-init` is not set.
    pub is_server_empty: bool,
    /// True if this server joins other servers or expects them to join, so that etcd needs the timing settings of a
    /// multi-member cluster.
    pub expects_others: bool,
    /// The configured `node-name`.
    pub node_name: String,
    /// The cluster's newest backup. It is only looked up if the server has no data.
    pub newest: Option<KnownSnapshot>,
    /// True if etcd has served clients from this data directory before.
    pub has_served: bool,
    /// The path of etcd's database file, if it exists.
    pub database: Option<PathBuf>,
    /// The configured `data-dir`.
    pub data_dir: PathBuf,
    /// The flags to include in suggested commands.
    pub invocation: CliInvocation,
    /// Eight random hexadecimal digits, used if a new member name is needed.
    pub random: String,
}

/// How the server should start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartPlan {
    /// The etcd member name.
    pub name: String,
    pub decision: StartDecision,
    /// True if this server is the only member, and no other servers are expected.
    pub is_alone: bool,
    /// The epoch to record once the server is healthy.
    pub epoch: u64,
    /// Notices to log for the operator.
    pub notes: Vec<String>,
}

impl StartPlan {
    /// Returns the cluster record to write before a new cluster is created, so that an interrupted first start can be
    /// repeated.
    #[must_use]
    pub fn pending_record(&self, remembered: Option<ClusterRecord>, binary: EtcdVersion) -> ClusterRecord {
        ClusterRecord {
            epoch: self.epoch,
            member_name: self.name.clone(),
            servers: vec![ServerRecord { name: self.name.clone(), ..ServerRecord::default() }],
            etcd_version: Some(binary),
            other: remembered.map_or_default(|cluster| cluster.other),
            ..ClusterRecord::default()
        }
    }
}

/// Where the server's data comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartDecision {
    /// Create a new cluster, because there is no data and none is expected.
    NewCluster,
    /// Join an existing cluster, and get the data from the other servers.
    Join,
    /// Agree with the other founders on one server that bootstraps the cluster. The remaining founders join it.
    Found,
    /// Start etcd with the existing data.
    Resume,
}

/// Why the server refuses to start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartRefusal {
    /// The cluster record exists, but the data is gone.
    #[error(
        "this server was member {member} of cluster {cluster}, and its etcd data in {} is gone, \
         so it will not start",
        data_dir.join("server/db/etcd").display()
    )]
    DataLost {
        data_dir: PathBuf,
        invocation: Box<CliInvocation>,
        newest: Option<Box<KnownSnapshot>>,
        cluster: String,
        member: String,
    },
    /// There is no data, but there are backups with this server's token or node name.
    #[error(
        "there is no etcd data in {}, but there are backups of this cluster, so this server will not \
         create an empty cluster",
        data_dir.display()
    )]
    SnapshotsExist { data_dir: PathBuf, invocation: Box<CliInvocation>, newest: Box<KnownSnapshot> },
    /// There is no data and no cluster record, but the token has been used in a cluster.
    #[error(
        "there is no etcd data in {}, but this server's certificates and token show that it has served a cluster, \
         so it will not create an empty cluster that the existing clients would connect to",
        data_dir.display()
    )]
    HasServed { data_dir: PathBuf, invocation: Box<CliInvocation> },
    /// A join was interrupted, and the `server` option is no longer set.
    #[error(
        "this server was joining cluster {cluster}, but `server` is no longer set, and it will not create an \
         empty cluster"
    )]
    JoinUnfinished { cluster: String, invocation: Box<CliInvocation> },
    /// `--server` is empty, for example because of an unset variable in `--server="$FIRST"`.
    #[error("`--server` is empty, so starting would create a new cluster instead of joining an existing cluster")]
    ServerEmpty,
    /// There is data, but etcd cannot resume from it because all or part of the WAL is missing.
    #[error(
        "db/etcd/member contains etcd data, but its write-ahead log is missing or incomplete, so etcd cannot start \
         with it"
    )]
    DataIncomplete {
        /// The path of the database file, which contains all but the most recent writes.
        database: Option<String>,
        newest: Option<Box<KnownSnapshot>>,
        invocation: Box<CliInvocation>,
    },
    /// The data belongs to a different member than the cluster record does.
    #[error("db/etcd contains the data of member {found}, but this server was member {remembered}")]
    MemberMismatch { found: String, remembered: String, data_dir: PathBuf },
}

/// Returns the advice for a server without data. `introduction` leads up to the command that restores `newest`.
#[must_use]
pub fn restore_or_create(introduction: &str, newest: &KnownSnapshot, invocation: &CliInvocation) -> Advice {
    let restore = newest.restore_action(invocation);
    let create = invocation.server_action(&["--new-cluster"]).when(ActionCondition::LossAccepted);
    Advice::new(format!("{introduction}: {restore}; or create an empty cluster: {create}"), [restore, create])
}

/// Returns `alternatives`, followed by the action that creates an empty cluster.
fn or_create(alternatives: &str, invocation: &CliInvocation) -> Advice {
    let create = invocation.server_action(&["--new-cluster"]).when(ActionCondition::LossAccepted);
    advise(&format!("{alternatives}; or create an empty cluster"), create)
}

diagnostic! { StartRefusal {
    Self::DataLost { invocation, newest: Some(newest), .. } => DataLost(restore_or_create(
        &format!("check that the data disk is mounted. If the data is lost, the newest backup is {newest}. Restore it"),
        newest,
        invocation
    )),
    Self::DataLost { invocation, newest: None, .. } => DataLost(or_create(
        &format!(
            "check that the data disk is mounted. No backup of this cluster was found; restore a snapshot from \
             elsewhere: {}",
            invocation.restore("PATH")
        ),
        invocation
    )),
    Self::SnapshotsExist { invocation, newest, .. } => SnapshotsExist(restore_or_create(
        &format!(
            "if other servers in the cluster are running, set `server` to one of them, remove `cluster-init`, and \
             start this server again. Otherwise, check that the data disk is mounted. The newest backup is {newest}. \
             Restore it on one server only"
        ),
        newest,
        invocation
    )),
    Self::HasServed { invocation, .. } => DataLost(or_create(
        &format!(
            "if other servers in the cluster are running, set `server` to one of them, remove `cluster-init`, and \
             start this server again. Otherwise, check that the data disk is mounted. Restore a snapshot from \
             elsewhere: {}",
            invocation.restore("PATH")
        ),
        invocation
    )),
    Self::JoinUnfinished { invocation, .. } => JoinUnfinished(or_create("set `server` again", invocation)),
    Self::ServerEmpty => InvalidConfiguration(
        "set it to the URL of a server in the cluster, or omit it to create a new cluster"
    ),
    Self::DataIncomplete { database: Some(database), newest: Some(newest), invocation } => DataIncomplete({
        let file = invocation.restore_action(&[database, "--skip-hash-check"]).when(ActionCondition::LossAccepted);
        let backup = newest.restore_action(invocation);
        let text = format!(
            "restore the newest backup, {newest}: {backup}. If it is too old, restore the database file, which has \
             all but the most recent writes: {file}"
        );
        Advice::new(text, [backup, file])
    }),
    Self::DataIncomplete { database: Some(database), invocation, .. } => DataIncomplete(
        advise(
            "restore from the database file, which has all but the most recent writes",
            invocation.restore_action(&[database, "--skip-hash-check"]).when(ActionCondition::LossAccepted)
        )
    ),
    Self::DataIncomplete { newest: Some(newest), invocation, .. } => DataIncomplete(
        advise(&format!("restore the newest backup, {newest}"), newest.restore_action(invocation))
    ),
    Self::DataIncomplete { invocation, .. } => DataIncomplete(
        or_create(&format!("restore a snapshot: {}", invocation.restore("PATH")), invocation)
    ),
    Self::MemberMismatch { data_dir, .. } => MemberMismatch(
        "if only the name file was changed, remove it: rm {}. Otherwise, put back this server's own db/etcd, because \
         running two servers with the same member's data would damage both. Only if that member is permanently \
         lost and this server replaces it: mv {1} {1}.old",
        shell::quote_path(&data_dir.join("server/db/etcd/name")),
        shell::quote_path(&data_dir.join("server/cluster.json"))
    ),
}}

impl StartFacts {
    /// Returns the facts that this server would have if it were to create the cluster alone.
    #[must_use]
    pub fn without_founders(&self) -> Self {
        Self { joins: false, is_founder: false, is_server_empty: false, ..self.clone() }
    }
}

/// Decides how the server starts.
///
/// # Errors
/// Returns a [`StartRefusal`] if starting could lose data.
pub fn plan(observed: &StartFacts) -> Result<StartPlan, StartRefusal> {
    let remembered = observed.cluster.as_ref();
    let made = || format!("{}-{}", observed.node_name, observed.random);
    // A founder that had already started to join continues with the join.
    let founds =
        observed.is_founder && remembered.is_none_or(|cluster| cluster.joining.is_none() && !cluster.was_healthy());

    if observed.data != DataState::Present {
        if founds && observed.new_cluster {
            let decision = StartDecision::Found;
            return Ok(StartPlan { name: made(), decision, is_alone: false, epoch: 1, notes: Vec::new() });
        }

        if !observed.new_cluster {
            // The other servers have the data.
            let has_others = |cluster: &&ClusterRecord| cluster.other_control_urls().next().is_some();
            if remembered.filter(has_others).is_some_and(|cluster| cluster.was_healthy() || cluster.is_rejoining()) {
                let name = made();
                let decision = StartDecision::Join;
                return Ok(StartPlan { name, decision, is_alone: false, epoch: 1, notes: Vec::new() });
            }

            if observed.data == DataState::MissingWal {
                return Err(StartRefusal::DataIncomplete {
                    database: observed.database.as_ref().map(|file| file.to_string_lossy().into_owned()),
                    newest: observed.newest.clone().map(Box::new),
                    invocation: Box::new(observed.invocation.clone()),
                });
            }

            if let Some(cluster) = remembered.filter(|cluster| cluster.was_healthy()) {
                let member = cluster.member_name.clone();
                let cluster = cluster.cluster_id.clone();
                let data_dir = observed.data_dir.clone();
                let newest = observed.newest.clone().map(Box::new);
                let invocation = Box::new(observed.invocation.clone());
                return Err(StartRefusal::DataLost { data_dir, invocation, newest, cluster, member });
            }

            if observed.joins {
                let decision = if founds { StartDecision::Found } else { StartDecision::Join };
                return Ok(StartPlan { name: made(), decision, is_alone: false, epoch: 1, notes: Vec::new() });
            }

            if let Some(cluster) = remembered.and_then(|cluster| cluster.joining.clone()) {
                return Err(StartRefusal::JoinUnfinished {
                    cluster,
                    invocation: Box::new(observed.invocation.clone()),
                });
            }

            if observed.is_server_empty {
                return Err(StartRefusal::ServerEmpty);
            }

            // Snapshots do not prevent repeating an unfinished first start, which has a record.
            if let (None, Some(newest)) = (remembered, &observed.newest) {
                return Err(StartRefusal::SnapshotsExist {
                    data_dir: observed.data_dir.clone(),
                    invocation: Box::new(observed.invocation.clone()),
                    newest: Box::new(newest.clone()),
                });
            }
        }

        if remembered.is_none() && observed.has_served && !observed.new_cluster {
            let data_dir = observed.data_dir.clone();
            let invocation = Box::new(observed.invocation.clone());
            return Err(StartRefusal::HasServed { data_dir, invocation });
        }

        return Ok(StartPlan {
            name: made(),
            decision: StartDecision::NewCluster,
            is_alone: !observed.expects_others,
            epoch: remembered.map_or(1, |cluster| cluster.epoch + u64::from(cluster.was_healthy())),
            notes: Vec::new(),
        });
    }

    if let (Some(found), Some(cluster)) = (&observed.name, remembered)
        && !cluster.member_name.is_empty()
        && *found != cluster.member_name
    {
        return Err(StartRefusal::MemberMismatch {
            found: found.clone(),
            remembered: cluster.member_name.clone(),
            data_dir: observed.data_dir.clone(),
        });
    }

    let mut notes = Vec::new();
    if observed.new_cluster {
        notes.push("new-cluster has no effect because this server already has data, which is kept".into());
    }

    let name = observed
        .name
        .clone()
        .or_else(|| remembered.map(|cluster| cluster.member_name.clone()))
        .filter(|name| !name.is_empty())
        .unwrap_or_else(made);
    Ok(StartPlan {
        name,
        decision: StartDecision::Resume,
        // Data without a record comes from a first start that never became ready.
        is_alone: !observed.expects_others && remembered.is_none_or(|cluster| cluster.member_count() <= 1),
        epoch: remembered.map_or(1, |cluster| cluster.epoch),
        notes,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_base::error::{AppExitCode, Diagnostic as _};

    use super::*;

    fn record(version: &str) -> ClusterRecord {
        ClusterRecord {
            cluster_id: "c1".into(),
            epoch: 4,
            member_name: "n-1".into(),
            servers: vec![ServerRecord::default()],
            etcd_version: version.parse().ok(),
            ..ClusterRecord::default()
        }
    }

    fn observed(cluster: Option<ClusterRecord>, data: DataState) -> StartFacts {
        StartFacts {
            cluster,
            data,
            name: None,
            new_cluster: false,
            is_server_empty: false,
            joins: false,
            is_founder: false,
            expects_others: false,
            node_name: "node".into(),
            newest: None,
            has_served: false,
            database: None,
            data_dir: "/d".into(),
            invocation: CliInvocation { common: " --data-dir=/d".into(), ..CliInvocation::default() },
            random: "0a1b2c3d".into(),
        }
    }

    #[test]
    fn an_empty_directory_begins_and_a_full_one_resumes() {
        let begun = plan(&observed(None, DataState::Absent)).unwrap();
        assert_eq!((begun.name.as_str(), begun.decision, begun.epoch), ("node-0a1b2c3d", StartDecision::NewCluster, 1));
        let resumed = plan(&observed(Some(record("3.5.30")), DataState::Present)).unwrap();
        assert_eq!((resumed.name.as_str(), resumed.decision, resumed.epoch), ("n-1", StartDecision::Resume, 4));
        assert!(resumed.is_alone);
    }

    #[test]
    fn an_interrupted_first_start_is_repeated() {
        let begun = plan(&observed(None, DataState::NeverInitialized)).unwrap();
        assert_eq!(begun.decision, StartDecision::NewCluster);
        let intention = begun.pending_record(None, EtcdVersion::new(3, 5, 30));
        assert!(!intention.was_healthy());
        for data in [DataState::Absent, DataState::NeverInitialized] {
            let again = plan(&observed(Some(intention.clone()), data)).unwrap();
            assert_eq!((again.decision, again.epoch), (StartDecision::NewCluster, 1));
        }
        assert_eq!(plan(&observed(None, DataState::Present)).unwrap().decision, StartDecision::Resume);
    }

    #[test]
    fn an_unfinished_join_goes_on_and_never_becomes_a_cluster_of_its_own() {
        let joining = ClusterRecord { joining: Some("c7".into()), ..ClusterRecord::default() };
        for data in [DataState::Absent, DataState::NeverInitialized] {
            let mut seen = observed(Some(joining.clone()), data);
            assert!(matches!(plan(&seen), Err(StartRefusal::JoinUnfinished { .. })));
            seen.joins = true;
            assert_eq!(plan(&seen).unwrap().decision, StartDecision::Join);
            seen.is_founder = true;
            assert_eq!(plan(&seen).unwrap().decision, StartDecision::Join, "a founder, too");
            assert_eq!(plan(&StartFacts { cluster: None, ..seen.clone() }).unwrap().decision, StartDecision::Found);
            (seen.joins, seen.is_founder, seen.new_cluster) = (false, false, true);
            assert_eq!(plan(&seen).unwrap().decision, StartDecision::NewCluster);
        }
        let resumed = plan(&observed(Some(joining), DataState::Present)).unwrap();
        assert_eq!(resumed.decision, StartDecision::Resume);
    }

    #[test]
    fn lost_data_is_never_replaced_silently() {
        for data in [DataState::Absent, DataState::MissingWal, DataState::NeverInitialized] {
            let mut seen = observed(Some(record("3.5.30")), data);
            assert_eq!(plan(&seen).unwrap_err().exit(), AppExitCode::Refused);
            seen.new_cluster = true;
            let begun = plan(&seen).unwrap();
            assert_eq!((begun.decision, begun.epoch), (StartDecision::NewCluster, 5));
            // If the requested first start is interrupted before it becomes healthy, it is repeated with the same
            // epoch.
            let intended =
                observed(Some(begun.pending_record(seen.cluster, EtcdVersion::new(3, 5, 30))), DataState::Absent);
            assert_eq!(plan(&intended).unwrap().epoch, 5);
        }
        let refused = |seen: &StartFacts| plan(seen).unwrap_err();
        let cut = StartFacts { database: Some("/d/db".into()), ..observed(None, DataState::MissingWal) };
        assert!(refused(&cut).next_step().unwrap().contains(" /d/db --skip-hash-check"), "without a record");
        // A server that has served before may only create a new cluster on request, even if its record is gone.
        let wiped = StartFacts { has_served: true, ..observed(None, DataState::Absent) };
        assert!(matches!(refused(&wiped), StartRefusal::HasServed { .. }));
        assert!(plan(&StartFacts { new_cluster: true, ..wiped.clone() }).is_ok());
        assert_eq!(plan(&StartFacts { joins: true, ..wiped }).unwrap().decision, StartDecision::Join);
    }

    #[test]
    fn snapshots_of_a_server_without_data_are_restored_or_discarded_on_purpose() {
        let newest = KnownSnapshot {
            is_newest_state: false,
            name: "s-node-7".into(),
            place: "s3://b/f/".into(),
            taken: "12s ago".into(),
            revision: Some(431),
            is_verified: true,
        };
        let with = |cluster, data| StartFacts { newest: Some(newest.clone()), ..observed(cluster, data) };
        let refused = plan(&with(None, DataState::Absent)).unwrap_err();
        assert_eq!(refused.exit(), AppExitCode::Refused);
        let next = refused.next_step().unwrap();
        assert!(next.contains("quorate restore --data-dir=/d s-node-7"));
        let lost = plan(&with(Some(record("3.5.30")), DataState::Absent)).unwrap_err();
        assert!(lost.next_step().unwrap().contains("s-node-7, taken 12s ago, revision 431"), "{lost:?}");
        let mut requested = with(None, DataState::Absent);
        requested.new_cluster = true;
        assert_eq!(plan(&requested).unwrap().decision, StartDecision::NewCluster);
        let begun = plan(&observed(None, DataState::Absent)).unwrap().pending_record(None, EtcdVersion::new(3, 5, 30));
        assert!(plan(&with(Some(begun), DataState::Absent)).is_ok(), "a continued first start");
        assert!(plan(&with(Some(record("3.5.30")), DataState::Present)).is_ok());
    }

    #[test]
    fn founders_do_not_bootstrap_beside_backups() {
        let newest = KnownSnapshot {
            is_newest_state: false,
            name: "@latest".into(),
            place: "s3://b/f/".into(),
            taken: "12s ago".into(),
            revision: Some(431),
            is_verified: true,
        };
        let founder = StartFacts { joins: true, is_founder: true, ..observed(None, DataState::Absent) };
        let beside = StartFacts { newest: Some(newest), ..founder.clone() };
        assert_eq!(plan(&beside).unwrap().decision, StartDecision::Found, "it may still join");
        let check_founder = |facts: &StartFacts| plan(&facts.without_founders());
        assert!(matches!(check_founder(&beside), Err(StartRefusal::SnapshotsExist { .. })));
        assert!(check_founder(&StartFacts { has_served: true, ..founder.clone() }).is_err());
        assert!(check_founder(&founder).is_ok() && check_founder(&StartFacts { new_cluster: true, ..beside }).is_ok());
    }

    #[test]
    fn the_data_of_another_member_is_refused() {
        let mut seen = observed(Some(record("3.5.30")), DataState::Present);
        seen.name = Some("n-1".into());
        assert!(plan(&seen).is_ok());
        seen.name = Some("n-2".into());
        assert!(matches!(plan(&seen), Err(StartRefusal::MemberMismatch { .. })));
    }

    #[test]
    fn several_members_get_the_timing_of_a_cluster() {
        let cluster = ClusterRecord { servers: vec![ServerRecord::default(); 3], ..record("3.5.30") };
        assert!(!plan(&observed(Some(cluster), DataState::Present)).unwrap().is_alone);
    }

    proptest! {
        #[test]
        fn a_remembered_cluster_without_data_begins_only_on_request(
            torn: bool, requested: bool, epoch in 0u64..1000,
        ) {
            let mut cluster = record("3.5.30");
            cluster.epoch = epoch;
            let mut seen = observed(Some(cluster), if torn { DataState::MissingWal } else { DataState::Absent });
            seen.new_cluster = requested;
            match plan(&seen) {
                Ok(begun) => prop_assert!(requested && begun.epoch == epoch + 1),
                Err(refusal) => prop_assert!(!requested && refusal.exit() == AppExitCode::Refused),
            }
        }
    }
}
