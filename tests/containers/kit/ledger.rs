//! A client that writes continuously, and the ledger of the writes that the cluster has acknowledged.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::node::script;
use super::{Node, Ran, eventually, require};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// etcdctl on the node, with the flags that select an endpoint and credentials.
#[derive(Clone)]
pub struct Client {
    dir: PathBuf,
    flags: String,
}

impl Client {
    pub fn new(node: &Node, flags: &str) -> Self {
        Self { dir: node.path(""), flags: flags.to_owned() }
    }

    /// Runs etcdctl on a new connection. The command is split at spaces.
    pub fn run(&self, command: &str) -> Ran {
        let line = format!("run etcdctl {} {command}", self.flags);
        Ran::of(script(&self.dir).args(line.split_whitespace()))
    }
}

/// A write that the cluster has acknowledged.
#[derive(Clone, Copy)]
#[allow(dead_code, reason = "only the benchmark reads every field")]
pub struct Acknowledgement {
    pub at: Instant,
    /// The number of attempts that failed before the write succeeded.
    pub failures: usize,
}

#[derive(Default)]
struct Shared {
    acknowledgements: Mutex<Vec<Acknowledgement>>,
    last_error: Mutex<String>,
    is_stopped: AtomicBool,
}

/// Writes numbered keys in order, and retries each write until it is acknowledged.
pub struct Writer {
    client: Client,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// The numbers of the writes that a test allows to be lost.
    excused: Vec<Range<usize>>,
}

fn key(number: usize) -> String {
    format!("/ledger/{number:06}")
}

fn value(number: usize) -> String {
    format!("value-{number}")
}

impl Writer {
    /// Starts writing, and waits for the first acknowledgements.
    pub fn start(client: &Client) -> Self {
        let shared = Arc::new(Shared::default());
        let thread = thread::spawn({
            let (client, shared) = (client.clone(), shared.clone());
            move || write_until_stopped(&client, &shared)
        });
        let writer = Self { client: client.clone(), shared, thread: Some(thread), excused: Vec::new() };
        writer.wait_for_more(10);
        writer
    }

    pub fn acknowledgements(&self) -> Vec<Acknowledgement> {
        self.shared.acknowledgements.lock().unwrap().clone()
    }

    /// Returns the number of acknowledged writes, which is also the number of the next write.
    pub fn count(&self) -> usize {
        self.shared.acknowledgements.lock().unwrap().len()
    }

    #[track_caller]
    pub fn wait_for_more(&self, more: usize) {
        let wanted = self.count() + more;
        eventually("more writes", || require(self.count() >= wanted, self.shared.last_error.lock().unwrap()));
    }

    /// Allows the writes from number `first` up to the write that is in progress to be lost.
    pub fn excuse_from(&mut self, first: usize) {
        self.excused.push(first..self.count() + 1);
    }

    /// Asserts that the cluster accepts new writes, has every acknowledged write, and has nothing that was not written.
    #[track_caller]
    pub fn verify(&self) {
        self.wait_for_more(10);
        let acknowledged = self.count();
        let listing = eventually("a read", || self.client.run("get --prefix /ledger/").result());
        let lines: Vec<&str> = listing.lines().collect();
        let mut stored: BTreeMap<&str, &str> = lines.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        let mut lost = Vec::new();
        for number in 0..=self.count() {
            match stored.remove(key(number).as_str()) {
                Some(found) => assert_eq!(found, value(number)),
                None if number >= acknowledged || self.excused.iter().any(|range| range.contains(&number)) => {}
                None => lost.push(number),
            }
        }
        assert!(lost.is_empty(), "{} of {acknowledged} acknowledged writes were lost: {lost:?}", lost.len());
        assert!(stored.is_empty(), "these keys were never written: {stored:?}");
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn write_until_stopped(client: &Client, shared: &Shared) {
    let (mut number, mut failures) = (0, 0);
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let ran = client.run(&format!("--command-timeout=2s put {} {}", key(number), value(number)));
        if ran.is_success {
            shared.acknowledgements.lock().unwrap().push(Acknowledgement { at: Instant::now(), failures });
            (number, failures) = (number + 1, 0);
        } else {
            *shared.last_error.lock().unwrap() = ran.err;
            failures += 1;
        }
        thread::sleep(WRITE_INTERVAL);
    }
}
