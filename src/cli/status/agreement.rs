//! Gives the same facts to `status`, `doctor`, the dashboard, the metrics and the heartbeat, and compares their
//! verdicts.

use quorate_api::status::{GoodSnapshot, ServerStatus, ServerView};
use quorate_base::error::ErrorCode;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::name::Timeline;
use quorate_plan::check_row::CheckResult;
use quorate_plan::client_access::{ClientAccess, ClientRefusal};
use quorate_plan::cluster_health::LauncherReachability;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::fixtures::servers;
use quorate_plan::health::{AbsentServers, ArchiveDelay, ServerFacts, assess, heartbeat_blocker};
use quorate_server::http::render_metrics;
use quorate_server::launcher::doctor::health_rows;
use serde_json::json;

use super::brief;

/// Returns the status of a server that has run for years, and whose only backup is its archive.
fn status_of(facts: &ServerFacts) -> ServerStatus {
    let (found, timeline) = (assess(facts), Timeline::first("c1"));
    let window =
        ArchiveWindow { timeline: timeline.clone(), first_revision: 1, last_revision: 2, from_ms: 1, to_ms: 2 };
    let status = json!({
        "healthy": found.problems.is_empty(), "health": found.condition, "problems": found.problems,
        "node": "node1", "client_url": "", "local_client_url": "", "peer_url": "", "data_dir": "",
        "launcher": { "version": "0.5.0", "pid": 1, "started": "2020-01-01T00:00:00Z" },
        "etcd": {
            "state": "ready", "version": "3.6.1", "binary": "", "restarts": 0, "last_lines": [], "dropped_lines": 0,
        },
        "member": {
            "name": "", "id": "1", "cluster_id": "c1", "epoch": 1, "members": 3, "is_leader": true, "leader_id": "1",
            "revision": 2, "db_size": 1, "db_in_use": 1, "db_quota": 1000, "alarms": [],
        },
        "archive": { "timeline": timeline, "local": { "windows": [window] } },
        "certificates": [], "disk": {}, "at_risk": facts.at_risk,
    });
    let mut status: ServerStatus = serde_json::from_value(status).unwrap();
    (status.snapshots.failures, status.snapshots.last_failure) = (facts.snapshot_failures, Some("no space".into()));
    status
}

/// Returns the output of `status`, `doctor` and the overview, in lowercase and without line breaks.
fn outputs(status: &ServerStatus) -> [String; 3] {
    let overview = quorate_dashboard::render_summary(status, true, 0).1.into_string();
    [brief::render(status), format!("{:?}", health_rows(status)), overview]
        .map(|text| text.to_lowercase().split_whitespace().collect::<Vec<_>>().join(" "))
}

fn without_servers(facts: &mut ServerFacts, text: &str) {
    facts.servers = servers(text);
    for server in facts.servers.iter_mut().filter(|server| !server.member.is_self && !server.member.serves()) {
        server.launcher = LauncherReachability::Silent("connection refused".into());
    }
}

fn recovered(facts: &mut ServerFacts, text: &str, configured: usize) {
    facts.servers = servers(text);
    facts.absent_servers =
        Some(AbsentServers { members: text.len(), configured, unmatched_urls: Vec::new(), is_new: false });
}

