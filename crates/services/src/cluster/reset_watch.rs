//! Detects, while this server runs, that its cluster has been reset or restored on another server.
//!
//! A reset can happen at any time and starts a new incarnation of the cluster. Without this check, a server that is
//! still in the previous incarnation would wait for a quorum forever.
//!
//! Conversely, this server may keep its quorum while a partitioned server is reset. It therefore records its quorum
//! regularly in `cluster.json`, so that this side keeps its data when it next starts (see `quorate_plan::rejoin`).
//!
//! This task never replaces data itself. It publishes an `IncarnationState`, and the launcher acts on that.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::random::with_jitter;
use quorate_base::{clock, faults, log_failure};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::membership::ListedMember;
use quorate_plan::rejoin;
use quorate_plan::rejoin::{DivergedCluster, LocalMemberState, RejoinDecision, SurveyAnswer, SurveyRequest};
use quorate_recovery::survey;
use quorate_recovery::survey::ClusterSurvey;
use tokio::sync::watch;

use crate::cluster::service::ClusterService;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;

/// Interval between surveys while every known server is a member that is serving.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between surveys while any server is missing, because it may be serving another incarnation.
const URGENT_SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// How often the quorum is recorded while clients are writing. Writes that were acknowledged after the last record are
/// detected from the WAL (see `updated_from_wal` in `quorate_plan::incarnation`).
const QUORUM_INTERVAL: Duration = Duration::from_secs(2);
/// How often the quorum is recorded while no client is writing.
const IDLE_QUORUM_INTERVAL: Duration = Duration::from_secs(30);
/// How long a shutdown waits to confirm the quorum one last time.
const LAST_QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether this server belongs to the current incarnation of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum IncarnationState {
    /// This server is in the current incarnation, as far as the last survey shows.
    #[default]
    Present,
    /// This server must not continue with its data. Either it has no quorum and a start would reject the data, or the
    /// data differs from the other voters' data.
    Outdated,
    /// This server continues with its data while other servers serve a different incarnation. An operator must choose
    /// between the two.
    OtherServes(DivergedCluster),
}

impl IncarnationState {
    /// Returns the initial state. `other` is the competing incarnation that the startup survey found, if any.
    #[must_use]
    pub fn at_start(other: Option<DivergedCluster>) -> Self {
        other.map_or(Self::Present, Self::OtherServes)
    }

    /// Returns the competing incarnation, if other servers are serving one.
    #[must_use]
    pub fn competing_cluster(&self) -> Option<&DivergedCluster> {
        match self {
            Self::OtherServes(other) => Some(other),
            Self::Present | Self::Outdated => None,
        }
    }

