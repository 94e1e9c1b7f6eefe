//! The image and the Compose files under podman and podman-compose, with the commands of `docs/start/containers.md`.
//!
//! Each test builds the image with `image.sh` on an isolated host of its own, and configures the shipped files by
//! editing a copy of `env.example`, as a user does. The tests need root and `scripts/test-host.sh tools`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::kit::{self, Ran, eventually, executable, has, require, skip};

const THREE: &str = "compose.yaml";
const SINGLE: &str = "compose.single.yaml";
const TOKEN: &str = "5f0c7e1b9a3d48c6b2e47d10a98c63f5";
const PASSWORD: &str = "kettle-Orbit-71";
/// The address of the host in `test-host.sh`.
const HOST_ADDRESS: &str = "192.0.2.1";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

fn repository(path: &str) -> String {
    kit::repository(path).display().to_string()
}

/// A Compose project named `test`, on a host that ends with all of its processes when the project is dropped.
///
/// Commands are split at spaces, so no argument can contain a space.
struct Project {
    host: Child,
    daemons: Vec<Child>,
    dir: TempDir,
    file: &'static str,
}

impl Project {
    /// Builds the image and copies the files, but starts nothing. Returns `None` if this machine cannot run the host.
    fn unconfigured(file: &'static str) -> Option<Self> {
        if !has(&executable(), skip) || !has(&kit::repository("target/tools/podman/.complete"), skip) {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let mut host = Command::new(repository("scripts/test-host.sh"));
        host.arg("serve").arg(repository("target/tools/podman")).arg(dir.path());
        let mut host = host.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        if BufReader::new(host.stdout.take().unwrap()).lines().next().is_none() {
            assert_eq!(host.wait().unwrap().code(), Some(3), "the host did not start");
            skip("podman needs root, namespaces and version 2 of cgroups");
            return None;
        }
        fs::create_dir(dir.path().join("test")).unwrap();
        let project = Self { host, daemons: Vec::new(), dir, file };
        fs::copy(repository(&format!("packaging/container/{file}")), project.path(file)).unwrap();
        fs::copy(repository("packaging/container/env.example"), project.path(".env")).unwrap();
        Ran::of(project.command(&repository("packaging/container/image.sh")).arg(executable())).succeeds();
        Some(project)
    }

    fn new(file: &'static str) -> Option<Self> {
        Self::unconfigured(file).inspect(|project| project.set("QUORATE_TOKEN", TOKEN))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("test").join(name)
    }

    fn services(&self) -> &'static [&'static str] {
        if self.file == SINGLE { &["etcd"] } else { &["node1", "node2", "node3"] }
    }

    fn set(&self, name: &str, value: &str) {
        let old = fs::read_to_string(self.path(".env")).unwrap();
        let kept: String =
            old.lines().filter(|line| !line.starts_with(&format!("{name}="))).map(|line| format!("{line}\n")).collect();
        fs::write(self.path(".env"), format!("{kept}{name}={value}\n")).unwrap();
    }

    /// Uncomments the variables in the paragraph of `.env` that mentions `variable`.
    fn uncomment(&self, variable: &str) {
        let file = fs::read_to_string(self.path(".env")).unwrap();
        let paragraph = file.split("\n\n").find(|paragraph| paragraph.contains(variable)).unwrap();
        for (name, value) in paragraph.lines().filter_map(|line| line.strip_prefix("# ")?.split_once('=')) {
            self.set(name, value);
        }
    }

    fn use_passwords(&self) {
        self.uncomment("QUORATE_CLIENT_URLS_PASSWORD");
        let file = self.path("root-password");
        fs::write(&file, format!("{PASSWORD}\n")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&file, Some(1001), None).unwrap();
    }

    /// Starts an S3 server on the host, and configures the servers to use it.
    fn with_s3(mut self) -> Option<Self> {
        let moto = "target/tools/pypi/bin/moto_server";
        if !has(&kit::repository(moto), skip) {
            return None;
        }
        self.spawn(&repository(moto), &format!("-H {HOST_ADDRESS} -p 9000"));
        let create = format!("curl -fsS -X PUT http://{HOST_ADDRESS}:9000/backups");
        eventually("the bucket", || self.run(&create).result());
        self.uncomment("QUORATE_ETCD_S3_BUCKET");
        self.set("QUORATE_ETCD_S3_ENDPOINT", &format!("http://{HOST_ADDRESS}:9000"));
        self.set("QUORATE_ETCD_S3_ACCESS_KEY", "test");
        self.set("QUORATE_ETCD_S3_SECRET_KEY", "test");
        Some(self)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(repository("scripts/test-host.sh"));
        command.arg("run").arg(self.dir.path()).arg(program).current_dir(self.path("")).stdin(Stdio::null());
        command
    }