#[test]
fn every_presenter_gives_the_same_verdict() {
    type Case = (fn(&mut ServerFacts), usize, &'static str, bool);
    let unserved = |o: &mut ServerFacts| o.unserved_client_urls = vec![(ClientAccess::Open, ClientRefusal::WeakToken)];
    let cases: [Case; 13] = [
        (|_| (), 0, "clients can write", true),
        (|o| o.snapshot_failures = 1, 0, "clients can write", true),
        (|o| o.snapshot_failures = 3, 1, "the last 3 snapshots failed", false),
        (|o| without_servers(o, "VxV"), 1, "clients can still write", true),
        (|o| without_servers(o, "xvv"), 1, "clients cannot write", false),
        (|o| recovered(o, "V", 3), 1, "only 1 of its 3", true),
        (|o| recovered(o, "VV", 3), 1, "only 2 of its 3", true),
        (|o| recovered(o, "VVV", 5), 1, "only 3 of its 5", true),
        (|o| o.at_risk.is_overdue = true, 1, "clients can still write", false),
        (|o| o.archive.base = Some(ArchiveDelay { seconds: 600, failure: None }), 1, "clients can still write", false),
        (|o| (o.db_size, o.db_quota, o.db_full_in) = (420, 1000, Some(360)), 1, "will be full", true),
        (|o| o.alarms = vec!["NOSPACE".into()], 1, "clients cannot write", false),
        (unserved, 1, "some clients cannot connect", true),
    ];
    for (change, causes, verdict, sends_heartbeat) in cases {
        let mut facts =
            ServerFacts { servers: servers("VVV"), heartbeat: std::time::Duration::MAX, ..ServerFacts::default() };
        change(&mut facts);
        let status = status_of(&facts);
        let all @ [table, _, overview] = &outputs(&status);
        assert!(all.iter().all(|text| text.contains(verdict)), "{verdict}: {all:#?}");
        let rows = health_rows(&status);
        assert_eq!(table.matches("code: ").count(), causes, "{table}");
        assert_eq!(rows.iter().filter(|row| row.check == "health").count(), causes, "{rows:?}");
        assert_eq!(rows.iter().all(|row| row.result == CheckResult::Ok), causes == 0, "{rows:?}");
        assert_eq!(overview.contains("answer good"), causes == 0, "{overview}");
        assert_eq!(overview.contains("last snapshot failed"), facts.snapshot_failures > 0, "{overview}");
        let metrics = render_metrics(&status, |_| ()).unwrap();
        let is_set = |name: &str| metrics.lines().any(|line| line.starts_with(&format!("quorate_{name} 1")));
        let is_down = table.contains("no-quorum");
        for (condition, label, class) in [
            ("healthy", "healthy", "good"),
            ("degraded", "degraded", "attention"),
            ("unhealthy", if is_down { "down" } else { "not" }, "broken"),
        ] {
            let is_current = is_set(&format!("health{{condition=\"{condition}\"}}"));
            assert_eq!(console::strip_ansi_codes(table).starts_with(&format!("health {label}")), is_current, "{table}");
            assert_eq!(overview.contains(&format!("answer {class}")), is_current, "{overview}");
            assert_eq!(rows[0].what.starts_with(condition), is_current, "{rows:?}");
        }
        assert_eq!(is_set("etcd_healthy"), verdict != "clients cannot write", "{metrics}");
        assert_eq!(is_set("at_risk_overdue"), table.contains("backups-at-risk"), "{metrics}");
        assert_eq!(heartbeat_blocker(&status.problems).is_none(), sends_heartbeat, "{table}");
        assert_eq!(status.why_not_ready().is_some(), table.contains("no-quorum"), "{table}");
    }
}

#[test]
fn warnings_and_missing_backups_do_not_change_the_verdict() {
    let warning = SecurityWarning { code: ErrorCode::SettingOverridden, message: "no effect".into(), next: "-".into() };
    let status = ServerStatus { archive: None, warnings: vec![warning], ..status_of(&ServerFacts::default()) };
    let [table, _, overview] = outputs(&status);
    assert!(table.contains("healthy") && table.contains("no effect"), "{table}");
    assert!(["answer good", "no effect", "none yet"].iter().all(|text| overview.contains(text)), "{overview}");
}

#[test]
fn every_presenter_counts_the_other_servers() {
    let mut status = ServerStatus { archive: None, ..status_of(&ServerFacts::default()) };
    assert!(outputs(&status).iter().all(|text| text.contains(" yet")));
    let last_snapshot = Some(GoodSnapshot { created: "2020-01-02T00:00:00Z".into(), ..GoodSnapshot::default() });
    status.servers =
        vec![ServerView { db_size: Some(480), db_in_use: Some(1), last_snapshot, ..ServerView::default() }];
    let all @ [table, _, overview] = &outputs(&status);
    assert!(all.iter().all(|text| !text.contains(" yet")), "{all:#?}");
    assert!(table.contains("48% of") && overview.contains("48% of"), "{all:#?}");
}

#[test]
fn snapshots_that_another_server_has_not_listed_are_not_absent() {
    let servers = vec![ServerView { is_listing_snapshots: true, ..ServerView::default() }];
    let status = ServerStatus { archive: None, servers, ..status_of(&ServerFacts::default()) };
    let [table, _, overview] = outputs(&status);
    assert!(table.contains("still listing") && overview.contains("not listed yet"), "{table}\n{overview}");
}

#[test]
fn healthy_status_is_short() {
    let text = brief::render(&status_of(&ServerFacts::default()));
    assert!(text.lines().count() <= 6 && !text.contains("revision"), "{text}");
}

#[test]
fn commands_for_an_outage_are_within_the_first_five_lines() {
    for (states, commands) in [
        ("xvv", ["systemctl start quorate-server", "quorate restore"].as_slice()),
        ("VxV", ["systemctl start quorate-server"].as_slice()),
    ] {
        let mut facts = ServerFacts { heartbeat: std::time::Duration::MAX, ..ServerFacts::default() };
        without_servers(&mut facts, states);

        let text = brief::render(&status_of(&facts));
        let top = text.lines().take(5).collect::<Vec<_>>().join("\n");
        assert!(commands.iter().all(|command| top.contains(command)), "{text}");
    }
}
