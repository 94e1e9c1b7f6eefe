//! Measures how quickly the dashboard's first page loads, and how much CPU an open page uses. Run it with `make bench`.
//! It sets no pass or fail limits.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::kit::Node;
use crate::measure::{self, processor_time, row};

const RUNS: usize = 5;
/// How long the page stays open.
const OPEN: Duration = Duration::from_secs(60);
/// How often the page's script refreshes it.
const REFRESH: Duration = Duration::from_secs(10);

/// A running `quorate dashboard`, and a browser session with it.
pub struct DashboardClient {
    process: Child,
    host: String,
    cookie: String,
}

impl DashboardClient {
    pub fn open(node: &Node) -> Self {
        let mut command = node.quorate_command(&["dashboard", "--port=0"]);
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut address = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut address).unwrap();
        let (host, query) = address.trim().trim_start_matches("http://").split_once('/').unwrap();

        let mut client = Self { process, host: host.to_owned(), cookie: String::new() };
        let welcome = client.get(query);
        let cookie = welcome.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
        cookie.split(';').next().unwrap().clone_into(&mut client.cookie);
        client
    }

    /// Returns the response to a request for `path`, with its headers.
    pub fn get(&self, path: &str) -> String {
        let Self { host, cookie, .. } = self;
        let mut stream = TcpStream::connect(host.replace("localhost", "127.0.0.1")).unwrap();
        write!(stream, "GET /{path} HTTP/1.1\r\nHost: {host}\r\nCookie: {cookie}\r\n\r\n").unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    pub fn close(mut self) {
        measure::end(&mut self.process);
    }
}

pub fn run() {
    let etcd = measure::default_etcd();
    println!("The dashboard of a server with etcd {}, {RUNS} runs, medians (min to max)\n", etcd.version());
    let mut node = Node::new(&etcd);
    node.start_serving();
    for _ in 0..20 {
        node.quorate(&["etcd-snapshot", "save", "--wait"]).succeeds();
    }
    let mut took = Vec::new();
    for run in 0..RUNS {
        let dashboard = DashboardClient::open(&node);
        let begun = Instant::now();
        assert!(dashboard.get("").contains("Healthy: "));
        took.push(begun.elapsed());
        if run + 1 == RUNS {
            let own = dashboard.process.id().cast_signed();
            let all = || processor_time(own) + processor_time(node.launcher_pid());
            let idle = all();
            std::thread::sleep(OPEN);
            let (before, begun) = (all(), Instant::now());
            while begun.elapsed() < OPEN {
                dashboard.get("");
                std::thread::sleep(REFRESH);
            }
            let share = (all() - before - (before - idle)) / OPEN.as_secs_f64() * 100.0;
            println!("{:<48} {share:>9.2} %      aim < 0.1 %", "an open page, of one core");
        }
        dashboard.close();
    }
    row("the first page", &took, Some(100.0), None);
    node.stop();
}
