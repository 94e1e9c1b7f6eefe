//! The released signatures of `quorate::plan`.

mod health {
    use std::path::PathBuf;
    use std::time::Duration;

    use quorate::error::{Code, ErrorReport};
    use quorate::plan::cluster_health::ServerSeen;
    use quorate::plan::command::Invocation;
    use quorate::plan::condition::{Condition, Problem};
    use quorate::plan::disk_space::DiskContents;
    use quorate::plan::health::*;
    use quorate::plan::rejoin::OtherLife;

    released! { enum Presence::Moved { from: PathBuf, to: PathBuf } }
    released! { struct WatchedDisk { path: PathBuf, usage: Option<_> } }
    released! { struct StorageFacts { database: Presence, log: Presence, places: [PathBuf; 2],
        data_disk: Option<WatchedDisk>, snapshot_disk: Option<WatchedDisk>, unanswered: Option<Duration>,
        snapshots_unanswered: Option<Duration> } }
    released! { struct Rescued { snapshot: PathBuf, revision: i64 } }
    released! { struct FailingProgram { name: String, why: String, next: Option<String>, days_left: Option<u64> } }
    released! { struct ServerFacts { not_serving: Option<String>, is_settling: bool, is_running: bool,
        lost_certificate: Option<PathBuf>, alarms: Vec<String>, db_size: u64, db_quota: u64, recent_exits: usize,
        last_exit: Option<String>, last_words: Option<Code>, snapshot_failures: u64, snapshot_failure: Option<String>,
        upload_failures: u32, upload_failure: Option<String>, s3_unusable: Option<String>,
        snapshots_unusable: Option<ErrorReport>, snapshot_age: u64, snapshot_interval: Option<u64>,
        certificate: Option<(String, u64)>, programs: Vec<FailingProgram>, refused_clients: Vec<String>,
        storage: StorageFacts, data_contents: Option<DiskContents>, snapshot_contents: Option<DiskContents>,
        kept: Vec<(PathBuf, u64)>, rescued: Option<Rescued>, undecided_without: Vec<String>,
        other_life: Option<OtherLife>, copied: Option<ErrorReport>, others_serve: bool, servers: Vec<ServerSeen>,
        heartbeat: Duration, etcd_dir: PathBuf, data_dir: PathBuf, invocation: Invocation } }
    released! { struct Assessment { condition: Condition, problems: Vec<Problem>, knows_files: bool } }
    released! { fn assess(seen: &ServerFacts) -> Assessment }
    released! { fn is_of_open_files(code: Code) -> bool }
    released! { fn stops_etcd(storage: &StorageFacts) -> bool }
    released! { fn Assessment::reason(this: &Assessment) -> Option<&str> }
}

mod condition {
    use quorate::error::Code;
    use quorate::plan::condition::*;

    released! { struct Problem { code: Code, condition: Condition, message: String, next: Option<String>,
        about: Option<String> } }
    released! { fn Condition::word(this: Condition) -> &'static str }
    released! { fn Problem::is_same(this: &Problem, other: &Problem) -> bool }
}

mod cluster_health {
    use std::time::Duration;

    use quorate::plan::cluster_health::*;
    use quorate::plan::command::Invocation;
    use quorate::plan::condition::Problem;
    use quorate::plan::membership::{ClusterSize, Member};

    released! { enum LauncherSeen::Silent { 0: String } }
    released! { enum LauncherSeen::Foreign { 0: String } }
    released! { struct ClockDifference { millis: i64, error: Duration } }
    released! { struct RecentRequests { sent: usize, late: usize } }
    released! { struct ServerSeen { member: Member, has_leader: Option<bool>, launcher: LauncherSeen,
        control_url: Option<String>, own_problem: Option<Problem>, clock: Option<ClockDifference>,
        round_trip: Option<Duration>, requests: RecentRequests, learner_for: Option<Duration> } }
    released! { fn quorum_seen(servers: &[ServerSeen]) -> QuorumSeen }
    released! { fn size(servers: &[ServerSeen]) -> ClusterSize }
    released! { fn others_serve(servers: &[ServerSeen]) -> bool }
    released! { fn assess(servers: &[ServerSeen], heartbeat: Duration, invocation: &Invocation) -> Vec<Problem> }
    released! { fn ServerSeen::node(this: &ServerSeen) -> &str }
}

mod finding {
    use quorate::plan::command::Invocation;
    use quorate::plan::finding::*;

