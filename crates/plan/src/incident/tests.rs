//! Tables of evidence. Each server is a list of `MILLISECONDS EVENT`, and its name is also its member ID.

use proptest::prelude::*;

use super::IncidentCause::{Database, Disk, Exit, Network, Paused, Planned, Unknown};
use super::*;
use crate::command::CliInvocation;

fn event(node: &str, words: &[&str]) -> ObservedEvent {
    let fault = |fault| ObservedEvent::Fault { fault, longest_ms: words[1].parse().unwrap(), activity: None };
    match words[0] {
        "leader" => {
            ObservedEvent::Leader { id: words[1].into(), term: words[2].parse().unwrap(), is_own: words[1] == node }
        }
        "transfer" => ObservedEvent::Transfer { to: words[1].into(), term: words[2].parse().unwrap() },
        "closed" => ObservedEvent::PeerClosed { id: words[1].into() },
        "lost" => ObservedEvent::LeaderLost,
        "step-down" => ObservedEvent::QuorumLost,
        "start" => ObservedEvent::Start,
        "stop" => ObservedEvent::Stop,
        "exit" => ObservedEvent::Exit { status: "signal SIGKILL".into() },
        "sync" => fault(FaultKind::SlowSync),
        "blocked" => fault(FaultKind::BlockedSync),
        "late" => fault(FaultKind::LateTimer),
        "suspended" => fault(FaultKind::Suspended),
        "database" => fault(FaultKind::NoDatabase),
        "failing" => fault(FaultKind::NotServing),
        other => panic!("{other}"),
    }
}

/// Every server begins with `a` as the leader of term 2. A server without any text does not respond.
fn cluster(servers: [&str; 3]) -> ClusterEvidence {
    let server = |(node, text): (&str, &str)| {
        let mut evidence = ServerEvidence { node: node.into(), election_ms: 1000, ..ServerEvidence::default() };
        for line in format!("0 leader a 2, {text}").split(", ").filter(|line| *line != "-") {
            let words: Vec<&str> = line.split(' ').collect();
            evidence.taken_ms = words[0].parse().unwrap();
            evidence.add(Observation::at(evidence.taken_ms, event(node, &words[1..])));
        }
        evidence
    };
    let servers = ["a", "b", "c"].into_iter().zip(servers).filter(|(_, text)| !text.is_empty()).map(server).collect();
    let nodes = ["a", "b", "c"].map(|node| (node.to_owned(), node.to_owned())).into();
    ClusterEvidence { servers, nodes, voters: 3, is_external: false }
}

const ELECTS: &str = "51500 lost, 51510 leader b 3";
const SEES_EXIT: &str = "50000 closed a, 51500 lost, 51510 leader b 3";

