//! Compares the members while the server runs, and asks the launcher to replace this member's data if it is wrong.
//!
//! Revisions are compared regularly. Hashes are only compared during a CORRUPT alarm, after a start at which etcd has
//! skipped its own check, and before the archive leaves its timeline. Maintenance mode and members that quorate does
//! not run pause the repair, but not the marks.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::random::with_jitter;
use quorate_base::{clock, faults, log_failure};
use quorate_etcd::client::MemberHealth;
use quorate_etcd::cluster::record_file;
use quorate_etcd::compaction_hashes;
use quorate_plan::agreement::{DataDifference, PollTally, Verdict, judge_hashes};
use quorate_plan::cluster_record::DistrustCause;
use quorate_plan::doubt::{self, AgreedPoint, CompactionHash, DoubtMark};
use quorate_plan::membership::{ListedMember, quorum};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::agreement::hashes::{self, HashRequest, has_alarm};
use crate::agreement::marks;
use crate::agreement::revisions::{self, voters_of};
use crate::agreement::state::AgreementState;
use crate::cluster::reset_watch::IncarnationState;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::maintenance_mode::MaintenanceModeService;
use crate::snapshots::service::SnapshotService;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces `POLL_INTERVAL` while a difference is waiting for its proof.
const PROOF_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two comparisons of the hashes during an alarm.
const ALARM_INTERVAL: Duration = Duration::from_secs(5);
/// The time until the hashes are compared after a start, and between the attempts.
const START_COMPARISON_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of attempts to compare the hashes after a start, while the result is inconclusive.
const MAX_START_COMPARISONS: u32 = 10;
/// How long a mark waits for the recorder to store its last segment.
const RECORDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The services that the monitor works with.
pub struct MonitorInputs {
    pub snapshots: Arc<SnapshotService>,
    pub view: Arc<ViewService>,
    pub maintenance_mode: Arc<MaintenanceModeService>,
    /// True if etcd has skipped its initial corruption check.
    pub is_to_compare: bool,
}

/// What the loop remembers between its rounds.
struct Monitor {
    context: Arc<ServerContext>,
    inputs: MonitorInputs,
    tally: PollTally,
    /// The attempts that are left for the comparison after the start.
    start_comparisons: u32,
    next_start_comparison: Instant,
    next_alarm_comparison: Instant,
    /// The last compaction for which the other servers have been asked.
    last_compaction: Option<CompactionHash>,
    /// The marks to add once their members have been removed.
    on_removal: Vec<DoubtMark>,
}

fn start_comparison_interval() -> Duration {
    with_jitter(faults::tunable("QUORATE_TEST_LIVES_MS", START_COMPARISON_INTERVAL))
}

