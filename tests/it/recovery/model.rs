//! Compares `undelete` and `revert` with a model that keeps every state, over random writes, pauses, restores and gaps,
//! and from each source of values. `QUORATE_TEST_SEED` and `QUORATE_TEST_OPERATIONS` vary it.

use std::collections::BTreeMap;

use etcd_client::{DeleteOptions, GetOptions, PutOptions, Txn, TxnOp};
use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::json;
use crate::archive::{archive_dir, archiving, flush, segments, start_archiving, wait_restorable};
use crate::datastore::differential::Random;
use crate::kit::{Etcd, FaultHold, Node, eventually, number};

const PREFIXES: [&str; 3] = ["/m/", "/m/a/", "/m/b/"];

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    value: String,
    is_leased: bool,
}

type Keys = BTreeMap<String, Entry>;

/// One state of the current history.
#[derive(Clone, Debug)]
struct State {
    revision: i64,
    keys: Keys,
    /// The keys that this revision has deleted, as they were before.
    deleted: Keys,
    /// The number of long pauses before it.
    pauses: i64,
    /// States with the same number were written in quick succession.
    burst: u64,
}

struct Model {
    node: Node,
    random: Random,
    history: Vec<State>,
    pauses: i64,
    burst: u64,
    has_gap: bool,
    /// The number of commands that have changed keys.
    repairs: usize,
}

fn without_notes(mut plan: Value) -> Value {
    plan.as_object_mut().unwrap().remove("notes");
    plan
}

impl Model {
    fn pick(&mut self, limit: usize) -> usize {
        usize::try_from(self.random.number(limit as u64)).unwrap()
    }

    fn now(&self) -> Keys {
        self.history.last().map_or_default(|state| state.keys.clone())
    }

    /// Adds etcd's current state to the history.
    fn record(&mut self) {
        let read = || {
            self.node.access().ask(async |client| client.get("/m/", Some(GetOptions::new().with_prefix())).await.ok())
        };
        let found = eventually("the keys", read);
        let entry = |pair: &etcd_client::KeyValue| {
            let value = pair.value_str().unwrap().to_owned();
            (pair.key_str().unwrap().to_owned(), Entry { value, is_leased: pair.lease() != 0 })
        };
        let (keys, mut deleted): (Keys, _) = (found.kvs().iter().map(entry).collect(), self.now());
        deleted.retain(|key, _| !keys.contains_key(key));
        let revision = found.header().unwrap().revision();
        self.history.push(State { revision, keys, deleted, pauses: self.pauses, burst: self.burst });
    }

    fn write(&mut self) {
        let names = ["/m/a/1", "/m/a/2", "/m/a/3", "/m/b/1", "/m/b/2", "/m/c"];
        let (first, value, kind) = (self.pick(names.len()), self.pick(1000).to_string(), self.pick(10));
        let [key, other] = [names[first], names[(first + 1) % names.len()]];
        let prefix = PREFIXES[self.pick(PREFIXES.len())];
        let written = self.node.access().ask(async |client| {
            let operations = match kind {
                0..4 => vec![TxnOp::put(key, value, None)],
                4 => {
                    let lease = client.lease_grant(3600, None).await.ok()?.id();
                    vec![TxnOp::put(key, value, Some(PutOptions::new().with_lease(lease)))]
                }
                5 | 6 => vec![TxnOp::delete(key, None)],
                7 => vec![TxnOp::delete(prefix, Some(DeleteOptions::new().with_prefix()))],
                _ => vec![TxnOp::put(key, value, None), TxnOp::delete(other, None)],
            };
            client.txn(Txn::new().and_then(operations)).await.ok()
        });
        written.unwrap();
        self.record();
    }

    /// Checks that a repair has the same plan if the datastore's history ends at its first or second read, as it does
    /// after a compaction. Only the archive can have a gap.
    fn compare_sources(&self, args: &[&str]) {
        let plan = |fault: &str| {
            let args = [args, &["--dry-run", "--show-values", "-ojson"]].concat();
            let ran = self.node.quorate_with(&[("FAILPOINTS", &format!("repair::live={fault}"))], &args);
            ran.error_code().map_or_else(|| Ok(without_notes(json(&ran))), Err)
        };
        let live = plan("off");
        for fault in ["return", "1*off->return"] {
            let other = plan(fault);
            assert!(other == live || (self.has_gap && other == Err(ErrorCode::ArchiveGap)), "{other:#?}\n{live:#?}");
        }
    }