const ELECTIONS: &[([&str; 3], IncidentCause)] = &[
    (["50000 transfer b 2, 50001 lost, 50002 leader b 3", "50002 leader b 3", "50002 leader b 3"], Planned),
    (["", "50000 transfer b 2, 50001 lost, 50002 leader b 3", "50002 leader b 3"], Planned),
    (["50000 stop", SEES_EXIT, SEES_EXIT], Planned),
    (["51000 step-down, 90000 leader a 3", "49000 stop, 90000 leader a 3", "49500 stop, 90000 leader a 3"], Planned),
    (["50000 exit, 52000 leader b 3", SEES_EXIT, SEES_EXIT], Exit),
    (["", SEES_EXIT, SEES_EXIT], Exit),
    (["60000 start, 61000 leader b 3", SEES_EXIT, SEES_EXIT], Exit),
    (["51000 step-down, 55000 leader a 3", "49000 exit, 55000 leader a 3", "9000 stop, 55000 leader a 3"], Exit),
    (["51510 leader b 3, 52400 sync 2400", ELECTS, ELECTS], Disk),
    (["51510 leader b 3, 70000 blocked 18300, 70000 failing 9000", ELECTS, ELECTS], Disk),
    (["50000 late 700, 51510 leader b 3, 59000 sync 9000", ELECTS, ELECTS], Disk),
    (["53000 late 2800, 53001 sync 3002, 53020 leader b 3", ELECTS, ELECTS], Paused),
    (["58000 suspended 7900", ELECTS, ELECTS], Paused),
    (["51700 step-down, 51700 lost, 56000 leader b 3", ELECTS, ELECTS], Network),
    (["51700 step-down, 56000 leader b 3", ELECTS, ""], Network),
    // The evidence is missing, too weak or ambiguous.
    (["", ELECTS, ELECTS], Unknown),
    (["", SEES_EXIT, ELECTS], Unknown),
    (["", SEES_EXIT, ""], Unknown),
    (["", "20000 closed a, 51500 lost, 51510 leader b 3", ELECTS], Unknown),
    (["60000 start, 61000 leader b 3", ELECTS, ELECTS], Unknown),
    (["51700 step-down", "", ""], Unknown),
    (["51510 leader b 3", ELECTS, ELECTS], Unknown),
    (["51000 late 600, 51510 leader b 3", ELECTS, ELECTS], Unknown),
    (["50000 late 600, 51700 step-down, 56000 leader b 3", ELECTS, ELECTS], Unknown),
    (["40000 transfer b 2, 51510 leader b 3", ELECTS, ELECTS], Unknown),
    (["51700 step-down, 90000 leader a 3", "80000 start, 90000 leader a 3", "90000 leader a 3"], Unknown),
    (["40000 transfer c 2, 51510 leader b 3", ELECTS, ELECTS], Unknown),
];

#[test]
fn each_election_is_one_incident_with_its_cause() {
    for (servers, cause) in ELECTIONS {
        let found = explain(&cluster(*servers));
        let [only] = &found[..] else { panic!("{servers:?}: {found:#?}") };
        assert_eq!((only.kind, &*only.node, only.cause), (IncidentKind::Election, "a", *cause), "{servers:?}");
    }
}

#[test]
fn faults_at_other_times_are_stalls_and_never_the_cause_of_an_election() {
    for (servers, expected) in [
        (["20000 sync 3000, 51510 leader b 3", ELECTS, ELECTS], &[("a", Unknown), ("a", Disk)][..]),
        (["51510 leader b 3, 53000 sync 1400", ELECTS, ELECTS], &[("a", Disk), ("a", Unknown)]),
        (["51700 step-down, 80000 exit", ELECTS, ELECTS], &[("a", Exit), ("a", Network)]),
        (["-", "9000 sync 2000, 9000 late 1900, 12000 failing 2000", "-"], &[("b", Paused)]),
        (["-", "9000 lost, 19000 leader a 2, 19500 failing 8000", "-"], &[("b", Network)]),
        (["-", "9000 lost, 19000 leader a 2", ""], &[("b", Unknown)]),
        (["-", "9000 lost, 19000 leader a 2", "5000 stop, 50000 start, 50100 leader a 2"], &[("b", Unknown)]),
        (["", "9000 lost, 20000 failing 9000", ""], &[("b", Unknown)]),
        (["-", "9000 lost, 9100 leader a 2", "9000 late 600"], &[]),
        (["-", "9000 stop, 19000 start, 19500 leader a 2", "-"], &[]),
        (["9000 stop, 19000 start, 19500 leader a 3, 30000 exit, 31000 leader a 4", "", ""], &[("a", Exit)]),
        (["50000 database 4000, 90000 failing 3000", "", ""], &[("a", Unknown), ("a", Database)]),
    ] {
        let found = explain(&cluster(servers));
        let causes: Vec<_> = found.iter().map(|one| (&*one.node, one.cause)).collect();
        assert_eq!(causes, expected, "{servers:?}: {found:#?}");
    }
}

#[test]
fn late_timer_does_not_outrank_an_exit() {
    for (follower, cause) in [(SEES_EXIT, Exit), (ELECTS, Unknown)] {
        let found = explain(&cluster(["55000 late 6000, 55001 exit, 57000 leader b 3", follower, follower]));
        assert_eq!(found.iter().find(|one| one.kind == IncidentKind::Election).unwrap().cause, cause);
    }
}

