//! A client that never pauses, and the tree of its writes.
//!
//! Each transaction changes one key, and swaps the key `head` from its parent's ID to its own. Any copy of the data
//! therefore names its own history, which revisions cannot do across resets and restores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp};

use crate::kit::{Access, eventually};

const PAUSE: Duration = Duration::from_millis(150);
const PREFIX: &str = "ledger/";
const HEAD: &str = "ledger/head";

/// Writes are numbered from 1 in the order in which they were sent. 0 stands for the empty database.
pub type WriteId = usize;

#[derive(Clone, Debug)]
pub struct Acknowledgement {
    pub cluster_id: String,
    pub revision: i64,
}

#[derive(Default)]
struct Tree {
    /// A write is added before it is sent, because it may take effect without a response.
    parents: BTreeMap<WriteId, WriteId>,
    acknowledged: BTreeMap<WriteId, Acknowledgement>,
}

pub struct Ledger {
    tree: Arc<Mutex<Tree>>,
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
        let done = client.txn(txn).await.ok()?;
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
        let writer = std::thread::spawn(move || {
            for server in servers.iter().cycle().take_while(|_| !stops.load(Ordering::Relaxed)) {
                server.ask(async |client| write_until_failure(client, &of_writer, &stops).await);
                std::thread::sleep(PAUSE);
            }
        });
        Self { tree, is_over, writer: Some(writer) }
    }

    pub fn acknowledged(&self) -> BTreeMap<WriteId, Acknowledgement> {
        self.tree.lock().unwrap().acknowledged.clone()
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
        head
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let ended = self.writer.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking(), "the writer panicked");
    }
}
