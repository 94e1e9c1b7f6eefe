//! Chooses how `quorate restore` recovers a server, from what the operator has asked for and from the state of the
//! server and its cluster.
//!
//! Without an argument, a restore never replaces data that may be newer than the backups. No method leaves a server
//! behind that is still serving the cluster.

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ErrorCode, ServiceVerb, diagnostic};
use serde::{Deserialize, Serialize};

use crate::command::listed;

/// What the operator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreGoal {
    /// The newest state, which may be a server's own data.
    Newest,
    /// The newest state in the backups.
    NewestBackup,
    /// A particular snapshot or moment.
    Backup,
    /// The data from before the last reset or restore.
    Undo,
}

/// What the local server is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerActivity {
    /// The server is stopped, or it is waiting and has not started etcd.
    #[default]
    Stopped,
    WithoutQuorum,
    Serving,
}

/// The condition of the local server's own data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocalData {
    #[default]
    Missing,
    Damaged,
    Intact,
}

/// How a shared database compares with the local copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DatabaseStanding {
    Unreachable,
    /// The database has a cluster's data, including everything in the local copy.
    Current,
    /// The database has writes that the local copy lacks, and lacks writes that the copy has.
    Diverged,
    /// The database is empty or damaged, or it has only an older part of the local copy.
    Behind,
}

/// The reset or restore that an undo would revert.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoFacts {
    /// True if it was a restore of all servers, so that each server has kept its previous data.
    pub was_online: bool,
    /// True if the previous data belongs to an etcd cluster of several members.
    pub had_peers: bool,
    /// True if other servers are still serving the cluster that the previous data belongs to.
    pub rejoins: bool,
}

/// Everything that the choice of a method depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate fact")]
pub struct RestoreSituation {
    /// True if quorate only backs up this etcd, and does not run it.
    pub is_external: bool,
    /// True if a reset or restore has begun, and was neither committed nor rolled back.
    pub is_unfinished: bool,
    /// True if that is a restore of all servers, and too few of them respond to decide it. The other fields then
    /// describe the data from before that restore.
    pub is_stalled: bool,
    pub activity: ServerActivity,
    pub data: LocalData,
    /// Set if the datastore is a shared database.
    pub database: Option<DatabaseStanding>,
    /// True if this server is one of several members of an etcd cluster.
    pub has_peers: bool,
    /// The other servers that have a quorum.
    pub serving: Vec<String>,
    /// The other members that do not respond.
    pub silent: Vec<String>,
    /// Another server that responds, and has newer data than this server.
    pub fresher: Option<String>,
    /// True if the backups have newer data than this server.
    pub has_newer_backup: bool,
    pub undo: Option<UndoFacts>,
}

/// The way in which `quorate restore` changes the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreMethod {
    /// Build a data directory for each member of an external etcd.
    BuildMembers,
    /// Explain how to return an external etcd to its previous data.
    ShowUndoSteps,
    /// Complete an unfinished restore of all servers.
    Resume,
    /// Roll back an unfinished restore of all servers.
    RollBack,
    /// Restore all running servers at once.
    Online,
    /// Return all running servers to the previous data.
    OnlineUndo,
    /// Make this server the only member, with its own data.
    Reset,
    /// Restore a backup on this server, which the other servers then join.
    Offline,
    /// Put this server's previous data back.
    OfflineUndo,
    /// Put this server's previous data back, and make it the only member.
    OfflineUndoAndReset,
}

/// The reason why `quorate restore` does nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MethodRefusal {
    #[error("the cluster is serving, so there is nothing to recover; nothing was changed")]
    Serving,
    #[error("this server's data is intact and no backup is newer, so there is nothing to recover; nothing was changed")]
    Intact,
    #[error("the shared database has the cluster's data, so there is nothing to recover; nothing was changed")]
    DatabaseCurrent,
    #[error("the shared database cannot be reached, so its data may well be intact; nothing was changed")]
    DatabaseUnreachable,
    #[error("the shared database and this server each have writes that the other lacks; nothing was changed")]
    DatabaseDiverged,
    #[error("the cluster still has quorum on {nodes}; nothing was changed")]
    OthersServe { nodes: String, goal: RestoreGoal },
    #[error("{0} has newer data than this server; nothing was changed")]
    Fresher(String),
    #[error("an earlier restore is waiting for the servers to decide its outcome; nothing was changed")]
    Undecided,
    #[error("an earlier reset or restore was interrupted; nothing was changed")]
    Interrupted,
    #[error("this server has no data from before a reset or restore; nothing was changed")]
    NothingToUndo,
}

