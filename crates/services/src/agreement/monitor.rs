//! Compares the members while the server runs, and asks the launcher to replace this member's data if it is wrong.
//!
//! Revisions are compared regularly, and so are the hashes of compactions. New hashes are only computed during a
//! CORRUPT alarm, after a start at which etcd has skipped its own check, after a member has copied a small database,
//! and before the archive leaves its timeline. Maintenance mode and members that quorate does not run pause the repair,
//! but not the marks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::random::with_jitter;
use quorate_base::{clock, faults, log_failure};
use quorate_etcd::client::MemberHealth;
use quorate_etcd::cluster::record_file;
use quorate_plan::agreement::{
    DataDifference, Electorate, PollTally, RevisionReading, Verdict, judge_hashes, judge_revisions, may_disarm,
};
use quorate_plan::cluster_record::DistrustCause;
use quorate_plan::doubt::{self, AgreedPoint, DoubtMark};
use quorate_plan::membership::{ListedMember, quorum};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::agreement::compactions::CompactionJudge;
use crate::agreement::hashes::{self, HashRequest, has_alarm};
use crate::agreement::revisions::{self, voters_of};
use crate::agreement::state::AgreementState;
use crate::agreement::witnesses::{self, HashedRevision};
use crate::agreement::{marks, splits};
use crate::cluster::reset_watch::IncarnationState;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::maintenance_mode::MaintenanceModeService;
use crate::members::leader;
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

/// A copy has the members compute a hash if its database uses at most this many bytes, which takes about 0.1 seconds.
const MAX_INTRODUCED_BYTES: i64 = 64 << 20;
/// The number of times that a copy does so for each member, if the hashes cannot be compared.
const MAX_INTRODUCTIONS: u32 = 3;
/// The number of polls after a change of the members that follow each other quickly, because a new member takes a
/// moment to respond.
const QUICK_POLLS: u32 = 5;
/// How long the other servers leave it to a marked leader's own server to move the leadership.
const LEADER_MOVE_DELAY: Duration = Duration::from_secs(3);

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
    compactions: CompactionJudge,
    /// How often this member has asked for hashes in order to agree with each other member, since it was last copied.
    introductions: (u64, BTreeMap<String, u32>),
    /// Since when the leader has been a marked member.
    marked_leader_since: Option<Instant>,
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
    tokio::join!(witnesses::record_copies(&context), Box::pin(keep_comparing(inputs, state)));
}

/// Returns the facts whose change calls for a comparison at once.
fn watched(facts: &MemberHealth) -> (bool, Vec<ListedMember>, String) {
    (has_alarm(facts), voters_of(facts), facts.leader_id.clone())
}

async fn keep_comparing(inputs: MonitorInputs, state: watch::Sender<IncarnationState>) {
    let context = inputs.snapshots.context.clone();
    let interval = faults::tunable("QUORATE_TEST_AGREEMENT_MS", POLL_INTERVAL);
    let is_suspected = context.agreement.state.borrow().record.skips_initial_check;
    let mut monitor = Monitor {
        context: context.clone(),
        tally: PollTally::default(),
        start_comparisons: if inputs.is_to_compare { MAX_START_COMPARISONS } else { 0 },
        next_start_comparison: Instant::now() + if is_suspected { Duration::ZERO } else { start_comparison_interval() },
        next_alarm_comparison: Instant::now(),
        compactions: CompactionJudge::default(),
        introductions: (0, BTreeMap::new()),
        marked_leader_since: None,
        on_removal: Vec::new(),
        inputs,
    };
    let mut health = context.health.clone();
    let mut agreement = context.agreement.state.subscribe();
    let mut known_voters = Vec::new();
    let mut quick_polls = 0;

    loop {
        let facts = health.borrow_and_update().facts().ok().cloned();
        let seen = facts.as_ref().map(watched);
        let mut pause =
            if facts.as_ref().is_some_and(has_alarm) { interval.min(ALARM_INTERVAL) } else { with_jitter(interval) };

        if let Some(facts) = &facts {
            match Box::pin(monitor.compare(facts)).await {
                Ok(true) => _ = state.send_replace(IncarnationState::Outdated),
                Ok(false) => {}
                Err(failure) => log_failure!(warn, failure.to_report(), "cannot compare the members' data"),
            }

            let voters = voters_of(facts);
            if std::mem::replace(&mut known_voters, voters.clone()) != voters {
                quick_polls = QUICK_POLLS;
            }
            quick_polls = quick_polls.saturating_sub(1);

            let awaits_member = quick_polls > 0 && monitor.strangers(facts).next().is_some();
            if monitor.tally.is_pending() || awaits_member {
                pause = pause.min(PROOF_INTERVAL);
            } else if monitor.marked_leader_since.is_some() {
                pause = pause.min(LEADER_MOVE_DELAY);
            }
        }

        let was_in_doubt = agreement.borrow_and_update().is_in_doubt();
        let can_hash = facts.is_some() && !monitor.tally.is_pending();
        let needs_attention =
            |now: &AgreementState| (now.is_in_doubt() && !was_in_doubt) || (now.wants_hashes && can_hash);
        tokio::select! {
            () = sleep(pause) => {}
            Ok(()) = async { health.wait_for(|now| now.facts().ok().map(watched) != seen).await.map(drop) } => {}
            Ok(()) = async { agreement.wait_for(needs_attention).await.map(drop) } => {}
        }
    }
}

