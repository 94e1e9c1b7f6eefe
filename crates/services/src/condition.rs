//! Determines whether this server is healthy, degraded or unhealthy, and logs problems as they begin and end.
//!
//! This module collects the observations of the other services and passes them to `quorate_plan::health`, which
//! contains the rules. It uses their cached results and sends no requests to etcd or to other servers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use crate::context::ServerContext;
use chrono::{DateTime, Local};
use quorate_base::error::{ErrorCode, verbatim};
use quorate_base::{clock, faults, host};
use quorate_config::encryption::EncryptionMode;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::child::handle::ChildState;
use quorate_etcd::join_grace::{self, JOIN_GRACE_TTL};
use quorate_etcd::log_line;
use quorate_pki::{PEER_CA, SERVER_CA};
use quorate_plan::cluster_health;
use quorate_plan::condition::{HealthCondition, HealthProblem};
use quorate_plan::disk_space::disk_in_last_words;
use quorate_plan::health::{
    AbsentServers, CRASH_LOOP_WINDOW, ConfiguredServer, EncryptionMismatch, FailingClientCert, HealthAssessment,
    ServerFacts, ServerMatch, assess,
};
use quorate_snapshot::manifest::Manifest;

use crate::agreement::{marks, splits};
use crate::client_certs::ClientCertStatus;
use crate::etcd_health::EtcdHealth;
use crate::on_event::{EventHook, EventKind};
use crate::snapshots::bucket_watch::figure::at_risk;
use crate::state::ServerState;

/// If etcd takes longer than this to start, the status also explains what etcd is waiting for.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(15);

/// Assesses this server, including the problems that it observes on the other servers.
#[must_use]
pub fn assess_now(state: &ServerState) -> HealthAssessment {
    let seen = state.view.latest().map_or_default(|view| view.servers.clone());
    assess(&ServerFacts {
        servers: seen,
        incident_problems: state.incidents.problems(),
        absent_servers: absent_servers(&state.context),
        ..collect_facts(state)
    })
}

fn absent_servers(context: &ServerContext) -> Option<AbsentServers> {
    if context.external.is_some() || !context.binary.datastore.is_etcd() {
        return None;
    }
    let config = &context.config;
    let members = context.facts().ok()?.member_list;
    let present: Vec<_> = members.iter().filter_map(|member| context.directory.control_url(&member.id)).collect();
    let describe = |url: &ServerUrl| {
        let matches = match url {
            own if config.may_have_published(own) => ServerMatch::ThisServer,
            other if present.contains(other) => ServerMatch::OtherMember,
            alias if config.is_own(alias) => ServerMatch::ThisServer,
            _ => ServerMatch::Unknown,
        };
        ConfiguredServer { url: url.to_string(), is_address: url.address().is_some(), matches }
    };
    let servers: Vec<_> = config.servers.iter().map(describe).collect();

    let voters = members.iter().filter(|member| !member.is_learner).count();
    let mut founders = context.founders.lock();
    founders.take_if(|founders| voters >= *founders);
    if let Some(founders) = *founders {
        return AbsentServers::of_new_cluster(founders, voters, &servers);
    }

    let mut most = context.most_members.lock();
    *most = members.len().max(*most);
    AbsentServers::find(context.epoch, members.len(), &servers).filter(|absent| *most < absent.configured)
}

/// Assesses this server alone, without its view of the other servers. This is what it reports to them.
#[must_use]
pub fn assess_own(state: &ServerState) -> HealthAssessment {
    assess(&collect_facts(state))
}