    released! { struct CheckRow { check: &'static str, result: CheckResult, what: String, next: Option<String> } }
    released! { fn certificate(name: &str, days_left: Option<u64>, invocation: &Invocation) -> CheckRow }
    released! { fn max_snapshot_age(interval: u64) -> u64 }
    released! { fn snapshot_age(age_seconds: Option<u64>, interval_seconds: Option<u64>, save: &str) -> CheckRow }
    released! { fn CheckRow::ok(check: &'static str, what: impl Into<String>) -> CheckRow }
    released! { fn CheckRow::note(check: &'static str, what: impl Into<String>, next: impl Into<String>) -> CheckRow }
    released! { fn CheckRow::bad(check: &'static str, what: impl Into<String>, next: Option<String>) -> CheckRow }
}

mod start {
    use std::path::PathBuf;

    use quorate::plan::command::Invocation;
    use quorate::plan::start::*;

    released! { struct KnownSnapshot { name: String, place: String, taken: String, revision: Option<i64>,
        is_verified: bool } }
    released! { struct Observed { cluster: Option<_>, data: DataState, name: Option<String>, new_cluster: bool,
        joins: bool, is_founder: bool, is_server_empty: bool, expects_others: bool, node_name: String,
        newest: Option<KnownSnapshot>, has_served: bool, database: Option<PathBuf>, data_dir: PathBuf,
        invocation: Invocation, random: String } }
    released! { struct StartPlan { name: String, decision: StartDecision, is_alone: bool, epoch: u64,
        notes: Vec<String> } }
    released! { enum StartRefusal::DataLost { data_dir: PathBuf, invocation: Box<Invocation>,
        newest: Option<Box<KnownSnapshot>>, cluster: String, member: String } }
    released! { enum StartRefusal::SnapshotsExist { data_dir: PathBuf, invocation: Box<Invocation>,
        newest: Box<KnownSnapshot> } }
    released! { enum StartRefusal::HasServed { data_dir: PathBuf, invocation: Box<Invocation> } }
    released! { enum StartRefusal::JoinUnfinished { cluster: String, invocation: Box<Invocation> } }
    released! { enum StartRefusal::DataIncomplete { database: Option<String>, newest: Option<Box<KnownSnapshot>>,
        invocation: Box<Invocation> } }
    released! { enum StartRefusal::MemberMismatch { found: String, remembered: String, data_dir: PathBuf } }
    released! { fn plan(observed: &Observed) -> Result<StartPlan, StartRefusal> }
}

mod restore {
    use quorate::plan::restore::*;
    use quorate::version::Version;

    released! { enum RestoreRefusal::NeedsOtherEtcd { written: String, binary: Version } }
    released! { enum RestoreRefusal::RevisionOverflow { revision: i64, by: u64 } }
    released! { enum RestoreRefusal::ResetFlag { flag: String, set_in: Option<String> } }
    released! { struct Interrupted { phase: JournalPhase, had_old: bool, old_is_aside: bool, is_staged: bool,
        has_current: bool } }
    released! { enum LocalCas::Valid { made: u64 } }
    released! { enum SealedCas::Opened { made: u64 } }
    released! { fn check_target(written: Version, binary: Version) -> Result<Option<String>, RestoreRefusal> }
    released! { fn check_not_empty(keys: u64, allow_empty: bool) -> Result<(), RestoreRefusal> }
    released! { fn written_between(then: i64, now: i64) -> u64 }
    released! { fn bumped(revision: i64, by: u64) -> Result<i64, RestoreRefusal> }
    released! { fn on_interruption(phase: JournalPhase) -> Interruption }
    released! { fn recover(found: Interrupted) -> Recovery }
    released! { fn lacking(writes: u64) -> String }
    released! { fn decide_identity(local: LocalCas, sealed: SealedCas, given: GivenToken, new_identity: bool)
        -> IdentityDecision }
    released! { fn JournalPhase::word(this: JournalPhase) -> &'static str }
    released! { fn RetiredReason::words(this: RetiredReason) -> &'static str }
}

mod select {
    use std::collections::BTreeMap;

    use quorate::plan::select::*;

    released! { enum CandidateHealth::Unknown { 0: &'static str } }
    released! { enum CandidateHealth::Bad { 0: &'static str } }
    released! { struct SelectCandidate { name: String, base: Option<String>, is_own: bool, is_safety_copy: bool,
        is_here: bool, created: u64, revision: Option<i64>, life: Option<_>, health: CandidateHealth } }
    released! { enum Attempt::Take { 0: usize } }
    released! { enum Attempt::Verify { 0: usize, 1: &'static str } }
    released! { enum Attempt::Skip { 0: usize, 1: &'static str } }
    released! { struct SeenCluster { id: String, oldest: u64, newest: u64, earlier: BTreeMap<String, u64>,
        authority: Option<String> } }
    released! { fn attempts(candidates: &[SelectCandidate], word: &str, now: u64) -> Vec<Attempt> }
    released! { fn possible_clusters(seen: &[SeenCluster]) -> Vec<Vec<usize>> }
    released! { fn similar(word: &str, names: Vec<&str>) -> Option<&str> }
}

mod defrag {
    use std::time::Duration;

    use quorate::plan::defrag::*;

    released! { struct DatabaseStats { size: u64, in_use: u64, quota: u64, is_alarmed: bool, threshold: Option<u64>,
        since_last: Option<Duration> } }
    released! { fn decide(seen: &DatabaseStats) -> DefragAction }
    released! { fn should_count(seen: &DatabaseStats) -> bool }
    released! { fn has_room(size: u64, quota: u64) -> bool }
    released! { fn retry_after(in_use: u64) -> Duration }
}

mod retention {
    use quorate::plan::retention::*;

    released! { struct Policy { last: Option<u32>, hourly: u32, daily: u32, weekly: u32, monthly: u32, yearly: u32,
        within: Option<u64> } }
    released! { enum NotAPolicy::Rule { 0: String } }
    released! { enum NotAPolicy::Age { rule: String, source: _ } }
    released! { struct LocalTime { year: i32, month: u32, day_of_year: u32, week: (i32, u32), hour: u32 } }
    released! { struct RetentionCandidate { name: String, created: u64, local: LocalTime, point: Option<TimePoint>,
        is_good: bool, suspect: Option<&'static str>, is_held: bool } }
    released! { enum RetentionDecision::Keep { 0: String } }
    released! { enum RetentionDecision::Drop { 0: String } }
    released! { fn plan(candidates: &[RetentionCandidate], policy: &Policy, now: u64) -> Vec<RetentionDecision> }
    released! { fn Policy::newest(count: u32) -> Policy }
    released! { fn Policy::keeps_all(this: &Policy) -> bool }
}

mod disk_space {
    use std::path::PathBuf;

    use quorate::error::Code;
    use quorate::plan::disk_space::*;

    released! { struct SnapshotGroup { base: String, count: usize, bytes: u64 } }
    released! { struct DiskContents { mount: Option<_>, etcd: u64, log: u64, old_data: Vec<(PathBuf, u64)>, kept: u64,
        snapshots: Vec<SnapshotGroup> } }
    released! { enum FreeSpace::TooLittle { 0: u64 } }
    released! { fn disk_in_last_words(exit: &str) -> Option<Code> }
    released! { fn assess(free: u64, is_new: bool) -> FreeSpace }
}

mod command {
    use quorate::plan::command::*;

    released! { struct Invocation { common: String, server: String, etcd: String } }
    released! { fn service(verb: &str) -> String }
    released! { fn on(node: &str, step: &str) -> String }
    released! { fn listed(nodes: &[&str]) -> String }
    released! { fn Invocation::command(this: &Invocation, verb: &str) -> String }
    released! { fn Invocation::server(this: &Invocation, more: &str) -> String }
    released! { fn Invocation::server_flags(this: &Invocation) -> String }
    released! { fn Invocation::while_stopped(this: &Invocation, more: &str) -> String }
    released! { fn Invocation::status_of(this: &Invocation, control_url: &str) -> String }
    released! { fn Invocation::restore(this: &Invocation, snapshot: &str) -> String }
}

mod owner {
    use std::collections::BTreeSet;

    use quorate::plan::owner::*;

    released! { struct Owner { node: String, lives: BTreeSet<_>, knows_all: bool, cluster_id: String } }
    released! { struct Origin { stem: &str, taken_at: Option<u64>, base: &str, node: &str, cluster_id: &str,
        member_id: &str, slot: Option<u64> } }
    released! { enum Ownership::Earlier { 0: String } }
    released! { fn Ownership::is_own(this: &Ownership) -> bool }
    released! { fn Owner::named(node: &str) -> Owner }
    released! { fn Owner::in_cluster(this: Owner, cluster_id: &str) -> Owner }
    released! { fn Owner::shares(this: &Owner, snapshot: &Origin<'_>) -> bool }
    released! { fn Owner::of(this: &Owner, snapshot: &Origin<'_>) -> Ownership }
    released! { fn Owner::base_of(this: &Owner, snapshot: &Origin<'_>) -> Option<&str> }
}

mod uploads {
    use std::time::{Duration, Instant};

    use quorate::plan::uploads::*;

    released! { struct QueueEntry { is_waited_for: bool, due: Option<Instant> } }
    released! { struct Parts { total: u64, size: u64, count: u64, concurrency: usize } }
    released! { fn pause(failures: u32, first: Duration, jitter: f64) -> Duration }
    released! { fn next(turns: &[QueueEntry], now: Instant) -> Option<usize> }
    released! { fn Parts::of(total: u64) -> Parts }
    released! { fn Parts::range(this: &Parts, index: u64) -> (u64, u64) }
}