    /// Returns the URLs that clients should use: this server's URL `first`, followed by the URLs of the other voters.
    /// `own` is this server's member ID. Servers of a competing incarnation are omitted, so that clients do not read or
    /// write there.
    #[must_use]
    pub fn client_urls(
        &self,
        context: &ServerContext,
        first: String,
        own: &str,
        members: &[ListedMember],
    ) -> Vec<String> {
        let has_left = |member: &ListedMember| {
            self.competing_cluster().is_some_and(|other| other.nodes.contains(&context.node_of(member)))
        };
        // A member that has not been adopted may not accept the launcher's certificate, or may not use TLS at all.
        let unmanaged = context.directory.unmanaged();
        let is_usable = |member: &ListedMember| !member.is_learner && !unmanaged.contains_key(&member.id);
        let others = members.iter().filter(|member| member.id != own && is_usable(member) && !has_left(member));
        let mut urls = vec![first];
        for url in others.flat_map(|member| &member.client_urls) {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }
}

/// Records the quorum and surveys the other servers until the server stops, and publishes the result to `state`.
pub async fn run(view: Arc<ViewService>, state: watch::Sender<IncarnationState>) {
    tokio::select! {
        () = Box::pin(record_quorum_periodically(view.cluster.clone())) => {}
        () = Box::pin(watch_incarnations(&view, state)) => {}
    }
}

/// Regularly records that the cluster has a quorum. This only matters with several members, because one of them may be
/// reset while it is cut off from the rest.
async fn record_quorum_periodically(service: Arc<ClusterService>) {
    if service.context.binary.datastore.is_shared() {
        // All servers of a shared database see the same state, so there is nothing to record.
        return std::future::pending().await;
    }

    let interval = faults::tunable("QUORATE_TEST_QUORUM_MS", QUORUM_INTERVAL);
    let mut etcd = None;
    let mut last = None;
    loop {
        tokio::time::sleep(interval).await;
        let Some(facts) = service.facts().ok().filter(|facts| facts.members > 1) else { continue };

        // Take the time before the request, because the quorum may be lost while the request is in flight.
        let at = clock::unix_seconds(clock::now());
        let asked = clock::monotonic();

        if etcd.is_none() {
            etcd = service.context.etcd().await.ok();
        }
        let Some(client) = &mut etcd else { continue };
        let Ok(revision) = client.revision().await else {
            etcd = None;
            continue;
        };

        let is_recent = |(before, then): (i64, Instant)| before == revision && then.elapsed() < IDLE_QUORUM_INTERVAL;
        if last.is_some_and(is_recent) {
            continue;
        }

        let Ok(applied) = client.report().await.map(|report| report.raft_applied_index) else { continue };
        match record_quorum(&service.context, facts.cluster_id, (at, applied), Vec::new()).await {
            Ok(()) => last = Some((revision, asked)),
            // The task that writes the cluster record already reports problems with that file.
            Err(failure) => tracing::debug!(error = %failure.to_report(), "cannot record that the cluster has quorum"),
        }
    }
}

/// Records the quorum one last time before etcd is stopped. The next start can then tell how long this server was down,
/// and that all writes acknowledged here belong to this cluster.
pub async fn record_quorum_before_stop(context: &ServerContext) {
    let Some(facts) = context.facts().ok().filter(|facts| facts.members > 1) else { return };
    if context.binary.datastore.is_shared() {
        return;
    }
    let confirmed = confirm_quorum(context, facts.cluster_id, Vec::new());
    match tokio::time::timeout(LAST_QUORUM_TIMEOUT, confirmed).await {
        Ok(Ok(())) => {}
        // This is expected if the other servers are stopping at the same time.
        Ok(Err(failure)) => tracing::debug!(error = %failure.to_report(), "cannot record the time of the last quorum"),
        Err(_) => tracing::debug!("the cluster no longer has quorum"),
    }
}

/// Confirms the quorum with a linearizable read, and records the time.
async fn confirm_quorum(context: &ServerContext, cluster_id: String, later: Vec<String>) -> Result<(), AppError> {
    let at = clock::unix_seconds(clock::now());
    let mut client = context.etcd().await?;
    // The read is linearizable, so it proves that there is a quorum.
    client.revision().await?;
    let applied = client.report().await?.raft_applied_index;
    record_quorum(context, cluster_id, (at, applied), later).await
}

async fn record_quorum(
    context: &ServerContext,
    cluster_id: String,
    (at, applied): (u64, u64),
    later: Vec<String>,
) -> Result<(), AppError> {
    let data = context.data.clone();
    Ok(blocking(move || record_file::record_quorum(&data, &cluster_id, at, Some(applied), &later)).await??)
}

async fn watch_incarnations(view: &ViewService, state: watch::Sender<IncarnationState>) {
    let service = &view.cluster;
    let mut health = service.context.health.clone();
    let usual = faults::tunable("QUORATE_TEST_LIVES_MS", SURVEY_INTERVAL);
    let mut last_logged: Option<Instant> = None;
    let mut last_survey = clock::monotonic();

    loop {
        let has_quorum = health.borrow_and_update().facts().is_ok();
        let interval = if has_quorum { usual.min(URGENT_SURVEY_INTERVAL) } else { URGENT_SURVEY_INTERVAL };
        tokio::select! {
            () = tokio::time::sleep(with_jitter(interval)) => {}
            () = service.callers.wait_for_new() => {}
            changed = health.wait_for(|health| health.facts().is_ok() != has_quorum) => match changed {
                Ok(_) => continue,
                Err(_) => return,
            },
        }

        let has_conflict = state.borrow().competing_cluster().is_some();
        let is_due = !has_quorum || has_conflict || last_survey.elapsed() >= usual || is_server_missing(view).await;
        if !is_due {
            continue;
        }
        last_survey = clock::monotonic();

        let is_repeated = last_logged.is_some_and(|at| at.elapsed() < SURVEY_INTERVAL);
        if !is_repeated {
            last_logged = Some(last_survey);
        }
        let config = &service.context.config;
        let survey = if is_repeated { ClusterSurvey::repeated(config) } else { ClusterSurvey::new(config) };
        let found = survey_with(service, has_quorum, survey).await;

        // Another task may have asked for the data to be replaced in the meantime.
        state.send_if_modified(|state| {
            let is_new = *state != found && *state != IncarnationState::Outdated;
            if is_new {
                *state = found;
            }
            is_new
        });
    }
}

/// Checks whether a server that this server knows of is not serving as a member, so that it may be serving elsewhere.
async fn is_server_missing(view: &ViewService) -> bool {
    let service = &view.cluster;
    let has_silent_member = view.latest().is_some_and(|seen| seen.members().any(|member| !member.serves()));
    if has_silent_member || !service.callers.urls().is_empty() {
        return true;
    }

    let Some(record) = load_cluster_record(service).await else { return false };
    // A single entry in `server` leads to the cluster that this server was meant to join.
    let configured = service.context.config.servers.len();
    !record.former_servers.is_empty() || (configured > 0 && record.member_count() < configured.max(2))
}

/// Loads the cluster record. Read errors are ignored here because they are reported elsewhere.
async fn load_cluster_record(service: &ClusterService) -> Option<ClusterRecord> {
    let data = service.context.data.clone();
    blocking(move || record_file::load(&data)).await.ok()?.ok()?
}

/// Surveys the other servers once, and returns the resulting state. `has_quorum` is true if this server currently has a
/// quorum. Returns `Present` if the cluster record or the WAL cannot be read.
pub async fn survey_once(service: &ClusterService, has_quorum: bool) -> IncarnationState {
    survey_with(service, has_quorum, ClusterSurvey::new(&service.context.config)).await
}

/// Returns the cluster ID from a linearizable read, or `None` if that fails.
async fn served_cluster_id(context: &ServerContext) -> Option<String> {
    Some(context.etcd().await.ok()?.head().await.ok()?.cluster_id)
}

async fn store_rivals(service: &ClusterService, rivals: Vec<String>) {
    let data = service.context.data.clone();
    let store =
        move || record_file::change(&data, |record| Ok::<_, AppError>(Some(ClusterRecord { rivals, ..record })));
    if let Err(failure) = blocking(store).await.unwrap_or_else(|error| Err(error.into())) {
        log_failure!(warn, failure.to_report(), "cannot record the servers of the other cluster");
    }
}

async fn survey_with(service: &ClusterService, has_quorum: bool, mut survey: ClusterSurvey) -> IncarnationState {
    let config = &service.context.config;
    let data = &service.context.data;
    let Some(record) = load_cluster_record(service).await else { return IncarnationState::Present };

    let servers = survey::other_servers(config, Some(&record));
    let former = survey::former_servers(&record);
    let callers = service.callers.urls();
    if servers.is_empty() && former.is_empty() && callers.is_empty() {
        return IncarnationState::Present;
    }

    // The end of the WAL is only compared if there is no quorum.
    let Ok(own) = survey::own_member(data, &record, !has_quorum).await else { return IncarnationState::Present };
    if !has_quorum && faults::point("survey::wal_read").is_err() {
        return IncarnationState::Present;
    }

    let control_url = if has_quorum { service.control_url().map(|url| url.to_string()) } else { None };
    let request = SurveyRequest { control_url, ..SurveyRequest::of(&record.member_id, &own) };
    let unknown: Vec<ServerUrl> =
        callers.iter().filter(|url| !servers.contains(url) && !former.contains(url)).cloned().collect();
    let mut of_unknown = ClusterSurvey::repeated(config);
    tokio::join!(
        survey.query(data, &servers, &former, &request, |_| false),
        of_unknown.query(data, &[], &unknown, &request, |_| false)
    );

    // A copy of a shared database follows a restore before its record does.
    let is_shared = service.context.binary.datastore.is_shared();
    let followed = if is_shared && has_quorum { served_cluster_id(&service.context).await } else { None };
    let is_followed = |answer: &SurveyAnswer| followed.as_ref() == Some(&answer.cluster_id);

    for url in &callers {
        let answer = survey.answer_at(url).or(of_unknown.answer_at(url));
        if answer.is_none_or(|answer| !answer.has_quorum || answer.cluster_id == own.cluster_id || is_followed(answer))
        {
            service.callers.remove(url);
        }
    }

    // The status advises `--rejoin`, which runs while this server is stopped.
    let rivals: Vec<String> =
        service.callers.urls().iter().filter(|url| unknown.contains(url)).map(ToString::to_string).collect();
    if !rivals.is_empty() && rivals != record.rivals {
        store_rivals(service, rivals).await;
    }

    // A server that this server does not know is reported, but never makes it give up its data.
    let answers = survey.answers();
    let mut all_answers = [answers.clone(), of_unknown.answers()].concat();
    all_answers.retain(|answer| answer.cluster_id == own.cluster_id || !is_followed(answer));
    let mut other = DivergedCluster::of(&own, &all_answers);
    other.lacks_quorum &= !has_quorum;

    if has_quorum && !other.later.is_empty() {
        // The quorum is confirmed after the other servers have answered, so it is later than their reset even if the
        // clocks disagree.
        let confirmed = confirm_quorum(&service.context, record.cluster_id.clone(), other.later.clone());
        if let Err(failure) = confirmed.await {
            log_failure!(warn, failure.to_report(), "cannot record that this cluster had a quorum after the reset");
        }
    }

    // On a shared database, a restart would not ask the other servers, and the engine itself switches to newer data.
    if !has_quorum && !is_shared && rejoin::decide(&own, &answers) != RejoinDecision::Start {
        // etcd may have caught up during the survey. The other servers have then seen it apply entries that its WAL
        // lacked before, which must not make the data look like an old copy. The commit index stays as it was, because
        // it must not be newer than the answers.
        let Ok(now) = survey::own_member(data, &record, true).await else { return IncarnationState::Present };
        match rejoin::decide(&LocalMemberState { last_entry: now.last_entry, ..own }, &answers) {
            RejoinDecision::Start => {}
            // etcd has begun to serve during the survey, and a serving side is never stopped for another side.
            RejoinDecision::Conflict(_) if service.facts().is_ok() => {}
            _ => return IncarnationState::Outdated,
        }
    }

    if other.nodes.is_empty() { IncarnationState::Present } else { IncarnationState::OtherServes(other) }
}