fn collect_facts(state: &ServerState) -> ServerFacts {
    let child = state.context.child.borrow().clone();
    let health = state.context.health.borrow().clone();
    let history = state.snapshots.history();
    let failed_drill = history.unresolved_drill();
    let storage = state.storage.borrow().clone();

    // etcd's last error message is relevant until etcd serves again, or until the exit is older than
    // `CRASH_LOOP_WINDOW`.
    let has_just_ended = child.exits.last().is_some_and(|at| at.elapsed() < CRASH_LOOP_WINDOW);
    let is_relevant = has_just_ended && !matches!(child.state, ChildState::Running(_));
    let last_words = if is_relevant { child.last_exit.as_deref().and_then(disk_in_last_words) } else { None };

    let (mut not_serving, is_settling) = match why_not_serving(child.state, child.last_exit.as_deref(), &health) {
        (None, _) if state.client_urls.awaits_root_setup() => {
            (Some("authentication is being set up with root-password-file".into()), true)
        }
        (None, _) if state.client_urls.is_undecided() => {
            (Some("the URLs for clients without a certificate are still being checked".into()), true)
        }
        found => found,
    };

    let is_slow =
        child.started.and_then(|at| clock::now().duration_since(at).ok()).is_some_and(|age| age > SLOW_START_THRESHOLD);
    if let (ChildState::Starting, EtcdHealth::Unhealthy(why), true) = (child.state, &health, is_slow) {
        not_serving = Some(format!("etcd is starting, and has not passed a health check yet ({why})"));
    }
    if is_settling && state.restore.is_undecided() {
        not_serving = Some(
            "a restore of all servers is in progress; the servers are testing the restored data before they decide \
             whether to keep it"
                .into(),
        );
    }

    let contents = state.disk_sampler.cached_breakdown(&storage, &state.context.data, &state.snapshots);
    let (data_contents, snapshot_contents) = contents.map(|found| (found.data, found.snapshots)).unzip();

    let uploads = &state.snapshots.uploads;
    let s3 = state.snapshots.settings().s3;
    let wanted = uploads.active().into_iter().filter(|upload| upload.is_enabled(&s3));
    let upload = wanted.max_by_key(|upload| upload.failures);
    let bucket_prune_failure = if s3.is_on { history.bucket_prune_failure } else { None };

    let is_external = state.context.external.is_some();
    let mut external = state.context.external.as_ref().map(|service| service.facts());
    if let Some(facts) = external.as_mut().filter(|facts| facts.rollback.is_none()) {
        facts.rollback.clone_from(&state.snapshots.outlook.lock().rollback);
    }

    let mut archive = state.snapshots.archive.facts(&state.snapshots.settings());
    let view = state.view.latest();
    let mut others = view.iter().flat_map(|view| view.statuses.values());
    archive.link = archive.link.or_else(|| others.find_map(|status| status.archive.as_ref()?.link));
    if s3.is_suspended() {
        archive.suspect_folder.clone_from(&state.snapshots.suspect_folder.borrow());
    }

    let history_conflicts = state.snapshots.timelines.borrow().conflicts.clone();

    let expired_ca = if is_external { None } else { expired_ca(state) };

    // A guard in a field would be held until the whole struct is built.
    let recent_exits = state.recent_exits.lock().count_unexplained(&child, &storage);
    let key_file_failure = state.snapshots.key_file_failure.lock().clone();
    let rotation_snapshot_failure = state.snapshots.rotation_snapshot_failure.lock().clone();
    let rescued = state.rescued.borrow().clone();
    let separate_cluster = state.context.separate_cluster.lock().clone();
    let copied = state.context.copied.lock().clone();
    let root_setup_failure = state.context.root_setup.borrow().failure();
    let late_write = state.cluster.late_write.lock().clone();
    let other_life = state.incarnation.borrow().competing_cluster().cloned();

    ServerFacts {
        external,
        archive,
        history_conflicts,
        at_risk: at_risk(&state.snapshots, &state.view),
        not_serving,
        database_remedy: if let EtcdHealth::NoDatabase { next, .. } = &health { next.clone() } else { None },
        shares_database: state.context.binary.datastore.is_shared(),
        differing_copies: health.facts().map_or_default(|facts| facts.differing_copies.clone()),
        wrong_members: marks::wrong_members(&state.context),
        split_sides: splits::sides(&state.context),
        clone_url: health.facts().ok().and_then(|facts| facts.clone_url.clone()),
        is_settling,
        is_running: child.state.is_alive(),
        alarms: health.facts().map_or_default(|facts| facts.alarms.clone()),
        alarmed_nodes: alarmed_nodes(&state.context),
        quotas: quotas(state),
        db_size: state.context.db_size().map_or(0, |size| size.file),
        db_reusable: state.space.reusable_bytes(),
        reclaim_obstacle: state.space.outlook().postponed.map(|postponed| postponed.obstacle),
        db_full_in: state.space.full_in_seconds(),
        db_quota: state.context.quota(),
        recent_exits,
        last_words,
        last_exit: child.last_exit,
        failed_drill,
        snapshot_failures: history.failures,
        snapshot_failure: history.last_failure,
        upload_failures: upload.as_ref().map_or(0, |upload| upload.failures),
        upload_failure: upload.and_then(|upload| upload.last_failure),
        abandoned_upload: if s3.is_on { uploads.abandoned() } else { None },
        failed_s3_check: uploads.failed_check(&s3),
        s3_unusable: state.disk_sampler.s3_unusable(),
        snapshots_unusable: history.unusable,
        host_files: state.snapshots.host_files.facts(),
        key_file_failure,
        rotation_snapshot_failure,
        unread_recipients: unread_recipients(state),
        is_backup_key_only_here: is_backup_key_only_here(state),
        encryption_mismatch: encryption_mismatch(state),
        snapshot_age: snapshot_age(state, history.last_good.as_ref()),
        snapshot_interval: snapshot_interval(state),
        certificate: if is_external { None } else { first_expiring_certificate(state) },
        expired_ca,
        programs: failing_client_certs(state),
        refused_clients: log_line::refused_clients(),
        client_over_limit: state.client_urls.over_limit(),
        prune_failure: history.local_prune_failure.or(bucket_prune_failure),
        unserved_client_urls: state.client_urls.refusals(),
        data_contents,
        snapshot_contents,
        storage,
        kept: state.disk_sampler.retired_with_missing_writes(),
        lost_certificate: if is_external { None } else { state.disk_sampler.lost_certificate() },
        rescued,
        undecided_without: state.restore.unreachable_nodes(),
        separate_cluster,
        copied,
        unapplied_change: state.context.unapplied_change.clone(),
        lost_address: Some(state.context.config.node_ip()).filter(|own| !is_external && !host::can_listen_on(*own)),
        awaited_address: state.context.config.awaited_address(),
        root_setup_failure,
        other_life,
        late_write: late_write.map(|write| write.finding(clock::unix_millis(clock::now()))),
        others_serve: state.view.latest().is_some_and(|view| cluster_health::others_serve(&view.servers)),
        servers: Vec::new(),
        absent_servers: None,
        incident_problems: Vec::new(),
        heartbeat: Duration::from_millis(state.context.config.cluster_timing().0.into()),
        etcd_dir: state.context.data.etcd(),
        data_dir: state.context.data.root().to_path_buf(),
        invocation: state.context.config.invocation.clone(),
    }
}