const TO_EARLIER_STATE: &str = "return to an earlier state, name it: quorate restore --to TIME";

fn start() -> AdvisedAction {
    AdvisedAction::service(ServiceVerb::Start)
}

diagnostic! { MethodRefusal {
    Self::Serving => RestoreNotNeeded(
        "to bring back deleted keys, run: quorate undelete PREFIX. To undo a bad write, run: quorate revert PREFIX. To \
         {TO_EARLIER_STATE}. To see what can be restored: quorate backups"
    ),
    Self::Intact | Self::DatabaseCurrent => RestoreNotNeeded(
        Advice::new(format!("start the server: {}. To {TO_EARLIER_STATE}", start()), [start()])
    ),
    Self::DatabaseUnreachable => {ErrorCode::DatabaseUnreachable}(
        "repair the database, or set datastore-endpoint to a new, empty database and run this command again"
    ),
    Self::DatabaseDiverged => NewerDataElsewhere({
        let accept = AdvisedAction::quorate(["server", "--rejoin", "--yes"]).when(ActionCondition::KeepOtherSide);
        let reset = AdvisedAction::quorate(["server", "--cluster-reset", "--force", "--yes"]);
        let text = format!(
            "check datastore-endpoint. To accept the database's data, and keep this server's writes so that you can \
             copy them back: {accept}. To use this server's data instead: {reset}"
        );
        Advice::new(text, [accept, reset.when(ActionCondition::KeepThisSide)])
    }),
    Self::OthersServe { goal: RestoreGoal::Newest | RestoreGoal::NewestBackup, .. } => ClusterHasQuorum({
        let text = format!(
            "start this server, which then gets the cluster's data: {}. If it is running, check its network: quorate \
             status",
            start()
        );
        Advice::new(text, [start()])
    }),
    Self::OthersServe { nodes, .. } => ClusterHasQuorum("run this command on one of those servers: {nodes}"),
    Self::Fresher(node) => NewerDataElsewhere({
        let there = AdvisedAction::quorate_on(node, ["restore"]);
        let discard = AdvisedAction::repeat_with(["--exclude", node]).when(ActionCondition::LossAccepted);
        let text = format!("run this on {node} instead: {there}. To discard that data, add {discard}");
        Advice::new(text, [there, discard])
    }),
    Self::Undecided => OperationUndecided({
        let complete = AdvisedAction::quorate(["restore"]);
        Advice::new(format!("to complete it, run: {complete}. To roll it back: quorate restore --undo"), [complete])
    }),
    Self::Interrupted => OperationUndecided({
        let text = format!(
            "start this server, which then completes the operation or rolls it back: {}. Then check the result: \
             quorate status",
            start()
        );
        Advice::new(text, [start()])
    }),
    Self::NothingToUndo => NoEarlierData(
        "if the reset or restore was run on another server, undo it there. To {TO_EARLIER_STATE}"
    ),
}}

/// Chooses the method. The first rule that applies decides.
pub fn choose(goal: RestoreGoal, situation: &RestoreSituation) -> Result<RestoreMethod, MethodRefusal> {
    let is_running = situation.activity != ServerActivity::Stopped;
    match goal {
        RestoreGoal::Undo if situation.is_external => Ok(RestoreMethod::ShowUndoSteps),
        _ if situation.is_external => Ok(RestoreMethod::BuildMembers),
        _ if situation.is_stalled => leave_stalled_restore(goal, situation),
        // Only a running server can take part in the vote, and a start settles everything else.
        _ if situation.is_unfinished && !is_running => Err(MethodRefusal::Interrupted),
        RestoreGoal::Newest if situation.is_unfinished => Ok(RestoreMethod::Resume),
        RestoreGoal::NewestBackup | RestoreGoal::Backup if situation.is_unfinished => Err(MethodRefusal::Undecided),
        RestoreGoal::Undo if situation.is_unfinished => Ok(RestoreMethod::RollBack),
        RestoreGoal::Newest => recover_newest(situation),
        RestoreGoal::NewestBackup => restore_newest_backup(situation),
        RestoreGoal::Backup => restore_backup(situation),
        RestoreGoal::Undo => undo(situation),
    }
}

