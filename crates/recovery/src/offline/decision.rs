//! Turns an assessment into the method of `quorate restore`, or into a refusal with its causes. It changes nothing.

use std::time::Duration;

use quorate_api::recovery::{AssessRequest, BackupAccess, RecoveryAssessment};
use quorate_base::error::{Advice, AdvisedAction, AppError, ErrorCode, ErrorReport, ServiceVerb, diagnostic};
use quorate_base::text::escape_control;
use quorate_config::Config;
use quorate_plan::command::advise;
use quorate_plan::restore::intent::{RestoreEntrance, RestoreIntent, RestoreObstacle, RestoreOverride};
use quorate_plan::restore::method::{
    self, DatabaseStanding, LocalData, MethodRefusal, RestoreGoal, RestoreMethod, ServerActivity,
};
use quorate_plan::restore::survivors::BackupPosition;
use quorate_plan::restore_vote::VoteStalled;
use quorate_snapshot::catalog::describe::exact_name;

use crate::known_backups;
use crate::offline::comparison::newer_own_data;
use crate::offline::newest::{obstacles, with_override};
use crate::options::RecoveryProcess;
use crate::survivors::{self, RestoredData};

/// How long a refusal waits for the stores, which only improve its advice.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(10);

/// The data that the operator has asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestedData {
    /// The newest state, which may be this server's own data.
    Newest,
    /// The newest state in the backups, whether that is in a snapshot or in the archive.
    NewestBackup,
    /// A snapshot or a moment.
    Named(String),
    Previous,
}

