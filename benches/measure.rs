//! Helpers that the benchmarks share, for measuring processes, filling databases and printing results.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{Txn, TxnOp};

use crate::kit::s3::{ACCESS_KEY, SECRET_KEY};
use crate::kit::{Etcd, Node, Ran, network};

/// Returns the arguments that follow the benchmark's name, without the flags that cargo adds.
pub fn arguments() -> impl Iterator<Item = String> {
    std::env::args().skip(2).filter(|arg| !arg.starts_with('-'))
}

/// Returns whether to run the measurement `name`. `make bench BENCHES=datastore ONLY=compaction` only runs those whose
/// name contains `compaction`.
pub fn is_wanted(name: &str) -> bool {
    arguments().next().is_none_or(|only| name.contains(&only))
}

/// Returns a size field such as `VmRSS:` from `/proc/PID/status`, in bytes.
pub fn status_field(pid: i32, field: &str) -> u64 {
    status_field_of(pid, field).unwrap()
}

/// Returns a size field from `/proc/PID/status` in bytes, or `None` if the process has exited.
pub fn status_field_of(pid: i32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024)
}

/// Returns a process's CPU time in seconds. It uses the process's CPU clock, because `/proc` only counts hundredths of
/// a second and an open dashboard page uses less than that.
pub fn processor_time(pid: i32) -> f64 {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid)).unwrap();
    Duration::from(nix::time::clock_gettime(clock).unwrap()).as_secs_f64()
}

#[allow(clippy::cast_precision_loss)]
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Prints the median and range of `samples`, with an optional target and an optional ratio to quorate's samples in
/// `against`.
pub fn row(name: &str, samples: &[Duration], aim_ms: Option<f64>, against: Option<&[Duration]>) {
    let (low, middle, high) = spread(samples);
    let aim = aim_ms.map_or_default(|aim| format!("   aim < {aim:.0} ms"));
    let ratio = against.map_or_default(|other| format!("   quorate / this: {:.2}", spread(other).1 / middle));
    println!("{name:<48} {middle:>9.0} ms    ({low:.0} to {high:.0}){aim}{ratio}");
}

/// Returns the minimum, median and maximum in milliseconds.
pub fn spread(samples: &[Duration]) -> (f64, f64, f64) {
    let mut millis: Vec<f64> = samples.iter().map(|sample| sample.as_secs_f64() * 1000.0).collect();
    millis.sort_by(f64::total_cmp);
    (millis[0], millis[millis.len() / 2], millis[millis.len() - 1])
}

/// Generates a value that resembles a Kubernetes object, with mostly repetitive and partly random content.
pub fn value(number: u64, size: usize) -> Vec<u8> {
    let mut random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut text = format!(
        "{{\"kind\":\"Pod\",\"apiVersion\":\"v1\",\"metadata\":{{\"name\":\"web-{number}\",\"namespace\":\"team-{}\"",
        number % 50
    );
    let mut field = 0;
    while text.len() < size {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        field += 1;
        let _ = write!(
            text,
            ",{{\"type\":\"Condition{}\",\"status\":\"True\",\"lastTransitionTime\":\"2026-11-{:02}T{:02}:{:02}:00Z\",\"uid\":\"{random:016x}\",\
             \"image\":\"registry.example.com/team/service-{}:v1.{}\",\"resources\":{{\"limits\":{{\"cpu\":\"500m\",\"memory\":\"256Mi\"}}}}}}",
            field % 7,
            random % 28 + 1,
            random % 24,
            random % 60,
            random % 300,
            random % 40
        );
    }
    text.truncate(size);
    text.into_bytes()
}

/// Returns the flags that quorate last started this server's etcd with.
pub fn etcd_flags(node: &Node) -> String {
    fs::read_to_string(node.etcd_dir().join("config")).unwrap()
}

/// Starts the etcd of a stopped server without quorate.
pub fn plain_etcd(node: &Node, flags: &str, more: &[&str]) -> Child {
    let (program, log) = (node.etcd.as_ref().unwrap(), File::create(node.dir.path().join("plain.log")).unwrap());
    let mut command = match &node.host.namespace {
        None => Command::new(program),
        Some(namespace) => network::command_in(namespace, program),
    };
    command
        .args(flags.lines().filter(|line| line.starts_with("--")))
        .args(more)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap()
}

/// Runs etcdctl against a server. `quorate etcdctl` would add the time that it takes to check the embedded program.
pub fn plain_etcdctl(node: &Node, args: &[&str]) -> Ran {
    let access = node.access();
    let mut command = Command::new(default_etcd().dir.join("etcdctl"));
    for (flag, file) in [("--cacert", "server-ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
        command.arg(flag).arg(access.tls.join(file));
    }
    command.arg(node.own_endpoint()).args(args).stdin(Stdio::null());
    access.inside(|| Ran::of(&command.output().unwrap()))
}

/// Sends SIGTERM to a process and waits for it to exit.
pub fn end(process: &mut Child) {
    let pid = nix::unistd::Pid::from_raw(process.id().cast_signed());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
    process.wait().unwrap();
}

/// Fills the database with values that add up to about `bytes`.
pub fn fill(node: &Node, bytes: usize) {
    const SIZE: usize = 6000;
    fill_with(node, bytes / SIZE, SIZE);
}

/// Fills the database with `keys` values of `size` bytes each.
pub fn fill_with(node: &Node, keys: usize, size: usize) {
    let put = async {
        let mut tasks = tokio::task::JoinSet::new();
        for worker in 0..8 {
            let mut client = node.access().client().await;
            tasks.spawn(async move {
                for first in (worker * 100..keys).step_by(800) {
                    let puts: Vec<TxnOp> = (first..(first + 100).min(keys))
                        .map(|number| {
                            let key = format!("/registry/pods/team-{}/web-{number}", number % 50);
                            TxnOp::put(key, value(number as u64, size), None)
                        })
                        .collect();
                    while client.txn(Txn::new().and_then(puts.clone())).await.is_err() {}
                }
            });
        }
        tasks.join_all().await;
    };
    // A runtime's threads inherit the network namespace of the thread that creates it.
    node.access().inside(|| tokio::runtime::Runtime::new().unwrap().block_on(put));
}

/// Copies a file to or from the S3 server at `endpoint`, and returns how long that took.
pub fn rclone(from: &str, to: &str, endpoint: &str) -> Duration {
    let begun = Instant::now();
    let mut command = Command::new("rclone");
    command.args(["copyto", from, to]).stdin(Stdio::null());
    // Clear the environment, which could change rclone's settings.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    for (name, value) in [
        ("RCLONE_S3_PROVIDER", "Other"),
        ("RCLONE_S3_ACCESS_KEY_ID", ACCESS_KEY),
        ("RCLONE_S3_SECRET_ACCESS_KEY", SECRET_KEY),
        ("RCLONE_S3_ENDPOINT", endpoint),
        ("RCLONE_CONFIG", "/dev/null"),
    ] {
        command.env(name, value);
    }
    Ran::of(&command.output().unwrap()).succeeds();
    begun.elapsed()
}

/// Returns the version of etcd that new clusters run.
pub fn default_etcd() -> Etcd {
    Etcd::find(crate::kit::minor_of_new_clusters()).unwrap()
}

/// Returns how often to repeat a slow measurement, which `QUORATE_BENCH_RUNS` can change.
pub fn runs() -> usize {
    usize::try_from(crate::kit::number("QUORATE_BENCH_RUNS", 5)).unwrap()
}