    /// Starts a program that runs until the host ends.
    fn spawn(&mut self, program: &str, args: &str) {
        let mut command = self.command(program);
        self.daemons.push(command.args(args.split(' ')).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    }

    fn run(&self, line: &str) -> Ran {
        let mut words = line.split_whitespace();
        Ran::of(self.command(words.next().unwrap()).args(words))
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).succeeds().trim().to_owned()
    }

    #[track_caller]
    fn compose(&self, args: &str) -> String {
        self.ok(&format!("podman-compose -f {} {args}", self.file))
    }

    fn quorate(&self, service: &str, args: &str) -> Ran {
        self.run(&format!("podman exec test_{service}_1 quorate {args}"))
    }

    fn status(&self, service: &str) -> Value {
        serde_json::from_str(&self.quorate(service, "status -o json").out).unwrap_or_default()
    }

    fn wait_healthy(&self) {
        for service in self.services() {
            eventually(&format!("{service} to be healthy"), || {
                let status = self.status(service);
                require(
                    status["healthy"] == true && status["size"]["voters"] == self.services().len(),
                    &status["problems"],
                )
            });
        }
    }

    fn wait_problem(&self, service: &str, code: &str) {
        eventually(code, || {
            // While etcd has not been started, the status is an error on standard error.
            let ran = self.quorate(service, "status -o json");
            let status = ran.out + &ran.err;
            require(status.contains(code), status)
        });
    }

    fn up(&self) {
        self.compose("up -d");
        self.wait_healthy();
    }

    /// Returns the container's address, which is empty while it is not running.
    fn address(&self, service: &str) -> String {
        let format = "{{.NetworkSettings.Networks.test_default.IPAddress}}";
        self.run(&format!("podman container inspect --format {format} test_{service}_1")).out.trim().to_owned()
    }

    fn addresses(&self) -> BTreeSet<String> {
        self.services().iter().map(|service| self.address(service)).collect()
    }

    fn lose_volume(&self, service: &str) {
        self.ok(&format!("podman rm --force --time 0 test_{service}_1"));
        self.ok(&format!("podman volume rm test_{service}"));
    }

    /// Runs plain etcdctl in another container on the project's network. It sees the project's directory as `/files`.
    fn client(&self, args: &str) -> Ran {
        let mounts = format!("-v {}:/etcd:ro -v {}:/files", repository("target/etcd/3.6"), self.path("").display());
        let run = format!("podman run --rm --no-healthcheck --network test_default {mounts}");
        self.run(&format!("{run} --entrypoint /etcd/etcdctl quorate {args}"))
    }

    /// Retries a client's command until it succeeds, because the extra client URLs open after the server is ready.
    fn client_ok(&self, args: &str) -> String {
        eventually(args, || self.client(args).result()).trim().to_owned()
    }

    /// Issues a certificate for `app`, copies it out of the container, and returns the flags of a client that uses it.
    fn client_certificate(&self) -> String {
        let exec = format!("podman-compose -f {} exec -T {}", self.file, self.services()[0]);
        let line = format!("mkdir app && {exec} quorate certificate client app --out - | tar -x -C app");
        Ran::of(self.command("sh").args(["-c", &line])).succeeds();
        "--cacert /files/app/server-ca.crt --cert /files/app/client.crt --key /files/app/client.key".to_owned()
    }

    /// Runs `steps` while a client writes to the open URLs, and then checks that every acknowledged write is present.
    fn with_ledger(&self, steps: impl FnOnce(&Ledger)) {
        struct StopOnDrop<'a>(&'a Ledger);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.stopped.store(true, Ordering::Relaxed);
            }
        }
        let ledger = Ledger::default();
        thread::scope(|scope| {
            let _stop = StopOnDrop(&ledger);
            scope.spawn(|| ledger.write_until_stopped(self));
            ledger.wait_for_more();
            steps(&ledger);
            ledger.wait_for_more();
        });
        for service in self.services() {
            let listed =
                self.client_ok(&format!("--endpoints http://{service}:2379 get --prefix /ledger/ --keys-only"));
            let present: BTreeSet<&str> = listed.lines().collect();
            for key in ledger.acknowledged.lock().unwrap().iter() {
                assert!(present.contains(key.as_str()), "{service} has lost {key}");
            }
        }
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        if thread::panicking() {
            for service in self.services() {
                let log = self.run(&format!("podman logs --tail 25 test_{service}_1"));
                eprintln!("--- {service}\n{}\n{}", log.err, self.quorate(service, "status").out);
            }
        }
        // `wait` closes the host's standard input, which ends the host.
        drop(self.host.stdin.take());
        for process in self.daemons.iter_mut().chain([&mut self.host]) {
            let _ = process.wait();
        }
    }
}