/// Fails if this server has no quorum, but other servers do.
fn check_no_other_quorum(goal: RestoreGoal, situation: &RestoreSituation) -> Result<(), MethodRefusal> {
    if situation.serving.is_empty() || situation.activity == ServerActivity::Serving {
        return Ok(());
    }
    let nodes: Vec<&str> = situation.serving.iter().map(String::as_str).collect();
    Err(MethodRefusal::OthersServe { nodes: listed(&nodes), goal })
}

/// Chooses a method that needs no vote. The stalled restore is rolled back on this server first.
fn leave_stalled_restore(goal: RestoreGoal, situation: &RestoreSituation) -> Result<RestoreMethod, MethodRefusal> {
    check_no_other_quorum(goal, situation)?;
    match goal {
        RestoreGoal::Newest => recover_newest(situation),
        RestoreGoal::Undo => Ok(RestoreMethod::Reset),
        RestoreGoal::NewestBackup | RestoreGoal::Backup => Ok(RestoreMethod::Offline),
    }
}

fn recover_newest(situation: &RestoreSituation) -> Result<RestoreMethod, MethodRefusal> {
    if situation.activity == ServerActivity::Serving {
        return Err(MethodRefusal::Serving);
    }
    match situation.database {
        Some(DatabaseStanding::Unreachable) => return Err(MethodRefusal::DatabaseUnreachable),
        Some(DatabaseStanding::Current) => return Err(MethodRefusal::DatabaseCurrent),
        Some(DatabaseStanding::Diverged) => return Err(MethodRefusal::DatabaseDiverged),
        Some(DatabaseStanding::Behind) | None => {}
    }
    check_no_other_quorum(RestoreGoal::Newest, situation)?;
    if let Some(node) = &situation.fresher {
        return Err(MethodRefusal::Fresher(node.clone()));
    }
    if situation.data != LocalData::Intact || situation.has_newer_backup {
        return Ok(RestoreMethod::Offline);
    }
    let is_alone = !situation.has_peers && situation.database.is_none();
    if is_alone && situation.activity == ServerActivity::Stopped {
        return Err(MethodRefusal::Intact);
    }
    Ok(RestoreMethod::Reset)
}

/// Checks whether the running servers can restore together. On a shared database, that needs a working database.
fn can_restore_online(situation: &RestoreSituation) -> bool {
    match situation.activity {
        ServerActivity::Serving => true,
        ServerActivity::WithoutQuorum => situation.database.is_none(),
        ServerActivity::Stopped => false,
    }
}

fn restore_backup(situation: &RestoreSituation) -> Result<RestoreMethod, MethodRefusal> {
    check_no_other_quorum(RestoreGoal::Backup, situation)?;
    Ok(if can_restore_online(situation) { RestoreMethod::Online } else { RestoreMethod::Offline })
}

fn restore_newest_backup(situation: &RestoreSituation) -> Result<RestoreMethod, MethodRefusal> {
    check_no_other_quorum(RestoreGoal::NewestBackup, situation)?;
    match &situation.fresher {
        _ if situation.activity == ServerActivity::Serving => Ok(RestoreMethod::Online),
        Some(node) => Err(MethodRefusal::Fresher(node.clone())),
        // Only this method asks the servers that the backup names.
        None => Ok(RestoreMethod::Offline),
    }
}

fn undo(situation: &RestoreSituation) -> Result<RestoreMethod, MethodRefusal> {
    if situation.undo.is_some_and(|undo| undo.rejoins) {
        return Ok(RestoreMethod::OfflineUndo);
    }
    check_no_other_quorum(RestoreGoal::Undo, situation)?;
    let undo = situation.undo.ok_or(MethodRefusal::NothingToUndo)?;
    // A single server can simply put its directory back, which needs no copy of the data.
    let concerns_others = undo.was_online || situation.has_peers || situation.database.is_some();
    Ok(if can_restore_online(situation) && concerns_others {
        RestoreMethod::OnlineUndo
    } else if undo.had_peers {
        RestoreMethod::OfflineUndoAndReset
    } else {
        RestoreMethod::OfflineUndo
    })
}