fn unread_recipients(state: &ServerState) -> Option<String> {
    state.snapshots.settings().encryption.unread_recipients().map(ToString::to_string)
}

fn is_backup_key_only_here(state: &ServerState) -> bool {
    let settings = state.snapshots.settings();
    let context = &state.context;

    // The token of an external etcd's server never encrypts host files, unless it is configured.
    let encrypts_files = settings.host_files.is_some_and(|paths| !paths.is_empty())
        && !quorate_snapshot::host_files::protect::has_generated_token(&context.config);
    (settings.encryption.mode == EncryptionMode::Token || encrypts_files)
        && settings.encryption.recipients.is_empty()
        && settings.encryption.unread_recipients().is_none()
        && !context.copied_tokens.contains(&context.token.password())
}

fn encryption_mismatch(state: &ServerState) -> Option<EncryptionMismatch> {
    let own_mode = state.snapshots.settings().encryption.mode.word();
    let view = state.view.latest()?;
    view.statuses.values().find_map(|status| {
        // Earlier versions of quorate report nothing, and never encrypt.
        let mode = status.encryption.as_ref().map_or(EncryptionMode::Off.word(), |theirs| &theirs.mode);
        (mode != own_mode).then(|| EncryptionMismatch { node: status.node.clone(), mode: mode.to_owned(), own_mode })
    })
}

