//! The server as the main process of a container, with the mounts and variables that Kubernetes provides. The tests in
//! `tests/containers` run real pods.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use quorate_base::error::ErrorCode;

use crate::kit::{Etcd, Mount, Node, Ran, TOKEN, eventually, try_http_get};

/// Starts the server as PID 1 of its own namespaces, after running the shell commands `mounts` there. Returns a
/// function that runs a quorate command in those namespaces.
fn start_in_container(node: &mut Node, mounts: &str) -> impl Fn(&[&str]) -> Ran + use<> {
    let inner = node.server_command();
    let environment: Vec<_> =
        inner.get_envs().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect();
    let mut command = Command::new("unshare");
    command.args([
        "--pid",
        "--fork",
        "--mount-proc",
        "--kill-child",
        "sh",
        "-ec",
        &format!("{mounts}; exec \"$@\""),
        "sh",
    ]);
    command.arg(inner.get_program()).args(inner.get_args()).envs(environment.clone()).env_remove("TMPDIR");
    node.start_command(command);
    node.wait_ready();
    let outer = node.launcher_pid();
    let pid = fs::read_to_string(format!("/proc/{outer}/task/{outer}/children")).unwrap().trim().to_owned();
    let (program, data_dir) = (node.executable.clone(), node.data_dir.clone());
    move |args| {
        let mut exec = Command::new("nsenter");
        exec.args(["--target", &pid, "--pid", "--mount"]).arg(&program).args(args).arg("--data-dir").arg(&data_dir);
        Ran::of(&exec.envs(environment.clone()).env_remove("TMPDIR").output().unwrap())
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn server_runs_on_the_mounts_of_a_pod() {
    let mut node = Node::new(&Etcd::usual());
    // An emptyDir is writable for everyone.
    let Some(_volume) = Mount::tmpfs(&node.data_dir, "size=1g,mode=0777") else { return };
    let secrets = node.dir.path().join("secrets");
    fs::create_dir(&secrets).unwrap();
    for (name, text) in [("token", TOKEN), ("s3", "bucket: backups\naccess-key: a\nsecret-key: b\n")] {
        fs::write(secrets.join(name), text).unwrap();
        nix::unistd::chown(&secrets.join(name), None, Some(1001.into())).unwrap();
        set_mode(&secrets.join(name), 0o440);
    }
    node = node
        .arg(&format!("--token-file={}", secrets.join("token").display()))
        .arg(&format!("--etcd-s3-config-file={}", secrets.join("s3").display()))
        .arg("--metrics-bind-address=0.0.0.0")
        .env("KUBERNETES_SERVICE_HOST", "10.96.0.1")
        .env("QUORATE_SERVICE_HOST", "10.96.0.7")
        .env("QUORATE_DASHBOARD_PORT", "tcp://10.96.0.8:443")
        .env("ETCD_QUOTA_BACKEND_BYTES", "1000000")
        .env("QUORATE_ETCD_SNAPSHOT_RETENTION", "7");
    // On a machine, another user could plant a link in this directory.
    node.run_server().fails(ErrorCode::UntrustedPath, &[]);

    let read_only = |dir: &Path| format!("mount --rbind {0} {0}; mount -o remount,bind,ro {0}", dir.display());
    let own = node.dir.path().display();
    let mounts = format!("mount --rbind {own} {own}; {}; {}", read_only(&secrets), read_only(Path::new("/tmp")));
    let exec = start_in_container(&mut node, &mounts);
    let log = node.log_since_start();
    assert!(log.contains("QUORATE_ETCD_QUOTA_BACKEND_BYTES"), "{log}");
    assert!(!log.contains("QUORATE_SERVICE_HOST") && !log.contains("other users can read"), "{log}");
    node.wait_event("quota-too-large", &["etcd-quota-backend-bytes"]);
    assert!(exec(&["doctor"]).out.contains("etcd-quota-backend-bytes"));
    let other_address = ([127, 0, 0, 9], node.ports.metrics()).into();
    assert_eq!(try_http_get(other_address, "/livez").map(|(status, _)| status), Some(200));

    exec(&["space"]).succeeds();
    exec(&["backup", "--name", "first"]).succeeds();
    exec(&["etcd-snapshot", "diff", "first", "latest"]).succeeds();
    let unreachable = exec(&["etcd-snapshot", "s3-check", "--s3-endpoint=http://127.0.0.1:1", "--s3-timeout=1s"]);
    assert!(!unreachable.err.contains("readable by"), "{unreachable:#?}");

    // Hints name neither systemd nor the variables that a command in the container has anyway.
    fs::remove_file(node.server_dir().join("tls/etcd/server-client.crt")).unwrap();
    let status = eventually("the lost certificate", || {
        Some(exec(&["status"]).out).filter(|out| out.contains("server-client.crt"))
    });
    assert!(status.contains("kubectl delete pod") && !status.contains("systemctl"), "{status}");
    let refused = exec(&["server", "--cluster-reset"]);
    assert!(refused.has_next_step() && !refused.err.contains("systemctl"), "{refused:#?}");
    assert!(!refused.err.contains("--etcd-snapshot-retention"), "{refused:#?}");
    node.kill_launcher();
}

/// Kubernetes opens every file in a volume to `fsGroup`, unless the pod sets `fsGroupChangePolicy`.
#[test]
fn repaired_permissions_are_summarized_in_a_container() {
    let mut node = Node::new(&Etcd::usual());
    let Some(_volume) = Mount::tmpfs(&node.data_dir, "size=1g,mode=0700") else { return };
    node.start_ready();
    node.stop();
    assert!(Command::new("chmod").args(["-R", "g+rwX"]).arg(node.server_dir()).status().unwrap().success());
    let _exec = start_in_container(&mut node, "true");
    assert_eq!(node.count_events("access-closed"), 1, "{}", node.log_since_start());
    node.kill_launcher();
}

#[test]
fn client_certificate_can_be_written_to_standard_output() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    let (archive, dir) = (node.dir.path().join("app.tar"), node.dir.path().join("app"));
    let mut issue = node.quorate_command(&["certificate", "client", "app", "--out", "-"]);
    assert!(issue.stdout(fs::File::create(&archive).unwrap()).status().unwrap().success());
    fs::create_dir(&dir).unwrap();
    assert!(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&dir).status().unwrap().success());
    assert_eq!(fs::metadata(dir.join("client.key")).unwrap().permissions().mode() & 0o777, 0o600);
    let mut curl = Command::new("curl");
    curl.args(["-sf", "--noproxy", "*", "--cacert", "server-ca.crt", "--cert", "client.crt", "--key", "client.key"]);
    assert!(
        curl.arg(format!("https://127.0.0.1:{}/version", node.ports.client()))
            .current_dir(&dir)
            .output()
            .unwrap()
            .status
            .success()
    );
    node.stop();
}