impl RestoreMethod {
    /// Returns the members that this method leaves behind. The operator must agree to that.
    #[must_use]
    pub fn abandoned(self, situation: &RestoreSituation) -> &[String] {
        match self {
            Self::BuildMembers | Self::ShowUndoSteps | Self::Resume | Self::RollBack => &[],
            Self::OfflineUndo if situation.undo.is_some_and(|undo| undo.rejoins) => &[],
            _ => &situation.silent,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;
    use quorate_base::error::Diagnostic as _;

    use super::RestoreMethod::*;
    use super::*;

    const GOALS: [RestoreGoal; 3] = [RestoreGoal::Newest, RestoreGoal::Backup, RestoreGoal::Undo];

    /// A stopped member of a cluster, with intact data, after a restore of all servers.
    fn member() -> RestoreSituation {
        let undo = Some(UndoFacts { was_online: true, had_peers: true, rejoins: false });
        RestoreSituation { data: LocalData::Intact, has_peers: true, undo, ..RestoreSituation::default() }
    }

    fn running(activity: ServerActivity) -> RestoreSituation {
        RestoreSituation { activity, ..member() }
    }

    fn alone() -> RestoreSituation {
        RestoreSituation { has_peers: false, undo: Some(UndoFacts::default()), ..member() }
    }

    fn shared(database: DatabaseStanding) -> RestoreSituation {
        RestoreSituation { database: Some(database), ..alone() }
    }

    #[test]
    fn each_situation_has_a_method_or_a_refusal_for_each_goal() {
        use DatabaseStanding::{Behind, Current, Diverged, Unreachable};
        use ServerActivity::{Serving, WithoutQuorum};
        let [not_needed, has_quorum, newer, undecided, no_data, unreachable] = [
            ErrorCode::RestoreNotNeeded,
            ErrorCode::ClusterHasQuorum,
            ErrorCode::NewerDataElsewhere,
            ErrorCode::OperationUndecided,
            ErrorCode::NoEarlierData,
            ErrorCode::DatabaseUnreachable,
        ]
        .map(Err);
        let others = RestoreSituation { serving: vec!["n2".into(), "n3".into()], ..member() };
        let rejoins = Some(UndoFacts { was_online: false, had_peers: true, rejoins: true });
        let with_backup = |situation| RestoreSituation { has_newer_backup: true, ..situation };
        let with_data = |data, situation| RestoreSituation { data, ..situation };
        let unfinished = |situation| RestoreSituation { is_unfinished: true, ..situation };
        let (offline, online, undo, reset_undo) = (Ok(Offline), Ok(Online), Ok(OfflineUndo), Ok(OfflineUndoAndReset));
        let table = [
            (
                RestoreSituation { is_external: true, ..running(Serving) },
                [Ok(BuildMembers), Ok(BuildMembers), Ok(ShowUndoSteps)],
            ),
            (unfinished(running(WithoutQuorum)), [Ok(Resume), undecided, Ok(RollBack)]),
            (unfinished(member()), [undecided; 3]),
            (running(Serving), [not_needed, online, Ok(OnlineUndo)]),
            (RestoreSituation { activity: Serving, ..others.clone() }, [not_needed, online, Ok(OnlineUndo)]),
            (RestoreSituation { activity: Serving, ..alone() }, [not_needed, online, undo]),
            (RestoreSituation { activity: Serving, undo: rejoins, ..alone() }, [not_needed, online, undo]),
            (RestoreSituation { undo: None, ..running(Serving) }, [not_needed, online, no_data]),
            (RestoreSituation { activity: Serving, ..shared(Current) }, [not_needed, online, Ok(OnlineUndo)]),
            (RestoreSituation { activity: WithoutQuorum, ..shared(Unreachable) }, [unreachable, offline, undo]),
            (shared(Current), [not_needed, offline, undo]),
            (shared(Diverged), [newer, offline, undo]),
            (shared(Behind), [Ok(Reset), offline, undo]),
            (with_backup(shared(Behind)), [offline, offline, undo]),
            (with_data(LocalData::Missing, shared(Behind)), [offline, offline, undo]),
            (others.clone(), [has_quorum; 3]),
            (RestoreSituation { activity: WithoutQuorum, ..others.clone() }, [has_quorum; 3]),
            (RestoreSituation { undo: rejoins, ..others }, [has_quorum, has_quorum, undo]),
            (running(WithoutQuorum), [Ok(Reset), online, Ok(OnlineUndo)]),
            (with_backup(running(WithoutQuorum)), [offline, online, Ok(OnlineUndo)]),
            (RestoreSituation { fresher: Some("n2".into()), ..with_backup(member()) }, [newer, offline, reset_undo]),
            (alone(), [not_needed, offline, undo]),
            (with_backup(alone()), [offline, offline, undo]),
            (with_data(LocalData::Damaged, alone()), [offline, offline, undo]),
            (member(), [Ok(Reset), offline, reset_undo]),
            (RestoreSituation::default(), [offline, offline, no_data]),
        ];
        for (situation, expected) in table {
            let chosen = GOALS.map(|goal| choose(goal, &situation).map_err(|refusal| refusal.code()));
            assert_eq!(chosen, expected, "{situation:#?}");
        }
    }

    fn any_situation() -> impl Strategy<Value = RestoreSituation> {
        use DatabaseStanding::{Behind, Current, Diverged, Unreachable};
        let activity = select(&[ServerActivity::Stopped, ServerActivity::WithoutQuorum, ServerActivity::Serving][..]);
        let data = select(&[LocalData::Missing, LocalData::Damaged, LocalData::Intact][..]);
        let database = proptest::option::of(select(&[Unreachable, Current, Diverged, Behind][..]));
        (activity, data, database, any::<[bool; 5]>(), any::<Option<[bool; 3]>>()).prop_map(
            |(
                activity,
                data,
                database,
                [is_unfinished, has_peers, others_serve, has_fresher, has_newer_backup],
                undo,
            )| {
                RestoreSituation {
                    is_stalled: false,
                    is_external: false,
                    is_unfinished,
                    activity,
                    data,
                    database,
                    has_peers,
                    serving: others_serve.then(|| "n2".to_owned()).into_iter().collect(),
                    silent: Vec::new(),
                    fresher: has_fresher.then(|| "n3".to_owned()),
                    has_newer_backup,
                    undo: undo.map(|[was_online, had_peers, rejoins]| UndoFacts { was_online, had_peers, rejoins }),
                }
            },
        )
    }

    proptest! {
        #[test]
        fn recovery_without_an_argument_never_discards_newer_data(situation in any_situation()) {
            let Ok(method @ (Reset | Offline)) = choose(RestoreGoal::Newest, &situation) else { return Ok(()) };
            prop_assert!(situation.activity != ServerActivity::Serving && situation.fresher.is_none());
            prop_assert!(situation.database.is_none_or(|database| database == DatabaseStanding::Behind));
            prop_assert_eq!(method == Reset, situation.data == LocalData::Intact && !situation.has_newer_backup);
        }

        #[test]
        fn a_stalled_restore_never_waits_for_a_vote(situation in any_situation()) {
            let situation = RestoreSituation { is_unfinished: true, is_stalled: true, ..situation };
            for goal in [RestoreGoal::Newest, RestoreGoal::NewestBackup, RestoreGoal::Backup, RestoreGoal::Undo] {
                let chosen = choose(goal, &situation);
                prop_assert!(matches!(chosen, Ok(RestoreMethod::Reset | RestoreMethod::Offline) | Err(_)));
            }
        }

        #[test]
        fn newest_backup_never_replaces_a_fresher_server_after_an_outage(situation in any_situation()) {
            let chosen = choose(RestoreGoal::NewestBackup, &situation);
            if situation.fresher.is_some() && situation.activity != ServerActivity::Serving {
                prop_assert!(chosen.is_err());
            } else {
                prop_assert_eq!(chosen.is_ok(), choose(RestoreGoal::Backup, &situation).is_ok());
            }
        }

        #[test]
        fn second_cluster_is_never_created_beside_a_quorum(situation in any_situation(), goal in select(&GOALS[..])) {
            if matches!(choose(goal, &situation), Ok(Reset | Offline)) {
                prop_assert!(situation.serving.is_empty() && situation.activity != ServerActivity::Serving);
            }
        }
    }
}