/// Returns the age of the newest good snapshot in seconds. The age is capped at the server's uptime, because a server
/// that has just started has had no chance to take a snapshot.
fn snapshot_age(state: &ServerState, last_good: Option<&Manifest>) -> u64 {
    let now = clock::now();
    let since = |at: SystemTime| now.duration_since(at).unwrap_or_default().as_secs();
    let last = last_good.and_then(|manifest| clock::parse_rfc3339(&manifest.created)).map_or(u64::MAX, since);
    last.min(since(state.context.started))
}

fn snapshot_interval(state: &ServerState) -> Option<u64> {
    let settings = state.snapshots.settings();
    settings.schedule.as_ref()?.interval(&DateTime::<Local>::from(clock::now()))
}

/// Returns the servers that each active alarm names. It leaves out the members that have been removed.
fn alarmed_nodes(context: &ServerContext) -> BTreeMap<String, Vec<String>> {
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let Ok(facts) = context.facts() else { return nodes };

    for member in &facts.member_list {
        for alarmed in facts.alarmed_members.iter().filter(|alarmed| alarmed.id == member.number()) {
            nodes.entry(alarmed.alarm.clone()).or_default().push(context.node_of(member));
        }
    }
    nodes
}

fn quotas(state: &ServerState) -> BTreeMap<String, u64> {
    let view = state.view.latest();
    let others = view.iter().flat_map(|view| view.statuses.values());
    let others = others.filter_map(|other| Some((other.node.clone(), other.setup.as_ref()?.quota?)));
    others.chain([(state.context.config.node_name.clone(), state.context.quota())]).collect()
}

fn expired_ca(state: &ServerState) -> Option<String> {
    let certificates = state.certificates.borrow();
    let mut cas = certificates.iter().filter(|expiry| [SERVER_CA, PEER_CA].contains(&expiry.name));
    cas.find(|ca| ca.not_after <= clock::now()).map(|ca| ca.name.to_owned())
}

/// Returns the name and the remaining days of the certificate that expires first, unless an expired CA is reported.
fn first_expiring_certificate(state: &ServerState) -> Option<(String, u64)> {
    if expired_ca(state).is_some() {
        return None;
    }

    let certificates = state.certificates.borrow();
    let first = certificates.iter().min_by_key(|expiry| expiry.not_after)?;
    Some((first.name.to_owned(), first.days_left().unwrap_or(0)))
}

fn failing_client_certs(state: &ServerState) -> Vec<FailingClientCert> {
    let failing = |seen: &ClientCertStatus| {
        let (why, next) = seen.failure.clone()?;
        let left = seen.not_after.map(|end| clock::days_until(end).unwrap_or(0));
        Some(FailingClientCert { name: seen.name.clone(), why, next, days_left: left })
    };
    state.client_certs.statuses().iter().filter_map(failing).collect()
}

/// Returns why etcd is not serving, if it is not, and whether that is expected to resolve without an operator.
fn why_not_serving(state: ChildState, last_exit: Option<&str>, health: &EtcdHealth) -> (Option<String>, bool) {
    match (state, health) {
        (ChildState::Backoff | ChildState::Failed, _) => {
            let exit = last_exit.unwrap_or("an unknown exit status");
            (Some(format!("etcd exited unexpectedly with {exit}; it will be restarted soon")), false)
        }
        (ChildState::Running(_), EtcdHealth::Healthy(_)) => (None, false),
        (_, EtcdHealth::Learner) => (Some("this member is a learner and does not vote yet".into()), true),
        (ChildState::Running(_), EtcdHealth::Unhealthy(why))
        | (ChildState::Starting | ChildState::Running(_), EtcdHealth::NoDatabase { why, .. }) => {
            (Some(why.clone()), false)
        }
        (ChildState::Running(_), EtcdHealth::Unknown) => (Some("etcd has not been checked yet".into()), true),
        (state, _) => (Some(format!("etcd is {}", state.word())), true),
    }
}