    /// Runs a command, and returns its result or its error code. A gap is only a valid excuse if there is one.
    fn run(&mut self, args: &[&str]) -> Result<Value, ErrorCode> {
        println!("quorate {}", args.join(" "));
        let ran = self.node.quorate(&[args, &["--yes", "-ojson"]].concat());
        match ran.error_code() {
            None => Ok(json(&ran)),
            Some(code @ ErrorCode::ArchiveGap) if self.has_gap => Err(code),
            Some(code @ ErrorCode::KeyNotFound) => Err(code),
            // Random writes often resemble routine deletions. The last command of the advice selects all of them.
            Some(ErrorCode::SnapshotAmbiguous) if args.len() == 2 => {
                let text = ran.out + &ran.err;
                let words = text.rsplit_once("For all of them").unwrap().1.split([' ', '"']);
                let limits = words.filter(|word| word.starts_with("--since=") || word.starts_with("--until=")).take(2);
                self.run(&args.iter().copied().chain(limits.map(str::trim)).collect::<Vec<_>>())
            }
            Some(_) => panic!("{ran:#?}\n{:#?}", self.history),
        }
    }

    fn expect(&mut self, expected: &Keys) {
        self.repairs += usize::from(*expected != self.now());
        self.record();
        assert_eq!(self.now(), *expected, "{:#?}", self.history);
    }

    fn undelete(&mut self, prefix: &str) {
        // Each key counts with its newest deletion.
        let mut deleted: BTreeMap<String, (Entry, State)> = BTreeMap::new();
        for state in &self.history {
            let selected = state.deleted.iter().filter(|(key, _)| key.starts_with(prefix));
            deleted.extend(selected.map(|(key, entry)| (key.clone(), (entry.clone(), state.clone()))));
        }
        deleted.retain(|_, (entry, _)| !entry.is_leased);
        let last = deleted.values().map(|(_, state)| state).max_by_key(|state| state.revision).cloned();
        let mut expected = self.now();
        self.compare_sources(&["undelete", prefix]);
        match (self.run(&["undelete", prefix]), last) {
            (Ok(result), Some(last)) => {
                let first = result["deletion"]["first_revision"].as_i64().unwrap();
                for (key, (entry, state)) in deleted {
                    // Only the real time decides about deletions between a burst and a long pause.
                    let is_selected = state.revision >= first;
                    assert!(is_selected || state.burst != last.burst, "{key} is missing: {result:#}");
                    assert!(!is_selected || state.pauses == last.pauses, "{key} is from another deletion: {result:#}");
                    if is_selected {
                        expected.entry(key).or_insert(entry);
                    }
                }
                self.expect(&expected);
                assert_eq!(self.run(&["undelete", prefix]).unwrap()["copied"], 0);
            }
            (Err(ErrorCode::KeyNotFound), Some(last)) => panic!("the deletion was not found: {last:#?}"),
            _ => self.expect(&expected),
        }
    }

    fn revert(&mut self, prefix: &str) {
        let (at, deletes) = (self.pick(self.history.len()), self.pick(2) == 0);
        let (target, mut expected) = (self.history[at].clone(), self.now());
        let to = format!("--to={}", target.revision);
        let args = [&["revert", prefix, &to][..], if deletes { &["--delete-created"] } else { &[] }].concat();
        self.compare_sources(&args);
        self.compare_sources(&["revert", prefix]);
        let result = self.run(&args);
        if result != Err(ErrorCode::ArchiveGap) {
            let is_kept =
                |key: &String, now: &Entry| !key.starts_with(prefix) || now.is_leased || target.keys.contains_key(key);
            expected.retain(|key, now| !deletes || is_kept(key, now));
            for (key, then) in target.keys.iter().filter(|(key, then)| key.starts_with(prefix) && !then.is_leased) {
                if expected.get(key).is_none_or(|now| !now.is_leased) {
                    expected.insert(key.clone(), then.clone());
                }
            }
        }
        self.expect(&expected);
    }

