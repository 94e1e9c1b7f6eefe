//! Measures how quickly the dashboard's first page loads, and how much CPU an open page uses. Run it with `make bench`.
//! It sets no pass or fail limits.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::kit::Node;
use crate::measure::{self, processor_time, row};

const RUNS: usize = 5;
/// How long the page stays open.
const OPEN: Duration = Duration::from_secs(60);
/// How often the page's script refreshes it.
const REFRESH: Duration = Duration::from_secs(10);

pub fn run() {
    let etcd = measure::default_etcd();
    println!("The dashboard of a server with etcd {}, {RUNS} runs, medians (min to max)\n", etcd.version());
    let mut node = Node::new(&etcd);
    node.start_ready();
    for _ in 0..20 {
        node.quorate(&["etcd-snapshot", "save", "--wait"]).succeeds();
    }
    let mut took = Vec::new();
    for run in 0..RUNS {
        let mut command = node.quorate_command(&["dashboard", "--port=0"]);
        let mut pages = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut address = String::new();
        BufReader::new(pages.stdout.take().unwrap()).read_line(&mut address).unwrap();
        let (host, query) = address.trim().trim_start_matches("http://").split_once('/').unwrap();
        let get = |path: &str, cookie: &str| -> String {
            let mut stream = TcpStream::connect(host.replace("localhost", "127.0.0.1")).unwrap();
            write!(stream, "GET /{path} HTTP/1.1\r\nHost: {host}\r\nCookie: {cookie}\r\n\r\n").unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).unwrap();
            answer
        };
        let welcome = get(query, "");
        let cookie = welcome.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
        let cookie = cookie.split(';').next().unwrap();
        let begun = Instant::now();
        assert!(get("", cookie).contains("Healthy: "));
        took.push(begun.elapsed());
        if run + 1 == RUNS {
            let own = pages.id().cast_signed();
            let all = || processor_time(own) + processor_time(node.launcher_pid());
            let idle = all();
            std::thread::sleep(OPEN);
            let (before, begun) = (all(), Instant::now());
            while begun.elapsed() < OPEN {
                get("", cookie);
                std::thread::sleep(REFRESH);
            }
            let share = (all() - before - (before - idle)) / OPEN.as_secs_f64() * 100.0;
            println!("{:<48} {share:>9.2} %      aim < 0.1 %", "an open page, of one core");
        }
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pages.id().cast_signed()), nix::sys::signal::Signal::SIGTERM)
            .unwrap();
        pages.wait().unwrap();
    }
    row("the first page", &took, Some(100.0), None);
    node.stop();
}