/// The keys whose writes the cluster has acknowledged.
#[derive(Default)]
struct Ledger {
    acknowledged: Mutex<Vec<String>>,
    stopped: AtomicBool,
}

impl Ledger {
    /// Writes from the host, because a container would keep `down` from removing the network.
    fn write_until_stopped(&self, project: &Project) {
        let etcdctl = repository("target/etcd/3.6/etcdctl");
        let mut services = project.services().iter().cycle();
        let mut address = String::new();
        for number in (0_u64..).take_while(|_| !self.stopped.load(Ordering::Relaxed)) {
            let key = format!("/ledger/{number}");
            let put = format!("{etcdctl} --endpoints http://{address}:2379 --command-timeout 2s put {key} value");
            if !address.is_empty() && project.run(&put).is_success {
                self.acknowledged.lock().unwrap().push(key);
            } else {
                thread::sleep(RETRY_INTERVAL);
                address = project.address(services.next().unwrap());
            }
        }
    }

    fn wait_for_more(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let before = count();
        eventually("more acknowledged writes", || require(count() >= before + 10, count()));
    }
}

fn assert_survives_new_addresses(project: &Project) {
    project.with_ledger(|ledger| {
        for (stop, start) in [("stop", "start"), ("down", "up -d")] {
            let before = project.addresses();
            project.compose(stop);
            if stop == "down" {
                // Another project takes the subnet that `down` has released.
                project.ok("podman network create other");
            }
            project.compose(start);
            assert!(project.addresses().is_disjoint(&before), "an address was reused after {stop}");
            project.wait_healthy();
            ledger.wait_for_more();
        }
    });
}

fn assert_runs_unprivileged(project: &Project, user: &str) {
    for service in project.services() {
        let format = "{{.Config.User}},{{.HostConfig.ReadonlyRootfs}},{{.EffectiveCaps}}";
        assert_eq!(
            project.ok(&format!("podman inspect --format {format} test_{service}_1")),
            format!("{user},true,[]")
        );
        project.ok(&format!("podman healthcheck run test_{service}_1"));
        project.ok(&format!("curl -fsS http://{}:9346/readyz", project.address(service)));
    }
}

#[test]
#[ignore = "slow: make soak-compose"]
fn nothing_starts_without_a_token() {
    for file in [THREE, SINGLE] {
        let Some(project) = Project::unconfigured(file) else { return };
        project.run(&format!("podman-compose -f {file} up -d")).fails("QUORATE_TOKEN");
        assert_eq!(project.ok("podman ps --all --quiet"), "");
    }
}

#[test]
#[ignore = "slow: make soak-compose"]
fn three_servers_survive_new_addresses() {
    let Some(project) = Project::new(THREE) else { return };
    project.uncomment("QUORATE_CLIENT_URLS_OPEN");
    project.up();
    assert_runs_unprivileged(&project, "1001:1001");
    assert_survives_new_addresses(&project);
    project.client_ok("--endpoints http://etcd:2379 put a 1");
}

#[test]
#[ignore = "slow: make soak-compose"]
fn one_server_runs_as_any_user_and_survives_new_addresses() {
    let Some(project) = Project::new(SINGLE) else { return };
    project.uncomment("QUORATE_CLIENT_URLS_OPEN");
    project.set("RUN_AS", "54321:0");
    project.set("TZ", "Asia/Kathmandu");
    project.up();
    assert_runs_unprivileged(&project, "54321:0");
    // The default schedule is midnight and noon, and this zone is 5:45 ahead of UTC.
    eventually("the schedule in local time", || {
        let snapshots = project.status("etcd")["snapshots"].to_string();
        require(snapshots.contains("T06:15:00") || snapshots.contains("T18:15:00"), snapshots)
    });
    assert_survives_new_addresses(&project);
}

