//! A client that never pauses, and the tree of its writes.
//!
//! Each transaction changes one key, and swaps the key `head` from its parent's ID to its own. Any copy of the data
//! therefore names its own history, which revisions cannot do across resets and restores.
//!
//! Those keys are overwritten within seconds, so a test that damages a value uses a canary, which is written only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp};

use crate::archive::put;
use crate::kit::{Access, Node, eventually};

const PAUSE: Duration = Duration::from_millis(150);
const PREFIX: &str = "ledger/";
const HEAD: &str = "ledger/head";
const CANARY_PREFIX: &str = "canary/";

/// Writes are numbered from 1 in the order in which they were sent. 0 stands for the empty database.
pub type WriteId = usize;

#[derive(Clone, Debug)]
pub struct Acknowledgement {
    pub cluster_id: String,
    pub revision: i64,
}

/// A key that is written once, with a value that occurs nowhere else in the database.
#[derive(Clone, Debug)]
pub struct Canary {
    pub key: String,
    pub value: String,
    pub revision: i64,
    /// A later write. Every state that contains this write must also contain the canary.
    followed_by: WriteId,
}

#[derive(Default)]
struct Tree {
    /// A write is added before it is sent, because it may take effect without a response.
    parents: BTreeMap<WriteId, WriteId>,
    acknowledged: BTreeMap<WriteId, Acknowledgement>,
    has_met_corrupt_alarm: bool,
}

pub struct Ledger {
    tree: Arc<Mutex<Tree>>,
    canaries: Vec<Canary>,
    avoided_server: Arc<Mutex<Option<usize>>>,
    is_over: Arc<AtomicBool>,
    writer: Option<JoinHandle<()>>,
}

/// Returns the key that a write changes, and its new value. Every fifth write is a deletion.
fn change(id: WriteId) -> (String, Option<String>) {
    (format!("{PREFIX}{}", id % 16), (!id.is_multiple_of(5)).then(|| id.to_string()))
}

async fn read_head(client: &mut Client, options: GetOptions) -> Option<WriteId> {
    let found = client.get(HEAD, Some(options)).await.ok()?;
    Some(found.kvs().first().map_or(0, |pair| pair.value_str().unwrap().parse().unwrap()))
}

/// Returns the newest write that one member has applied, even if it has no quorum.
pub fn local_head(access: &Access) -> Option<WriteId> {
    access.ask(async |client| read_head(client, GetOptions::new().with_serializable()).await)
}

async fn write_until_failure(client: &mut Client, tree: &Mutex<Tree>, is_over: &AtomicBool) -> Option<()> {
    let mut parent = read_head(client, GetOptions::new()).await?;
    while !is_over.load(Ordering::Relaxed) {
        let id = tree.lock().unwrap().parents.len() + 1;
        tree.lock().unwrap().parents.insert(id, parent);
        let is_parent = match parent {
            0 => Compare::version(HEAD, CompareOp::Equal, 0),
            _ => Compare::value(HEAD, CompareOp::Equal, parent.to_string()),
        };
        let change = match change(id) {
            (key, Some(value)) => TxnOp::put(key, value, None),
            (key, None) => TxnOp::delete(key, None),
        };
        let txn = Txn::new().when([is_parent]).and_then([TxnOp::put(HEAD, id.to_string(), None), change]);
        let done = client.txn(txn).await;
        if done.as_ref().is_err_and(|error| error.to_string().contains("corrupt cluster")) {
            tree.lock().unwrap().has_met_corrupt_alarm = true;
        }

        let done = done.ok()?;
        let header = done.header().filter(|_| done.succeeded())?;
        let (cluster_id, revision) = (format!("{:x}", header.cluster_id()), header.revision());
        tree.lock().unwrap().acknowledged.insert(id, Acknowledgement { cluster_id, revision });
        parent = id;
        tokio::time::sleep(PAUSE).await;
    }
    Some(())
}