#[test]
fn outage_of_a_follower_is_listed_if_it_outlasts_the_election() {
    const MOVES: &str = "50000 transfer b 2, 50001 lost, 50002 leader b 3";
    const RESTARTS: &str = "50000 stop, 89000 start, 90000 leader b 3";
    for (others, follower, is_listed) in [
        (MOVES, "9000 lost, 90000 leader b 3, 91000 failing 80000", true),
        (MOVES, "9000 lost, 90000 failing 80000", true),
        (MOVES, "50001 lost, 50002 leader b 3, 90000 failing 80000", true),
        (MOVES, "50001 lost, 51500 leader b 3, 56000 failing 5000", false),
        (MOVES, "9000 stop, 60000 start, 61000 leader b 3, 90000 failing 29000", false),
        (RESTARTS, "45000 lost, 90000 leader b 3, 95000 failing 45000", false),
        ("50000 stop", "51000 lost, 95000 failing 40000", false),
    ] {
        let found = explain(&cluster([others, others, follower]));
        let stalls: Vec<_> = found.iter().filter(|one| one.node == "c").map(|one| one.cause).collect();
        assert_eq!(stalls, is_listed.then_some(Unknown).as_slice(), "{follower}: {found:#?}");
    }
}

#[test]
fn server_that_was_away_dates_the_election_like_the_other_servers() {
    assert_eq!(explain(&cluster(["900000 start, 901000 leader b 3", ELECTS, ELECTS]))[0].at_ms, 51_510);
}

#[test]
fn outdated_evidence_only_explains_the_terms_that_it_has_seen_end() {
    for (leader, cause) in [("51510 leader b 3, 52400 sync 2400", Disk), ("20000 sync 2400", Unknown)] {
        let mut cluster = cluster([leader, ELECTS, ELECTS]);
        cluster.servers[0].is_outdated = true;
        assert_eq!(explain(&cluster)[0].cause, cause);
    }
}

#[test]
fn only_repeated_unplanned_elections_are_a_problem() {
    let leaders = "10000 leader b 3, 20000 leader c 4, 30000 leader b 5";
    let planned = "10000 leader b 3, 20000 leader c 4, 29999 transfer b 4, 30000 leader b 5";
    for (servers, since_ms, expected) in [
        ([leaders; 3], 0, 1),
        ([leaders; 3], 10_000, 0),
        ([leaders, planned, leaders], 0, 0),
        // The first election was part of a restart.
        (["", "5000 stop, 9000 start, 10000 leader b 3, 20000 leader c 4, 30000 leader b 5", leaders], 0, 0),
        // Servers of an earlier release report nothing, so their transfers cannot be told from failures.
        ([leaders, "", ""], 0, 0),
    ] {
        let cluster = cluster(servers);
        let found = problems(&cluster.servers, &explain(&cluster), since_ms, &CliInvocation::default());
        assert_eq!(found.len(), expected, "{servers:?}");
    }
}

proptest! {
    #[test]
    fn cause_does_not_depend_on_the_clocks(
        (servers, cause) in prop::sample::select(ELECTIONS),
        offsets in prop::array::uniform3(0u64..100_000_000),
    ) {
        let mut cluster = cluster(servers);
        for (server, offset) in cluster.servers.iter_mut().zip(offsets) {
            server.taken_ms += offset;
            for seen in &mut server.observations {
                (seen.from_ms, seen.to_ms) = (seen.from_ms + offset, seen.to_ms + offset);
            }
        }
        prop_assert_eq!(explain(&cluster).iter().map(|one| one.cause).collect::<Vec<_>>(), [cause]);
    }

    #[test]
    fn missing_evidence_never_leads_to_another_cause(
        (mut servers, cause) in prop::sample::select(ELECTIONS),
        missing in 0usize..3,
    ) {
        servers[missing] = "";
        for found in explain(&cluster(servers)).iter().filter(|one| one.kind == IncidentKind::Election) {
            // To its followers, a leader that is stopped without a transfer has simply exited.
            prop_assert!([cause, Unknown].contains(&found.cause) || (cause, found.cause) == (Planned, Exit));
        }
    }
}