#[test]
#[ignore = "slow: make soak-compose"]
fn clients_need_a_certificate_by_default() {
    for file in [THREE, SINGLE] {
        let Some(project) = Project::new(file) else { return };
        project.up();
        let certificate = project.client_certificate();
        project.client_ok(&format!("--endpoints https://etcd:2379 {certificate} put a 1"));
        for anonymous in ["http://etcd:2379", "https://etcd:2379 --cacert /files/app/server-ca.crt"] {
            project.client(&format!("--endpoints {anonymous} get a")).fails("deadline exceeded");
        }
    }
}

#[test]
#[ignore = "slow: make soak-compose"]
fn clients_log_in_with_the_root_password() {
    for file in [THREE, SINGLE] {
        let Some(project) = Project::new(file) else { return };
        project.use_passwords();
        project.up();
        project.client_certificate();
        let tls = "--endpoints https://etcd:2379 --cacert /files/app/server-ca.crt";
        // With --cluster, etcdctl connects to the URLs in the member list.
        project.client_ok(&format!("{tls} --user root:{PASSWORD} endpoint health --cluster"));
        project.client_ok(&format!("{tls} --user root:{PASSWORD} put a 1"));
        project.client(&format!("{tls} get a")).fails("user name is empty");
        project.client(&format!("{tls} --user root:wrong get a")).fails("authentication failed");
    }
}

#[test]
#[ignore = "slow: make soak-compose"]
fn one_lost_volume_is_replaced_and_two_need_a_restore() {
    let Some(project) = Project::new(THREE) else { return };
    project.uncomment("QUORATE_CLIENT_URLS_OPEN");
    project.up();
    project.with_ledger(|_| {
        project.lose_volume("node1");
        project.up();
    });

    // A linearizable read proves that the survivor has every write.
    let count = "--endpoints http://node1:2379 get --prefix /ledger/";
    let before = project.client_ok(count);
    project.lose_volume("node2");
    project.lose_volume("node3");
    project.compose("up -d");
    project.wait_problem("node1", "no-quorum");
    project.compose("exec -T node1 quorate restore --yes --exclude node2 --exclude node3");
    project.wait_healthy();
    assert_eq!(project.client_ok("--endpoints http://node3:2379 get --prefix /ledger/"), before);
}

#[test]
#[ignore = "slow: make soak-compose"]
fn all_lost_volumes_are_restored_from_s3_with_the_cas() {
    for file in [THREE, SINGLE] {
        let Some(project) = Project::new(file).and_then(Project::with_s3) else { return };
        project.up();
        let first = project.services()[0];
        let client = format!("--endpoints https://etcd:2379 {}", project.client_certificate());
        let write_and_lose_all = |value: &str| {
            project.client_ok(&format!("{client} put a {value}"));
            project.quorate(first, "backup").succeeds();
            project.compose("down --volumes");
        };
        let read = || project.client_ok(&format!("{client} get a --print-value-only"));

        write_and_lose_all("1");
        project.compose("up -d");
        project.wait_problem(first, "snapshots-exist");
        project.compose(&format!("exec -T {first} quorate restore --yes"));
        project.wait_healthy();
        assert_eq!(read(), "1");

        write_and_lose_all("2");
        project.uncomment("QUORATE_RESTORE_IF_NEW");
        project.up();
        assert_eq!(read(), "2");
    }
}

/// The Compose file of quorate 0.3.0 ran the servers as root, and its members knew each other by their addresses.
#[test]
#[ignore = "slow: make soak-compose"]
fn volumes_of_root_with_members_on_addresses_are_taken_over() {
    let Some(project) = Project::new(THREE) else { return };
    let shipped = fs::read_to_string(project.path(THREE)).unwrap();
    let without_names = shipped.lines().filter(|line| !line.contains("ADVERTISE_HOST")).map(|line| format!("{line}\n"));
    fs::write(project.path(THREE), without_names.collect::<String>()).unwrap();
    project.set("RUN_AS", "0:0");
    project.uncomment("QUORATE_CLIENT_URLS_OPEN");
    project.up();
    project.ok("chmod 700 /var/lib/containers/storage/volumes/test_node1/_data");

    fs::write(project.path(THREE), shipped).unwrap();
    project.with_ledger(|_| {
        for service in project.services() {
            project.compose(&format!("up -d --no-deps --force-recreate {service}"));
            project.wait_healthy();
        }
        project.compose("stop");
        project.compose("start");
        project.wait_healthy();
    });
}