/// Compares the members until the server stops. Publishes `Outdated` to `state` if this member has to be replaced.
pub async fn run(inputs: MonitorInputs, state: watch::Sender<IncarnationState>) {
    let context = inputs.snapshots.context.clone();
    if !context.binary.datastore.is_etcd() {
        return std::future::pending().await;
    }

    let interval = faults::tunable("QUORATE_TEST_AGREEMENT_MS", POLL_INTERVAL);
    let is_suspected = context.agreement.state.borrow().record.skips_initial_check;
    let mut monitor = Monitor {
        context: context.clone(),
        tally: PollTally::default(),
        start_comparisons: if inputs.is_to_compare { MAX_START_COMPARISONS } else { 0 },
        next_start_comparison: Instant::now() + if is_suspected { Duration::ZERO } else { start_comparison_interval() },
        next_alarm_comparison: Instant::now(),
        last_compaction: None,
        on_removal: Vec::new(),
        inputs,
    };
    let mut health = context.health.clone();
    let mut agreement = context.agreement.state.subscribe();

    loop {
        let facts = health.borrow_and_update().facts().ok().cloned();
        let is_alarmed = facts.as_ref().map(has_alarm);
        let mut pause = if is_alarmed == Some(true) { interval.min(ALARM_INTERVAL) } else { with_jitter(interval) };

        if let Some(facts) = &facts {
            let verdict = Box::pin(revisions::poll(&context, facts)).await;
            let proven = monitor.tally.add(&verdict);
            if monitor.tally.is_pending() {
                pause = pause.min(PROOF_INTERVAL);
            }

            match Box::pin(monitor.act_on(facts, &verdict, &proven)).await {
                Ok(true) => _ = state.send_replace(IncarnationState::Outdated),
                Ok(false) => {}
                Err(failure) => log_failure!(warn, failure.to_report(), "cannot compare the members' data"),
            }
        }

        let was_in_doubt = agreement.borrow_and_update().is_in_doubt();
        let can_hash = facts.is_some() && !monitor.tally.is_pending();
        let needs_attention =
            |now: &AgreementState| (now.is_in_doubt() && !was_in_doubt) || (now.wants_hashes && can_hash);
        tokio::select! {
            () = sleep(pause) => {}
            Ok(()) = async { health.wait_for(|now| now.facts().ok().map(has_alarm) != is_alarmed).await.map(drop) } => {}
            Ok(()) = async { agreement.wait_for(needs_attention).await.map(drop) } => {}
        }
    }
}

impl Monitor {
    /// Acts on a poll of the revisions, of which `proven` is the part that several polls have shown. Returns true if
    /// this member's data has to be replaced now.
    async fn act_on(&mut self, facts: &MemberHealth, verdict: &Verdict, proven: &Verdict) -> Result<bool, AppError> {
        let context = &self.context.clone();
        let voters = voters_of(facts);

        let compaction = compaction_hashes::recent().pop();
        if voters.len() > 1 && std::mem::replace(&mut self.last_compaction, compaction) != compaction {
            self.inputs.view.fresh().await;
        }
        marks::learn_from_others(context, &self.inputs.view, &voters).await;
        marks::add_for_removed(context, facts, std::mem::take(&mut self.on_removal)).await;

        match proven {
            Verdict::Split(members) => context.agreement.update(|state| state.revision_split.clone_from(members)),
            Verdict::Agreed { .. } => context.agreement.update(|state| state.revision_split.clear()),
            Verdict::Unknown => false,
        };
        self.mark_outliers(facts, &voters, proven).await;

        // The hashes cannot show in which direction the revisions differ, so wait until that is proven.
        let mut hashed = None;
        if !self.tally.is_pending() && self.are_hashes_due(facts).await {
            hashed = Some(self.compare_hashes(facts, &voters).await);
        }
        self.on_removal = marks::due_on_removal(context, &self.inputs.view, &voters);

        let may_disarm = has_alarm(facts) && context.unmanaged_members().is_empty() && !verdict.has_difference();
        if may_disarm && let Some(hashed) = hashed {
            hashes::disarm_resolved_alarms(context, facts, &hashed).await?;
        }

        self.begin_repair(facts, &voters, verdict).await
    }

    async fn are_hashes_due(&mut self, facts: &MemberHealth) -> bool {
        if self.context.agreement.state.borrow().wants_hashes {
            return true;
        }

        let now = Instant::now();
        if has_alarm(facts) {
            let is_due = now >= self.next_alarm_comparison;
            if is_due {
                self.next_alarm_comparison = now + ALARM_INTERVAL;
            }
            return is_due;
        }

        let is_suspected = self.context.agreement.state.borrow().record.skips_initial_check;
        if self.start_comparisons == 0
            || now < self.next_start_comparison
            || (!is_suspected && self.inputs.maintenance_mode.pauses_repairs().await)
        {
            return false;
        }

        self.start_comparisons -= 1;
        self.next_start_comparison = now + if is_suspected { ALARM_INTERVAL } else { start_comparison_interval() };
        true
    }