impl RequestedData {
    #[must_use]
    pub const fn goal(&self) -> RestoreGoal {
        match self {
            Self::Newest => RestoreGoal::Newest,
            Self::NewestBackup => RestoreGoal::NewestBackup,
            Self::Named(_) => RestoreGoal::Backup,
            Self::Previous => RestoreGoal::Undo,
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum RestoreUsageError {
    #[error("--exclude names {0}, which this server has not recorded as another member")]
    UnknownNode(String),
    #[error("--new-identity only applies to a server that is not running")]
    NewIdentity,
    #[error("this new server is running, so it cannot take the cluster's backup settings; nothing was changed")]
    StartedEarly,
}

diagnostic! { RestoreUsageError {
    Self::UnknownNode(_) => MemberNotFound("list the servers: quorate status"),
    Self::StartedEarly => RequestRefused({
        let stop = AdvisedAction::service(ServiceVerb::Stop);
        let text = format!(
            "stop the server ({stop}), and run this command again. To restore without those settings, add --accept-loss"
        );
        Advice::new(text, [stop, AdvisedAction::repeat_with([""; 0])])
    }),
    Self::NewIdentity => Usage("omit the flag. A running cluster keeps its CAs anyway"),
}}

#[derive(Debug, thiserror::Error)]
#[error("newer data has been written since the plan was made; nothing was changed")]
struct NewerBackup;

diagnostic!(NewerBackup => NewerDataElsewhere(
    "stop any client or server that is still writing, and run this command again. To continue anyway, add --accept-loss"
));

/// What the operator has asked `quorate restore` to do.
pub struct RestoreOrder<'a> {
    pub config: &'a Config,
    pub access: &'a BackupAccess,
    pub data: &'a RequestedData,
    pub intent: RestoreIntent,
    pub process: RecoveryProcess,
    pub exclude: &'a [String],
    pub dry_run: bool,
    pub new_identity: bool,
    /// The arguments that repeat the command.
    pub arguments: Vec<String>,
}

impl RestoreOrder<'_> {
    /// Checks whether the backup replaces a cluster that nothing has ever used, so that this is a new machine. A
    /// running server keeps its CAs for a named snapshot, as RKE1 does, unless it comes from a bucket's URL.
    #[must_use]
    pub fn replaces_unused(&self, found: &RecoveryAssessment) -> bool {
        let is_other = match self.data {
            RequestedData::Previous => false,
            RequestedData::Named(_) => self.process == RecoveryProcess::Command || self.access.is_bucket_only,
            _ => found.newest.is_some() && found.newest_cluster_id != found.cluster_id,
        };
        found.is_unused && is_other && self.intent.entrance != RestoreEntrance::Rehearsal
    }

    /// Chooses the method, and adds the obstacles that the operator has accepted to the notes in `found`.
    pub async fn decide(&self, found: &mut RecoveryAssessment) -> Result<RestoreMethod, AppError> {
        if *self.data != RequestedData::Previous {
            crate::unserved::check_not_blocked(self.config)?;
        }

        let is_new = self.replaces_unused(found);
        let accepts_loss = self.intent.accepted != RestoreOverride::None;
        if is_new {
            found.situation.data = LocalData::Missing;
            found.situation.activity = ServerActivity::Stopped;
        }

        // The plan still names an excluded server that has newer data.
        let mut situation = found.situation.clone();
        situation.fresher.take_if(|node| self.exclude.contains(node));
        let chosen = method::choose(self.data.goal(), &situation);

        // The backup can name servers that this server has no record of. A mistyped name is harmless then, because the
        // real server still blocks the restore.
        let may_find_more = self.intent.stops_at(RestoreObstacle::SecondCluster)
            && matches!(chosen, Ok(RestoreMethod::Offline) | Err(MethodRefusal::Fresher(_)));
        let is_known = |node: &String| found.other_nodes.contains(node) || found.responding.contains(node);
        if !may_find_more && let Some(unknown) = self.exclude.iter().find(|node| !is_known(node)) {
            return Err(RestoreUsageError::UnknownNode(escape_control(unknown)).into());
        }

        if let Err(refusal @ MethodRefusal::NothingToUndo) = &chosen
            && let Ok(Some(advice)) = tokio::time::timeout(ADVICE_TIMEOUT, Box::pin(self.undo_from_backups())).await
        {
            return Err(ErrorReport::of(refusal).with_next(advice).into());
        }
        let method = chosen.map_err(|refusal| explain(&refusal, found, accepts_loss))?;

        // The servers that are missing from a vote may only be restarting, so not even a prompt leaves them behind.
        if situation.is_stalled && !self.dry_run && situation.silent.iter().any(|node| !self.exclude.contains(node)) {
            return Err(VoteStalled(situation.silent).into());
        }

        let notes = self.check_newest(method, found).await?;
        found.notes.extend(notes);

        // Only a stopped server can take the settings that are saved in the bucket.
        let lacks_settings = self.process == RecoveryProcess::Server && self.access.is_bucket_only && !found.uploads;
        match method {
            _ if is_new && lacks_settings && !accepts_loss => Err(RestoreUsageError::StartedEarly.into()),
            RestoreMethod::Online if self.new_identity => Err(RestoreUsageError::NewIdentity.into()),
            _ => Ok(method),
        }
    }

    /// Fails if the backups or the datastore have gained writes since the plan for `found`, for example because the old
    /// server was only stopped during the prompt. `assess` is only called if that is an obstacle.
    pub fn check_still_newest(
        &self,
        found: &RecoveryAssessment,
        assess: impl FnOnce(&AssessRequest) -> Result<RecoveryAssessment, AppError>,
    ) -> Result<(), AppError> {
        if !self.intent.stops_at(RestoreObstacle::NewerData) {
            return Ok(());
        }

        let access = self.access.clone();
        let mut now = assess(&AssessRequest { access, needs_backups: true, needs_comparison: true, is_quick: true })?;

        // An outage of the bucket is no obstacle, because the plan has already fetched the backup.
        if let Some(failure) = now.backups_failure.take()
            && matches!(failure.code, ErrorCode::SnapshotAmbiguous | ErrorCode::WrongToken)
        {
            return Err(failure.into());
        }
        if let (Some(DatabaseStanding::Behind), Some(DatabaseStanding::Unreachable)) =
            (found.situation.database, now.situation.database)
        {
            return Err(explain(&MethodRefusal::DatabaseUnreachable, &now, false).into());
        }

        let is_newer = now.newest_cluster_id != found.newest_cluster_id || now.newest_revision > found.newest_revision;
        let has_writes = now.situation.activity == ServerActivity::Serving && now.revision > found.revision;
        if has_writes || (found.newest.is_some() && now.newest.is_some() && is_newer) {
            return Err(NewerBackup.into());
        }

        // Compare the datastore with the planned backup, which the second listing may have missed.
        let planned = found.clone();
        now.newest = planned.newest;
        now.newest_cluster_id = planned.newest_cluster_id;
        now.newest_revision = planned.newest_revision;
        now.situation.has_newer_backup = planned.situation.has_newer_backup;
        let newer = newer_own_data(&self.config.data(), &now, false)?;
        if newer.is_some() && !self.config.snapshot.s3.is_past_view() { Err(NewerBackup.into()) } else { Ok(()) }
    }

    /// Advises restoring the end of the timeline that the last restore has replaced.
    async fn undo_from_backups(&self) -> Option<Advice> {
        let catalog = known_backups::locator(self.config, &self.config.data()).catalog().await.ok()?;
        let own = catalog.viewer.timeline.as_ref();
        let previous = catalog.choice.chosen()?.past.iter().find(|timeline| Some(*timeline) != own)?;
        let name = exact_name(&catalog.graph.newest_on(&catalog.facts, previous)?);
        let text = "if it was run on another server, undo it there. To restore the last backup from before it instead";
        Some(advise(text, self.config.invocation.restore_action(&[&name])))
    }

    /// Fails if quorate chooses the data for `method`, and knows of newer data or cannot rule it out. Returns the
    /// findings instead if the operator has accepted them.
    async fn check_newest(&self, method: RestoreMethod, found: &RecoveryAssessment) -> Result<Vec<String>, AppError> {
        let (data, obstacles) = match (method, self.data) {
            (RestoreMethod::Reset, RequestedData::Newest) => {
                (Some("this server's data"), Vec::from_iter(&found.own_shortfall))
            }
            (RestoreMethod::Resume, _) | (_, RequestedData::Named(_) | RequestedData::Previous) => {
                return Ok(Vec::new());
            }
            _ => (found.newest.as_deref(), obstacles(found)),
        };

        // Even a rehearsal must be able to read the backups.
        let stops = self.intent.stops_at(RestoreObstacle::NewerData)
            || (found.backups_failure.is_some() && self.intent.accepted == RestoreOverride::None);
        if !stops {
            return Ok(obstacles.iter().map(|one| one.message_with_causes()).collect());
        }
        let Some(&obstacle) = obstacles.first() else { return Ok(Vec::new()) };

        if method == RestoreMethod::Offline && self.intent.wants_newest() && found.newer_own_data.is_none() {
            // A surviving server is a better way out than accepting a loss.
            let position = BackupPosition { cluster_id: None, revision: found.newest_revision };
            let backup = RestoredData { position, is_newest: true, cas: None, servers: &[] };
            Box::pin(survivors::check(self.config, backup, self.exclude)).await?;
        }

        let Some(data) = data else { return Err(obstacle.clone().into()) };
        let args: Vec<&str> = self.arguments.iter().map(String::as_str).chain(["--accept-loss"]).collect();
        let mut report = with_override(obstacle.clone(), data, self.config.invocation.restore_action(&args));
        report.because.extend(obstacles.iter().skip(1).map(|other| format!("also, {}", other.message)));
        Err(report.into())
    }
}

/// Adds the causes that the assessment has found to a refusal.
fn explain(refusal: &MethodRefusal, found: &RecoveryAssessment, accepts_loss: bool) -> ErrorReport {
    if let (MethodRefusal::Intact, Some(shortfall), false) = (refusal, &found.own_shortfall, accepts_loss) {
        // Intact data needs no restore, so starting the server is what accepts the loss.
        return with_override(shortfall.clone(), "this server's data", AdvisedAction::service(ServiceVerb::Start));
    }
    if let (MethodRefusal::Serving, Some(lost)) = (refusal, &found.own_shortfall) {
        return lost.clone();
    }
    let causes = |failure: &ErrorReport| [vec![failure.message.clone()], failure.because.clone()].concat();
    let because = match (refusal, &found.fault, &found.backups_failure) {
        // The real error may be a wrong password or a missing database, and its advice is more specific.
        (MethodRefusal::DatabaseUnreachable, Some(fault), _) => {
            let report = ErrorReport::of(refusal);
            let next = fault.next.iter().chain(&report.next).cloned().collect::<Vec<_>>().join(". Otherwise, ");
            return ErrorReport { because: causes(fault), next: Some(next), ..report };
        }
        (MethodRefusal::Intact, _, Some(failure)) => causes(failure),
        _ => Vec::new(),
    };
    ErrorReport { because, ..ErrorReport::of(refusal) }
}