impl Monitor {
    /// Compares the members once, and acts on the result. Returns true if this member's data has to be replaced now.
    async fn compare(&mut self, facts: &MemberHealth) -> Result<bool, AppError> {
        let context = &self.context.clone();
        let view = &self.inputs.view.clone();
        let voters = voters_of(facts);

        context.agreement.update_record(|record| record.follow_cluster(&facts.cluster_id)).await;

        let before = witnesses::copy_count(context).await;
        let readings = Box::pin(revisions::read(context, facts)).await;
        witnesses::note_revisions(context, before, facts, &readings).await;

        let judge = |electorate: &Electorate| judge_revisions(&readings, electorate);
        let verdict = witnesses::judge_evidence(context, view, &facts.cluster_id, &voters, judge).await;
        revisions::note_verdict(context, facts, &verdict);
        let proven = self.tally.add(&verdict);

        // Judge the compactions before any later agreement is recorded.
        if has_alarm(facts) {
            view.fresh().await;
        }
        let compactions = Box::pin(self.compactions.judge(context, view, facts)).await;

        marks::learn_from_others(context, view, &voters).await;
        marks::add_for_removed(context, facts, std::mem::take(&mut self.on_removal)).await;
        if Box::pin(marks::add_for_missed_removals(context, view, facts, &voters)).await {
            splits::learn_from_others(context, facts).await;
        }

        self.act_on(facts, &proven, DataDifference::Ahead).await;
        // A hash cannot show in which direction the revisions differ, so wait until that is proven.
        let mut hashed = None;
        if !self.tally.is_pending() {
            for difference in &compactions.differences {
                self.act_on(facts, difference, DataDifference::Values).await;
            }
            if self.are_hashes_due(facts).await || self.wants_introduction(facts, &readings) {
                hashed = Some(self.compare_hashes(facts, readings.get(&facts.member_id)).await);
            }
        }

        self.on_removal = marks::due_on_removal(context, splits::open_split(context, facts).as_ref(), &voters);
        Box::pin(self.depose_marked_leader(facts)).await;

        let is_undisputed =
            !verdict.has_difference() && !compactions.awaits_original && splits::open_split(context, facts).is_none();
        if has_alarm(facts)
            && is_undisputed
            && context.unmanaged_members().is_empty()
            && let Some(hashed) = hashed
            && may_disarm(&hashed, &witnesses::electorate(context, &facts.cluster_id, &voters), readings.keys())
        {
            hashes::disarm_alarms(context).await?;
        }

        self.begin_repair(facts, &voters, &verdict).await
    }

    /// Returns the voters with which this member has yet to agree, if it is a copy of a small database. Otherwise it
    /// could not help to convict them until a compaction has passed the copied data. During a split, the size does not
    /// matter, because the operator has to know which side the copy is on.
    fn strangers(&self, facts: &MemberHealth) -> impl Iterator<Item = String> + use<> {
        let agreement = &self.context.agreement;
        let is_unplaced =
            splits::open_split(&self.context, facts).is_some_and(|split| !split.involves(&facts.member_id));
        let may_hash = facts.db_in_use <= MAX_INTRODUCED_BYTES || is_unplaced;
        let copy = if may_hash { agreement.status().copy } else { None };
        let is_stranger = |id: &String| {
            *id != facts.member_id
                && !agreement.is_marked(id)
                && copy.as_ref().is_some_and(|copy| !copy.same_hashes.contains_key(id))
        };
        voters_of(facts).into_iter().map(|voter| voter.id).filter(is_stranger).collect::<Vec<_>>().into_iter()
    }