    async fn compare_hashes(&mut self, facts: &MemberHealth, voters: &[ListedMember]) -> Verdict {
        let context = &self.context.clone();
        let point = AgreedPoint { revision: facts.revision, time_ms: clock::unix_millis(clock::now()) };
        let request =
            HashRequest { cluster_id: &facts.cluster_id, revision: facts.revision, size: facts.db_size.unsigned_abs() };
        let verdict = judge_hashes(
            &hashes::read_all(context, voters, request).await,
            &context.agreement.electorate(&facts.cluster_id, voters),
        );
        tracing::debug!(?verdict, "compared the hashes of the voting members");

        let is_confirmed = verdict.confirms(&facts.member_id);
        if is_confirmed {
            marks::note_agreed(context, point).await;
        }
        if is_confirmed || verdict.difference_of(&facts.member_id).is_some() {
            self.start_comparisons = 0;
            context.agreement.update_record(|record| record.skips_initial_check = false).await;
        }

        match &verdict {
            Verdict::Split(members) => context.agreement.update(|state| state.hash_split.clone_from(members)),
            Verdict::Agreed { .. } => context.agreement.update(|state| state.hash_split.clear()),
            Verdict::Unknown => false,
        };
        self.mark_outliers(facts, voters, &verdict).await;

        context.agreement.update(|state| {
            state.wants_hashes = false;
            state.last_hashes = Some((verdict.clone(), Instant::now()));
        });
        verdict
    }

    async fn mark_outliers(&self, facts: &MemberHealth, voters: &[ListedMember], proven: &Verdict) {
        for member in voters {
            let Some(difference) = proven.difference_of(&member.id) else { continue };
            if member.id == facts.member_id {
                self.mark_own(voters, member, difference).await;
            } else {
                marks::mark(&self.context, &self.inputs.view, voters, member, difference).await;
            }
        }
    }

    /// Stops the recorder, so that the mark covers its last segment, and then marks this server's member.
    async fn mark_own(&self, voters: &[ListedMember], own: &ListedMember, difference: DataDifference) {
        self.context.agreement.update(|state| state.is_contradicted = true);
        self.inputs.snapshots.archive.wait_until_not_recording(RECORDER_TIMEOUT).await;
        marks::mark(&self.context, &self.inputs.view, voters, own, difference).await;
    }

    /// Marks the data for replacement at the next start, if this member is wrong and the others can supply the data.
    async fn begin_repair(
        &self,
        facts: &MemberHealth,
        voters: &[ListedMember],
        verdict: &Verdict,
    ) -> Result<bool, AppError> {
        let context = &self.context;
        let marks = context.agreement.marks();
        let Some(own) = voters.iter().find(|member| member.id == facts.member_id) else { return Ok(false) };
        let Some(difference) = doubt::difference_of(&marks, &facts.cluster_id, &own.id) else { return Ok(false) };
        self.mark_own(voters, own, difference).await;

        // An alarm blocks all writes, including the write that ends maintenance mode.
        let is_paused = if has_alarm(facts) {
            !context.unmanaged_members().is_empty()
        } else {
            self.inputs.maintenance_mode.pauses_repairs().await
        };
        let healthy = voters.iter().filter(|member| verdict.confirms(&member.id));
        // The old data is only kept for good if the member is ahead, so that has to be settled first.
        let is_settled = difference != DataDifference::Values || verdict.difference_of(&own.id).is_none();
        if is_paused || !is_settled || healthy.count() < quorum(voters.len()) {
            return Ok(false);
        }

        marks::wait_until_stored(context).await;
        context.agreement.save().await?;

        let data = context.data.clone();
        let cause = if has_alarm(facts) { DistrustCause::CorruptAlarm } else { DistrustCause::Comparison };
        let why = format!("this member {}", difference.clause());
        blocking(move || record_file::mark_distrusted(&data, cause, &why)).await??;
        Ok(true)
    }
}