/// How long a problem must last before the `on-event` command is run, so that an ordinary restart does not trigger it.
const EVENT_DELAY: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
struct LoggedProblem {
    problem: HealthProblem,
    since: Instant,
    /// True if the `on-event` command was notified of the problem.
    is_reported: bool,
    /// False while the warning is postponed, because a join explains the problem.
    is_logged: bool,
}

/// Checks whether a join can explain a problem with `code` that has lasted for `age`. The age is limited, because a
/// join that keeps failing would extend the grace period forever.
fn is_expected_during_join(code: ErrorCode, age: Duration) -> bool {
    use ErrorCode::{LauncherUnreachable, LearnerPresent, MemberUnreachable, NoFailureTolerated};

    matches!(code, LauncherUnreachable | LearnerPresent | MemberUnreachable | NoFailureTolerated)
        && age < JOIN_GRACE_TTL
}

/// Tracks the problems that were logged, so that each is logged once when it begins and once when it is resolved.
#[derive(Debug, Default)]
pub struct LoggedProblems(Vec<LoggedProblem>);

impl LoggedProblems {
    /// Logs new and resolved problems, except those that the health monitor already logs. Problems that last long
    /// enough are also sent to `events`.
    pub fn update(&mut self, found: &HealthAssessment, events: &EventHook) {
        let now = clock::monotonic();
        let (resolved, known): (Vec<_>, Vec<_>) = std::mem::take(&mut self.0)
            .into_iter()
            .partition(|logged| found.problems.iter().all(|problem| !problem.is_same(&logged.problem)));
        let (hidden, resolved): (Vec<_>, Vec<_>) =
            resolved.into_iter().partition(|logged| found.cannot_observe(logged.problem.code));

        for LoggedProblem { problem, is_reported, is_logged, .. } in resolved {
            if is_reported {
                events.send_problem_event(EventKind::ProblemEnded, &problem);
            }
            if is_logged && problem.code != ErrorCode::EtcdNotServing {
                tracing::info!(code = problem.code.name(), "problem resolved");
            }
        }

        self.0 = hidden;
        let event_after = faults::tunable("QUORATE_TEST_EVENT_MS", EVENT_DELAY);
        for problem in &found.problems {
            let before = known.iter().find(|logged| logged.problem.is_same(problem));
            let since = before.map_or(now, |logged| logged.since);
            let was_reported = before.is_some_and(|logged| logged.is_reported);
            let is_reported = was_reported || now.duration_since(since) >= event_after;
            if is_reported && !was_reported {
                events.send_problem_event(EventKind::ProblemBegan, problem);
            }

            let was_logged = before.is_some_and(|logged| logged.is_logged);
            let is_expected =
                join_grace::is_active() && is_expected_during_join(problem.code, now.duration_since(since));
            let is_logged = was_logged || !is_expected;
            self.0.push(LoggedProblem { problem: problem.clone(), since, is_reported, is_logged });

            if was_logged || problem.code == ErrorCode::EtcdNotServing {
                continue;
            }

            let code = problem.code.name();
            let next = problem.next.as_deref().map(verbatim);
            let message = &problem.message;
            if is_expected {
                tracing::debug!(code, "{message}");
            } else if problem.condition == HealthCondition::Unhealthy {
                tracing::error!(code, next, "{message}");
            } else {
                tracing::warn!(code, next, "{message}");
            }
        }
    }
}

/// How often the launcher assesses the server for the log and the service manager.
pub const ASSESSMENT_INTERVAL: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_only_postpones_its_own_problems_and_not_forever() {
        assert!(is_expected_during_join(ErrorCode::NoFailureTolerated, Duration::ZERO));
        assert!(!is_expected_during_join(ErrorCode::NoFailureTolerated, JOIN_GRACE_TTL));
        assert!(!is_expected_during_join(ErrorCode::DiskFull, Duration::ZERO));
    }
}