    /// Checks whether one of the [`Self::strangers`] has responded, and has not been asked too often.
    fn wants_introduction(&mut self, facts: &MemberHealth, responding: &BTreeMap<String, RevisionReading>) -> bool {
        let copies = self.context.agreement.follow_copies();
        if self.introductions.0 != copies {
            self.introductions = (copies, BTreeMap::new());
        }

        let mut is_wanted = false;
        for id in self.strangers(facts).filter(|id| responding.contains_key(id)) {
            let attempts = self.introductions.1.entry(id).or_default();
            is_wanted |= *attempts < MAX_INTRODUCTIONS;
            *attempts = attempts.saturating_add(1);
        }
        is_wanted
    }

    /// Moves the leadership away from a marked member, so that no other member copies its data.
    async fn depose_marked_leader(&mut self, facts: &MemberHealth) {
        if !self.context.agreement.is_marked(&facts.leader_id) {
            self.marked_leader_since = None;
            return;
        }

        let since = *self.marked_leader_since.get_or_insert_with(Instant::now);
        if (facts.is_leader || since.elapsed() >= LEADER_MOVE_DELAY)
            && let Err(error) = leader::move_from_marked(&self.context).await
        {
            tracing::debug!(%error, "cannot move the leadership away from a member with wrong data");
        }
    }

    async fn are_hashes_due(&mut self, facts: &MemberHealth) -> bool {
        let is_suspicious = self.compactions.suspects_older_server(&self.context, &voters_of(facts));
        if is_suspicious || self.context.agreement.state.borrow().wants_hashes {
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

    /// Has every voter compute a hash. `own` is this member's revision, which is more recent than `facts`.
    async fn compare_hashes(&mut self, facts: &MemberHealth, own: Option<&RevisionReading>) -> Verdict {
        let context = &self.context.clone();
        let voters = &voters_of(facts);
        let revision = own.map_or(facts.revision, |own| own.after);
        let point = AgreedPoint { revision, time_ms: clock::unix_millis(clock::now()) };

        let before = witnesses::copy_count(context).await;
        let request = HashRequest { cluster_id: &facts.cluster_id, revision, size: facts.db_size.unsigned_abs() };
        let readings = &hashes::read_all(context, voters, request).await;
        let hashed = HashedRevision { readings, is_compaction: false };
        witnesses::note_hashes(context, before, &facts.member_id, hashed).await;

        let judge = |electorate: &Electorate| judge_hashes(readings, electorate);
        let verdict = witnesses::judge_evidence(context, &self.inputs.view, &facts.cluster_id, voters, judge).await;
        tracing::debug!(?verdict, "compared the hashes of the voting members");

        let is_confirmed = verdict.confirms(&facts.member_id);
        let reported = context.agreement.reports_of(&context.member_name, voters).len();
        if is_confirmed && self.is_vouched_for(facts, &verdict) {
            marks::note_agreed(context, point).await;
        }
        if is_confirmed || verdict.difference_of(&facts.member_id).is_some() {
            self.start_comparisons = 0;
            context.agreement.update_record(|record| record.skips_initial_check = false).await;
        } else if verdict.has_difference() && readings.len().min(reported) == voters.len() {
            // Every voter and its server have answered, so another scan would show the same split.
            self.start_comparisons = 0;
        }
        self.act_on(facts, &verdict, DataDifference::Values).await;

        context.agreement.update(|state| {
            state.wants_hashes = false;
            state.last_hashes = Some((verdict.clone(), Instant::now()));
        });
        verdict
    }

    /// Checks whether `verdict`, which confirms this member's present data, also vouches for its backups.
    fn is_vouched_for(&self, facts: &MemberHealth, verdict: &Verdict) -> bool {
        let voters = voters_of(facts);
        let vouching = marks::vouching_reports(&self.context, &voters);
        let is_unanimous = voters.iter().all(|voter| verdict.confirms(&voter.id));
        let has_quorum = vouching.contains_key(&facts.member_id)
            && vouching.keys().filter(|id| verdict.confirms(id)).count() >= quorum(voters.len());

        (is_unanimous || has_quorum)
            && splits::open_split(&self.context, facts).is_none()
            && marks::first_dispute_ms(&self.context, &voters, &facts.member_id).is_none()
    }

    /// Marks the members that `proven` convicts, or records its split. `assumed` is how the sides of a split differ.
    async fn act_on(&self, facts: &MemberHealth, proven: &Verdict, assumed: DataDifference) {
        splits::note(&self.context, facts, proven, assumed).await;

        let voters = &voters_of(facts);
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
        // The new member would copy the leader, which may be on the wrong side.
        let is_split = splits::open_split(context, facts).is_some();
        if is_paused || is_split || !is_settled || healthy.count() < quorum(voters.len()) {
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