/// Starts a plain etcd on the host, and returns its client URL.
fn start_plain_etcd(project: &mut Project, data_dir: &str, port: u16) -> String {
    let url = format!("http://{HOST_ADDRESS}:{port}");
    let urls = format!("--listen-client-urls {url} --advertise-client-urls {url}");
    let peer = format!("--listen-peer-urls http://127.0.0.1:{}", port + 1);
    project.spawn(&repository("target/etcd/3.6/etcd"), &format!("--data-dir {data_dir} {urls} {peer}"));
    eventually("plain etcd", || project.run(&format!("curl -fsS {url}/health")).result());
    url
}

#[test]
#[ignore = "slow: make soak-compose"]
fn an_etcd_with_a_root_password_is_moved_in_and_back() {
    let Some(mut project) = Project::new(THREE).and_then(Project::with_s3) else { return };
    project.use_passwords();
    project.set("QUORATE_CLIENT_URLS_PASSWORD", "http://0.0.0.0:2379");
    let etcdctl = repository("target/etcd/3.6/etcdctl");
    let root = format!("--user root:{PASSWORD}");
    let old = start_plain_etcd(&mut project, "old", 12379);
    for step in [
        "put /app/a before",
        &format!("user add root:{PASSWORD}"),
        "user grant-role root root",
        "role add app",
        "role grant-permission app --prefix readwrite /app/",
        "user add app:secret",
        "user grant-role app app",
        "auth enable",
    ] {
        project.ok(&format!("{etcdctl} --endpoints {old} {step}"));
    }

    project.compose(&format!("run --rm -T node1 etcd-snapshot save --endpoints {old} {root} --s3-folder old"));
    project.set("QUORATE_RESTORE_IF_NEW", "s3://backups/old/latest");
    project.up();
    let app = "--endpoints http://etcd:2379 --user app:secret";
    assert_eq!(project.client_ok(&format!("{app} get /app/a --print-value-only")), "before");
    project.client(&format!("{app} put /other 1")).fails("permission denied");
    project.client_ok(&format!("{app} put /app/b after"));

    project.client_ok(&format!("--endpoints http://node1:2379 {root} snapshot save /files/back.db"));
    project.ok(&format!("{} snapshot restore back.db --data-dir back", repository("target/etcd/3.6/etcdutl")));
    let back = format!("{etcdctl} --endpoints {}", start_plain_etcd(&mut project, "back", 22379));
    assert_ne!(project.ok(&format!("{back} {root} del --prefix /quorate/")), "0");
    assert_eq!(project.ok(&format!("{back} --user app:secret get --prefix /app/ --print-value-only")), "before\nafter");
}

/// Starts Milvus, adds the collection that its argument names, and prints the result of a search in each collection.
const MILVUS_SESSION: &str = r#"
import sys
from milvus import MilvusServer
from pymilvus import MilvusClient

server = MilvusServer()
server.set_base_dir("milvus")
with server:
    client = MilvusClient(f"http://127.0.0.1:{server.listen_port}")
    client.create_collection(sys.argv[1], dimension=2, consistency_level="Strong")
    client.insert(sys.argv[1], [{"id": 1, "vector": [1.0, 0.0]}, {"id": 2, "vector": [0.0, 1.0]}])
    for name in sorted(client.list_collections()):
        print(name, client.search(name, [[0.1, 0.9]], limit=1)[0][0]["id"])
"#;

#[test]
#[ignore = "slow: make soak-compose"]
fn milvus_keeps_its_collections_on_an_open_url() {
    let Some(project) = Project::new(THREE) else { return };
    project.uncomment("QUORATE_CLIENT_URLS_OPEN");
    // Milvus needs a default route to choose its own address.
    project.ok(&format!("ip route add default dev lo src {HOST_ADDRESS}"));
    fs::write(project.path("session.py"), MILVUS_SESSION).unwrap();
    let session = |collection: &str| {
        project.up();
        let endpoints: Vec<String> = project.addresses().iter().map(|address| format!("{address}:2379")).collect();
        let environment = format!("ETCD_USE_EMBED=false ETCD_ENDPOINTS={}", endpoints.join(","));
        let python = repository("target/tools/podman/pypi/bin/python");
        project.ok(&format!("env {environment} timeout 300 {python} session.py {collection}"))
    };
    assert_eq!(session("first"), "first 2");
    assert_ne!(project.client_ok("--endpoints http://etcd:2379 get --prefix by-dev/meta/ --keys-only"), "");
    project.compose("down");
    assert_eq!(session("second"), "first 2\nsecond 2");
}
