//! A crash at any step leaves a member that either quorate or its previous service can start.

use super::*;

const PREPARING: [&str; 2] = ["adopt::recorded", "adopt::configured"];
const TAKING: [&str; 4] = ["adopt::blocked", "adopt::taken", "adopt::owned", "adopt::moved"];
const RETURNING: [&str; 4] = ["adopt::returning", "adopt::staged", "adopt::disowned", "adopt::returned"];

fn kill_at(point: &str) -> (&'static str, String) {
    ("FAILPOINTS", format!("{point}=return(kill)"))
}

#[track_caller]
fn run_until_killed(mut command: std::process::Command, point: &str) {
    let ran = Ran::of(&command.envs([kill_at(point)]).output().unwrap());
    assert_eq!(ran.code, None, "{point}: {ran:?}");
}

/// Starts the only service that can run the first member, and returns whether that is quorate.
fn start_whichever_can(plain: &mut PlainCluster) -> bool {
    let is_quorate = !plain.data_dir(0).join("member").is_dir();
    if is_quorate {
        assert!(!plain.command(0).output().unwrap().status.success());
        plain.servers[0].start_ready();
    } else {
        plain.start(0);
    }
    is_quorate
}

/// Kills each step on the first member's host, and calls `check` whenever the member is serving again.
pub fn kill_each_step(plain: &mut PlainCluster, check: impl Fn(&PlainCluster, &str)) {
    let key = format!("--ca-key={}", plain.file("ca.key"));
    for point in PREPARING {
        run_until_killed(plain.servers[0].quorate_command(&["adopt", "--yes", &key]), point);
        plain.servers[0].run_server().fails(ErrorCode::MemberUnmanaged, &[]);
        check(plain, point);
    }
    for (taking, returning) in TAKING.into_iter().zip(RETURNING) {
        plain.adopt(0, &[&key]).succeeds();
        plain.stop(0);
        run_until_killed(plain.servers[0].server_command(), taking);
        if !start_whichever_can(plain) {
            check(plain, taking);
            plain.take_over(0, &[]);
        }
        check(plain, taking);

        plain.servers[0].stop();
        run_until_killed(plain.servers[0].quorate_command(&["adopt", "--undo"]), returning);
        if start_whichever_can(plain) {
            check(plain, returning);
            plain.servers[0].stop();
            // Repeating the interrupted command works as well as starting the server.
            run_until_killed(plain.servers[0].quorate_command(&["adopt", "--undo"]), returning);
            plain.adopt(0, &["--undo"]).succeeds();
            plain.start(0);
        }
        check(plain, returning);
    }
}

#[test]
fn single_member_keeps_its_data_after_a_kill_at_each_step() {
    let mut plain = PlainCluster::new(&Etcd::usual(), Layout::Kubeadm, 1);
    plain.flags[0]
        .extend([("heartbeat-interval", "20"), ("election-timeout", "100")].map(|(key, ms)| (key.into(), ms.into())));
    let (mut plain, written) = (plain.started(), std::cell::Cell::new(0));
    kill_each_step(&mut plain, |plain, point| {
        written.set(written.get() + 1);
        plain.etcdctl(&[0], &["put", &format!("step/{}", written.get()), point]).succeeds();
        assert_eq!(json(&plain.etcdctl(&[0], &["get", "step/", "--prefix", "-w", "json"]))["count"], written.get());
    });

    // If the disk is not mounted, the clients must not find an empty cluster at the old address.
    plain.stop(0);
    fs::remove_dir_all(&plain.servers[0].data_dir).unwrap();
    let node = &mut plain.servers[0];
    node.args.retain(|arg| !arg.starts_with("--server"));
    fs::write(node.config_path(), "").unwrap();
    node.run_server().fails(ErrorCode::DataLost, &["90-adopted.yaml", "--new-cluster"]);
}