impl Ledger {
    pub fn start(servers: Vec<Access>) -> Self {
        let (tree, is_over) = (Arc::<Mutex<Tree>>::default(), Arc::<AtomicBool>::default());
        let (of_writer, stops) = (tree.clone(), is_over.clone());
        let avoided_server = Arc::<Mutex<Option<usize>>>::default();
        let avoided = avoided_server.clone();
        let writer = std::thread::spawn(move || {
            for (index, server) in servers.iter().enumerate().cycle().take_while(|_| !stops.load(Ordering::Relaxed)) {
                if *avoided.lock().unwrap() == Some(index) {
                    continue;
                }
                server.ask(async |client| write_until_failure(client, &of_writer, &stops).await);
                std::thread::sleep(PAUSE);
            }
        });
        Self { tree, canaries: Vec::new(), avoided_server, is_over, writer: Some(writer) }
    }

    /// Keeps the client from connecting to `server`, or allows all servers again. An open connection is not closed.
    pub fn avoid(&self, server: Option<usize>) {
        *self.avoided_server.lock().unwrap() = server;
    }

    /// Writes a new canary, which [`Self::verify`] checks from now on.
    pub fn write_canary(&mut self, node: &Node) -> Canary {
        let number = self.canaries.len();
        let key = format!("{CANARY_PREFIX}{number}");
        let value = format!("the intact value of canary {number:04}");
        let revision = put(node, &key, &value);

        let canary = Canary { key, value, revision, followed_by: self.next_write() };
        self.canaries.push(canary.clone());
        canary
    }

    pub fn acknowledged(&self) -> BTreeMap<WriteId, Acknowledgement> {
        self.tree.lock().unwrap().acknowledged.clone()
    }

    pub fn has_met_corrupt_alarm(&self) -> bool {
        self.tree.lock().unwrap().has_met_corrupt_alarm
    }

    /// Waits for a write that is sent after this call, and returns it.
    #[track_caller]
    pub fn next_write(&self) -> WriteId {
        let sent = self.tree.lock().unwrap().parents.len();
        eventually("a write", || self.tree.lock().unwrap().acknowledged.range(sent + 1..).next().map(|(id, _)| *id))
    }

    /// Returns `head` and all writes that lead to it.
    pub fn ancestry(&self, head: WriteId) -> BTreeSet<WriteId> {
        let tree = self.tree.lock().unwrap();
        std::iter::successors(Some(head), |id| tree.parents.get(id).copied()).collect()
    }

    /// Asserts that a server has exactly the keys that its head implies, and returns that head.
    #[track_caller]
    pub fn verify(&self, access: &Access) -> WriteId {
        let read = || access.ask(async |client| client.get(PREFIX, Some(GetOptions::new().with_prefix())).await.ok());
        let pairs = eventually("the ledger's keys", read).take_kvs().into_iter();
        let mut found: BTreeMap<String, Option<String>> =
            pairs.map(|pair| (pair.key_str().unwrap().into(), Some(pair.value_str().unwrap().into()))).collect();
        let head = found.remove(HEAD).flatten().map_or(0, |head| head.parse().unwrap());
        let mut expected: BTreeMap<_, _> = self.ancestry(head).into_iter().map(change).collect();
        expected.retain(|_, value| value.is_some());
        assert_eq!(found, expected, "the state at write {head} has never existed");
        self.verify_canaries(access, head);
        head
    }

    #[track_caller]
    fn verify_canaries(&self, access: &Access, head: WriteId) {
        for canary in &self.canaries {
            let read = || access.ask(async |client| client.get(canary.key.as_str(), None).await.ok());
            let response = eventually("a canary", read);
            match response.kvs().first() {
                Some(pair) => assert_eq!(pair.value_str().unwrap(), canary.value, "a damaged value is being served"),
                None => assert!(!self.ancestry(head).contains(&canary.followed_by), "{} is missing", canary.key),
            }
        }
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let ended = self.writer.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking(), "the writer panicked");
    }
}
