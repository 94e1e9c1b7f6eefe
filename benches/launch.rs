//! Compares quorate's startup time and idle cost with a bare etcd of the same version and settings. Run it with `make
//! bench`.
//!
//! It prints medians and ratios from a single run, next to the project's targets. It sets no pass or fail limits,
//! because timings vary between machines.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant, SystemTime};

use crate::kit::{self, Node};
use crate::measure::{self, end, etcd_flags, mib, plain_etcd, processor_time, row, status_field};

const RUNS: usize = 7;
const IDLE: Duration = Duration::from_secs(60);

pub fn run() {
    let etcd = measure::default_etcd();
    println!("quorate against etcd {}, {} runs each, medians (min to max)\n", etcd.version(), RUNS);
    let mut node = Node::new(&etcd).arg("--log-format=json");
    let (first, restarts) = starts(&mut node);
    let own: Vec<Duration> = restarts.iter().map(|start| start.own).collect();
    row(
        "launcher's own part of a first start",
        &first.iter().map(|start| start.own).collect::<Vec<_>>(),
        Some(100.0),
        None,
    );
    row("launcher's own part of a restart", &own, Some(100.0), None);
    let total: Vec<Duration> = restarts.iter().map(|start| start.total).collect();
    let bare = bare_restarts(&node, &[]);
    let bare_usual = bare_restarts(&node, &["--heartbeat-interval=100", "--election-timeout=1000"]);
    let bare_slow = bare_restarts(&node, &["--heartbeat-interval=500", "--election-timeout=5000"]);
    row("restart until ready: quorate", &total, Some(500.0), None);
    row("restart until ready: bare etcd, same settings", &bare, None, Some(&total));
    row("restart until ready: bare etcd, 100/1000 ms", &bare_usual, None, Some(&total));
    row("restart until ready: bare etcd, 500/5000 ms", &bare_slow, None, Some(&total));
    idle(&mut node);
    let size = fs::metadata(kit::executable()).unwrap().len();
    println!("{:<48} {:>9.1} MiB", "size of the executable", mib(size));
}

struct Start {
    /// The time that quorate adds before etcd is spawned and after etcd is ready.
    own: Duration,
    total: Duration,
}

/// Measures first starts in an empty directory, and then restarts with existing data.
fn starts(node: &mut Node) -> (Vec<Start>, Vec<Start>) {
    let first = (0..RUNS)
        .map(|_| {
            let _ = fs::remove_dir_all(&node.data_dir);
            start(node)
        })
        .collect();
    (first, (0..RUNS).map(|_| start(node)).collect())
}

/// Measures one start from exec to `READY=1`, using a socket that stands in for systemd.
fn start(node: &mut Node) -> Start {
    let socket = node.dir.path().join("notify");
    let _ = fs::remove_file(&socket);
    let _ = fs::remove_file(node.log_path());
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(kit::DEADLINE)).unwrap();
    // The measurement needs the lines about the child process and etcd's own lines, which only appear at debug level.
    let debug = ("QUORATE_LOG".to_owned(), "debug".to_owned());
    node.env = vec![("NOTIFY_SOCKET".into(), socket.display().to_string()), debug];
    let begun = SystemTime::now();
    node.start();
    let mut buffer = [0; 4096];
    let ready = loop {
        let length = systemd.recv(&mut buffer).unwrap();
        if String::from_utf8_lossy(&buffer[..length]).contains("READY=1") {
            break SystemTime::now();
        }
    };
    kit::eventually("the ready line", || node.log().contains("etcd is ready").then_some(()));
    let log = node.log();
    let spawned = logged_at(&log, "etcd started");
    let serving = logged_at(&log, "ready to serve client requests");
    node.stop();
    let since = |later: SystemTime, earlier: SystemTime| later.duration_since(earlier).unwrap_or_default();
    Start { own: since(spawned, begun) + since(ready, serving), total: since(ready, begun) }
}

fn logged_at(log: &str, message: &str) -> SystemTime {
    let line = log.lines().find(|line| line.contains(message)).unwrap_or_else(|| panic!("no `{message}` in\n{log}"));
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    quorate_base::clock::parse_rfc3339(line["time"].as_str().unwrap()).unwrap()
}

/// Measures how long etcd takes to report that it is healthy without quorate, using the same flags and data.
fn bare_restarts(node: &Node, overrides: &[&str]) -> Vec<Duration> {
    (0..RUNS)
        .map(|_| {
            let begun = Instant::now();
            let mut etcd = plain_etcd(node, &etcd_flags(node), overrides);
            kit::eventually("a healthy bare etcd", || {
                std::net::TcpStream::connect(("127.0.0.1", node.ports.etcd_metrics())).ok()?;
                kit::http_get(node.ports.etcd_metrics(), "/health").1.contains("\"true\"").then_some(())
            });
            let took = begun.elapsed();
            end(&mut etcd);
            took
        })
        .collect()
}

/// Measures the memory and CPU use of the launcher and its etcd during a minute without clients, and the CPU use of a
/// bare etcd.
fn idle(node: &mut Node) {
    node.env.clear();
    node.start_serving();
    let (launcher, child) = (node.launcher_pid(), node.child_pid().unwrap());
    std::thread::sleep(Duration::from_secs(5));
    let before = [processor_time(launcher), processor_time(child)];
    std::thread::sleep(IDLE);
    let after = [processor_time(launcher), processor_time(child)];
    let percent = |index: usize| (after[index] - before[index]) / IDLE.as_secs_f64() * 100.0;
    let [launcher_cpu, child_cpu] = [percent(0), percent(1)];
    let [launcher_memory, child_memory] = [resident(launcher), resident(child)];
    let anonymous = status_field(launcher, "RssAnon:");
    node.stop();
    let mut etcd = plain_etcd(node, &etcd_flags(node), &["--heartbeat-interval=100", "--election-timeout=1000"]);
    let pid = etcd.id().cast_signed();
    std::thread::sleep(Duration::from_secs(5));
    let before = processor_time(pid);
    std::thread::sleep(IDLE);
    let bare_cpu = (processor_time(pid) - before) / IDLE.as_secs_f64() * 100.0;
    end(&mut etcd);
    println!(
        "{:<48} {:>9.1} MiB   aim < 20 MiB; {:.1} MiB of it anonymous; its etcd: {:.1} MiB (ratio {:.2})",
        "launcher's memory at idle (resident)",
        mib(launcher_memory),
        mib(anonymous),
        mib(child_memory),
        mib(launcher_memory) / mib(child_memory)
    );
    println!(
        "{:<48} {launcher_cpu:>9.2} %     aim < 0.2 %; its etcd {child_cpu:.2} %, a bare etcd with 100/1000 ms {bare_cpu:.2} %",
        "launcher's processor time at idle, of a core"
    );
}

fn resident(pid: i32) -> u64 {
    status_field(pid, "VmRSS:")
}