    fn restore(&mut self) {
        let at = self.history.len().saturating_sub(1 + self.pick(6));
        let (revision, mut expected) = (self.history[at].revision, self.history[at].keys.clone());
        if self.run(&["restore", &format!("--to={revision}"), "--allow-empty"]).is_ok() {
            self.history.retain(|state| state.revision <= revision);
            wait_restorable(&self.node);
            // A restore deletes the keys with leases, which hides any earlier deletion of those keys.
            self.record();
            expected.retain(|_, entry| !entry.is_leased);
            assert_eq!(self.now(), expected);
        }
    }

    /// Deletes a segment before the last one, and sometimes etcd's own history of it too.
    fn make_gap(&mut self) {
        flush(&self.node);
        let all = segments(&archive_dir(&self.node));
        let newest = all.iter().max_by_key(|path| path.file_name()).unwrap();
        let (back, is_compacted) = (self.pick(4), self.pick(2) == 0);
        let mut older: Vec<_> = all.iter().filter(|path| *path != newest).collect();
        older.sort_by_key(|path| path.file_name());
        if let Some(path) = older.iter().rev().nth(back) {
            std::fs::remove_file(path).unwrap();
            self.has_gap = true;
        }
        let revision = self.history.last().unwrap().revision;
        self.node.access().ask(async |client| client.compact(revision * i64::from(is_compacted), None).await.ok());
        self.node.quorate(&["backup"]).succeeds();
    }
}

#[test]
fn undelete_and_revert_agree_with_a_model() {
    let (seed, rounds) = (number("QUORATE_TEST_SEED", 17), number("QUORATE_TEST_OPERATIONS", 14));
    println!("QUORATE_TEST_SEED={seed}");
    let mut node = archiving(Node::new(&Etcd::usual())).with_clock(-50_000);
    start_archiving(&mut node);
    let (random, history) = (Random(seed), Vec::new());
    let mut model = Model { node, random, history, pauses: 0, burst: 0, has_gap: false, repairs: 0 };
    model.record();
    for round in 0..rounds {
        model.burst += 1;
        for _ in 0..=model.pick(8) {
            model.write();
        }
        model.burst += 1;
        let prefix = PREFIXES[model.pick(PREFIXES.len())];
        match (round % 7, model.pick(3)) {
            (2, _) => model.restore(),
            (5, _) => model.make_gap(),
            (_, 0) => {
                flush(&model.node);
                model.pauses += 1;
                model.node.set_clock(model.pauses * 30 - 50_000);
                continue;
            }
            _ => {}
        }
        model.undelete(prefix);
        if model.pick(2) == 0 {
            model.revert(prefix);
        }
    }
    assert!(model.repairs as u64 >= rounds / 7, "only {} commands have changed anything", model.repairs);
    model.node.stop();
}

/// The first request is answered by the datastore, and the remaining keys have to come from the archive.
#[test]
fn a_compaction_in_the_middle_of_a_repair_does_not_change_its_result() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let write = |prefix: &str| {
        let put = |number| TxnOp::put(format!("/k/{number:03}"), format!("{prefix}{number}"), None);
        let revision = node.access().ask(async |client| {
            client.txn(Txn::new().and_then((0..100).map(put).collect::<Vec<_>>())).await.ok()?;
            let last = client.txn(Txn::new().and_then((100..200).map(put).collect::<Vec<_>>())).await.ok()?;
            Some(last.header()?.revision())
        });
        flush(&node);
        revision.unwrap().to_string()
    };
    let good = write("good");
    let expected = node.etcdctl(&["get", "--prefix", "/k/"]);
    let repair = |args: &[&str]| {
        let hold = FaultHold::new();
        let fault = format!("repair::live=1*off->{}", hold.action());
        let mut child = node.quorate_command(args).arg("--yes").env("FAILPOINTS", fault).spawn().unwrap();
        hold.wait_reached();
        let compacted = node.access().ask(async |client| {
            let revision = client.put("other", "", None).await.ok()?.header()?.revision();
            client.compact(revision, None).await.ok()
        });
        compacted.unwrap();
        hold.release();
        assert!(child.wait().unwrap().success());
        assert_eq!(node.etcdctl(&["get", "--prefix", "/k/"]), expected, "{args:?}");
    };
    write("bad");
    repair(&["revert", "/k/", "--to", &good]);
    flush(&node);
    node.etcdctl(&["del", "--prefix", "/k/"]);
    repair(&["undelete", "/k/"]);
    node.stop();
}
