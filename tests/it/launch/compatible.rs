//! What worked with earlier versions of quorate.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

use quorate_base::error::ErrorCode;
use serde_json::{Value, json};

use crate::kit::Ran;

/// The control API of quorate at commit 1b4c942, with the fields that it has. Its server runs on after the executable
/// was replaced.
struct EarlierServer {
    dir: tempfile::TempDir,
}

impl EarlierServer {
    fn start(reason: Option<&str>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = dir.path().join("data/server");
        fs::create_dir_all(server.join("db/snapshots")).unwrap();
        for path in [dir.path().join("data"), server.clone(), server.join("db/snapshots")] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
        }
        let etcdctl = dir.path().join("etcdctl");
        fs::write(&etcdctl, "#!/bin/sh\necho \"$@\"\n").unwrap();
        fs::set_permissions(&etcdctl, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(dir.path().join("config.yaml"), "no-such-key: 1\n").unwrap();
        let status = status(dir.path(), reason);
        let listener = UnixListener::bind(server.join("quorate.sock")).unwrap();
        // Ends with the process of the tests.
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| answer(stream, &status)));
        Self { dir }
    }

    /// With a mistake in the configuration, if it is read.
    fn run(&self, words: &[&str], with_mistake: bool) -> Ran {
        let mut command = Command::new(crate::kit::executable());
        let config = if with_mistake { self.dir.path().join("config.yaml") } else { "/dev/null".into() };
        command.args(["--data-dir".as_ref(), self.dir.path().join("data").as_os_str()]).arg("--config").arg(config);
        Ran::of(&command.args(words).output().unwrap())
    }
}

fn status(dir: &Path, reason: Option<&str>) -> Value {
    json!({
        "healthy": reason.is_none(), "reason": reason, "node": "n",
        "client_url": "https://127.0.0.1:2379", "local_client_url": "https://127.0.0.1:2379", "peer_url": "https://127.0.0.1:2380",
        "data_dir": dir.join("data"),
        "launcher": {"version": "0.1.0", "pid": 1, "started": "2026-11-21T23:00:00Z"},
        "etcd": {
            "state": "ready", "pid": 2, "version": "3.5.16", "binary": dir.join("etcd"), "started": "2026-11-21T23:00:00Z",
            "ready_after_ms": 300, "restarts": 0, "last_exit": null, "last_lines": [], "dropped_lines": 0
        },
        "member": null,
        "snapshots": {
            "dir": dir.join("data/server/db/snapshots"), "last_good": null, "last_verified": null, "failures": 0, "last_failure": null,
            "next": null, "s3": null
        },
        "certificates": [], "disk": {"free": 1, "fsync_p99_ms": 1.0}, "old_data": []
    })
}

fn answer(stream: UnixStream, status: &Value) {
    let mut reader = BufReader::new(stream);
    let mut head = Vec::new();
    while head.last().is_none_or(|line: &String| !line.trim().is_empty()) {
        let mut line = String::new();
        if reader.read_line(&mut line).unwrap_or(0) == 0 {
            return;
        }
        head.push(line.to_lowercase());
    }
    let length = head.iter().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    reader.by_ref().take(length.unwrap_or(0)).read_to_end(&mut Vec::new()).unwrap();
    // It ignores parameters that it does not know.
    let target: Vec<&str> = head[0].split([' ', '?']).take(2).collect();
    let (code, body) = match target.as_slice() {
        ["get", "/v1/status"] => ("200 OK", status.to_string()),
        ["post", "/v1/s3"] => ("200 OK", "{}\n".to_owned()),
        ["post", "/v1/snapshots"] => {
            let saved = json!({
                "manifest": {"version": 1, "name": "x-n-1763766000"}, "path": "/s/x-n-1763766000", "upload": null, "is_only_there": false
            });
            ("200 OK", format!("{}\n{}\n", json!({"progress": ["saving", 1, 2]}), json!({ "done": saved })))
        }
        _ => ("404 Not Found", String::new()),
    };
    let answer = format!("HTTP/1.1 {code}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let _ = reader.get_mut().write_all(answer.as_bytes());
}

#[test]
fn commands_work_with_a_server_that_still_runs_the_earlier_version() {
    let server = EarlierServer::start(None);
    for with_mistake in [false, true] {
        let endpoints = "https://127.0.0.1:2379";
        let env = server.run(&["env"], with_mistake);
        assert!(env.succeeds().contains(&format!("ETCDCTL_ENDPOINTS={endpoints}\n")), "{env:?}");
        let etcdctl = server.run(&["etcdctl", "get", "hello"], with_mistake);
        assert!(etcdctl.succeeds().contains(&format!("--endpoints={endpoints} ")), "{etcdctl:?}");
        let saved = server.run(&["etcd-snapshot", "save", "--name", "x"], with_mistake);
        assert!(saved.succeeds().contains("x-n-1763766000"), "{saved:?}");
        assert_eq!(saved.err.contains("`no-such-key`"), with_mistake, "{saved:?}");
    }
    server.run(&["etcd-snapshot", "prune", "--name", "x", "--keep-last", "1"], false).succeeds();
    for words in
        [&["member", "list"][..], &["token", "show"], &["upgrade-check", "--to", "3.6"], &["maintenance", "on"]]
    {
        server.run(words, false).fails(ErrorCode::RestartRequired, &["systemctl restart quorate-server"]);
    }
}

#[test]
fn the_status_of_an_earlier_version_without_etcd_is_not_healthy() {
    let server = EarlierServer::start(Some("etcd does not answer"));
    let json = server.run(&["status", "-o", "json"], false);
    let status: Value = serde_json::from_str(&json.out).unwrap_or_else(|_| panic!("{json:?}"));
    assert_eq!((json.code, &status["health"], &status["healthy"]), (Some(1), &json!("unhealthy"), &json!(false)));
    let table = server.run(&["status"], false);
    assert!(table.code == Some(1) && table.out.contains("etcd does not answer"), "{table:?}");
}
