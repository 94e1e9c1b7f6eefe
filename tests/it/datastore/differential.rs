//! Random operations on a real etcd and on the server over SQLite: every answer must be the same, the refusals, too.
//!
//! The seed is printed; `QUORATE_TEST_SEED` and `QUORATE_TEST_OPERATIONS` repeat a run, or make it longer.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;

use serde_json::{Map, Value, json};

use super::peers::{Peer, chunk};
use crate::kit::database::{Database, Kind};
use crate::kit::{Etcd, eventually, http_get, number};

pub const KEYS: [&str; 12] = ["a", "b", "c", "d", "e", "aa", "ab", "b/1", "b/2", "\0", "z", "\u{ff}"];

/// In base64, as the gateway has keys and values.
pub fn encoded(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let of_three = |part: &[u8]| {
        let bits = part.iter().chain(&[0, 0]).take(3).fold(0, |bits, byte| bits << 8 | usize::from(*byte));
        let digit =
            |place: usize| if place <= part.len() { char::from(DIGITS[bits >> (18 - 6 * place) & 63]) } else { '=' };
        [0, 1, 2, 3].map(digit)
    };
    text.as_bytes().chunks(3).flat_map(of_three).collect()
}

/// `SplitMix64`.
pub struct Random(pub u64);

impl Random {
    pub fn number(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below
    }

    pub fn chance(&mut self, percent: u64) -> bool {
        self.number(100) < percent
    }

    pub fn one<'t>(&mut self, of: &[&'t str]) -> &'t str {
        of[usize::try_from(self.number(of.len() as u64)).unwrap()]
    }
}

/// What is known of the data, so that most requests mean something.
pub struct Generator {
    pub random: Random,
    revision: i64,
    leases: Vec<i64>,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self { random: Random(seed), revision: 1, leases: Vec::new() }
    }

    /// Records the revision and the leases after a request has succeeded.
    pub fn learn(&mut self, path: &str, request: &Value, response: &Value) {
        let number = |value: &Value| value.as_str().and_then(|text| text.parse::<i64>().ok());
        self.revision = self.revision.max(number(&response["header"]["revision"]).unwrap_or(0));
        match path {
            "lease/grant" => self.leases.extend(number(&response["ID"])),
            "lease/revoke" => self.leases.retain(|lease| json!(lease) != request["ID"]),
            _ => {}
        }
    }

    fn key(&mut self) -> String {
        if self.random.chance(3) { String::new() } else { encoded(self.random.one(&KEYS)) }
    }

    fn range(&mut self) -> Map<String, Value> {
        let mut request = Map::from_iter([("key".to_owned(), json!(self.key()))]);
        match self.random.number(20) {
            0..=7 => {}
            8..=10 => drop(request.insert("range_end".into(), json!(encoded("\0")))),
            _ => drop(request.insert("range_end".into(), json!(encoded(self.random.one(&KEYS))))),
        }
        request
    }

    fn near_revision(&mut self) -> i64 {
        match self.random.number(20) {
            0..=11 => 0,
            12..=17 => (self.revision - i64::try_from(self.random.number(12)).unwrap()).max(0),
            18 => self.revision + 1,
            _ => -1,
        }
    }

    fn read(&mut self) -> Value {
        let mut request = self.range();
        let mut set = |name: &str, value: Value| drop(request.insert(name.to_owned(), value));
        if self.random.chance(40) {
            set("revision", json!(self.near_revision()));
        }
        let sorts = self.random.chance(40);
        if sorts {
            set("sort_target", json!(self.random.one(&["KEY", "VERSION", "CREATE", "MOD", "VALUE"])));
        // A limit together with an unstable sort has several right answers.
        } else if self.random.chance(40) {
            set("limit", json!(i64::try_from(self.random.number(5)).unwrap() - 1));
        }
        if self.random.chance(40) {
            set("sort_order", json!(self.random.one(&["NONE", "ASCEND", "DESCEND"])));
        }
        for flag in ["keys_only", "count_only", "serializable"] {
            if self.random.chance(15) {
                set(flag, json!(true));
            }
        }
        for filter in ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"] {
            if self.random.chance(7) {
                set(filter, json!((self.revision - i64::try_from(self.random.number(10)).unwrap()).max(0)));
            }
        }
        request.into()
    }

    fn lease(&mut self) -> i64 {
        let known = self.leases.len() as u64;
        if known == 0 || self.random.chance(10) {
            return 77_777;
        }
        self.leases[usize::try_from(self.random.number(known)).unwrap()]
    }

    fn put(&mut self) -> Value {
        let mut request = json!({ "key": self.key(), "value": encoded(self.random.one(&["", "x", "y", "zz"])) });
        if self.random.chance(20) {
            request["lease"] = json!(self.lease());
        }
        request["prev_kv"] = json!(self.random.chance(30));
        for (flag, field) in [("ignore_value", "value"), ("ignore_lease", "lease")] {
            if self.random.chance(7) {
                request[flag] = json!(true);
                if self.random.chance(80) {
                    request[field] = Value::Null;
                }
            }
        }
        request
    }

    fn delete(&mut self, within_txn: bool) -> Value {
        let mut request = self.range();
        // An etcd ends with a panic if a transaction deletes everything and puts a key with `ignore_value`.
        if within_txn && request.get("range_end") == Some(&json!(encoded("\0"))) {
            request.remove("range_end");
        }
        request.insert("prev_kv".into(), json!(self.random.chance(40)));
        request.into()
    }

    fn compare(&mut self) -> Value {
        let (target, field) = [
            ("VERSION", "version"),
            ("CREATE", "create_revision"),
            ("MOD", "mod_revision"),
            ("VALUE", "value"),
            ("LEASE", "lease"),
        ][usize::try_from(self.random.number(5)).unwrap()];
        let mut compare =
            if self.random.chance(30) { self.range() } else { Map::from_iter([("key".into(), json!(self.key()))]) };
        compare.insert("target".into(), json!(target));
        compare.insert("result".into(), json!(self.random.one(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])));
        if self.random.chance(90) {
            let number = [0, 0, 1, 2, (self.revision - 3).max(0)][usize::try_from(self.random.number(5)).unwrap()];
            let value =
                if target == "VALUE" { json!(encoded(self.random.one(&["", "x", "y"]))) } else { json!(number) };
            compare.insert(field.into(), value);
        }
        compare.into()
    }

    fn txn(&mut self, depth: u64) -> Value {
        let mut branch = |most: u64| {
            let count = self.random.number(most);
            (0..count)
                .map(|_| match self.random.number(20) {
                    0..=5 => json!({ "request_range": self.read() }),
                    6..=8 => json!({ "request_delete_range": self.delete(true) }),
                    9..=11 if depth < 3 => json!({ "request_txn": self.txn(depth + 1) }),
                    _ => json!({ "request_put": self.put() }),
                })
                .collect::<Vec<_>>()
        };
        let (success, failure) = (branch(4), branch(3));
        let count = self.random.number(3);
        json!({ "compare": (0..count).map(|_| self.compare()).collect::<Vec<_>>(), "success": success, "failure": failure })
    }

    pub fn request(&mut self) -> (&'static str, Value) {
        match self.random.number(100) {
            0..=24 => ("kv/range", self.read()),
            25..=49 => ("kv/put", self.put()),
            50..=59 => ("kv/deleterange", self.delete(false)),
            60..=84 => ("kv/txn", self.txn(0)),
            85..=87 => {
                ("kv/compaction", json!({ "revision": self.near_revision(), "physical": self.random.chance(70) }))
            }
            88..=90 => {
                let ttl = [1000, 2000, 500, 9_000_000_001_i64][usize::try_from(self.random.number(4)).unwrap()];
                ("lease/grant", json!({ "ID": 1 + self.random.number(8), "TTL": ttl }))
            }
            91 | 92 => ("lease/revoke", json!({ "ID": self.lease() })),
            93 | 94 => ("lease/timetolive", json!({ "ID": self.lease(), "keys": true })),
            95 => ("lease/leases", json!({})),
            96 | 97 => ("maintenance/hashkv", json!({ "revision": self.near_revision() })),
            _ => ("kv/range", json!({ "key": encoded("\0"), "range_end": encoded("\0") })),
        }
    }
}

/// Without what differs by nature, and with lists that have no order in one.
pub fn plain(path: &str, answer: &Value, is_sorted: bool) -> Value {
    let by_text = |list: &mut Vec<Value>| list.sort_by_key(ToString::to_string);
    match answer {
        Value::Object(fields) => {
            let ignored = ["cluster_id", "member_id", "raft_term"];
            let is_ttl = |name: &str| path == "lease/timetolive" && name == "TTL";
            let kept = fields.iter().filter(|(name, _)| !ignored.contains(&name.as_str()) && !is_ttl(name));
            let mut fields: Map<String, Value> =
                kept.map(|(name, value)| (name.clone(), plain(path, value, is_sorted))).collect();
            for (name, has_no_order) in [("kvs", is_sorted), ("keys", true), ("leases", true)] {
                if let Some(Value::Array(list)) = fields.get_mut(name).filter(|_| has_no_order) {
                    by_text(list);
                }
            }
            fields.into()
        }
        Value::Array(all) => all.iter().map(|one| plain(path, one, is_sorted)).collect(),
        other => other.clone(),
    }
}

pub fn settings(operations: u64) -> (u64, u64) {
    let seed = number("QUORATE_TEST_SEED", 17);
    let operations = number("QUORATE_TEST_OPERATIONS", operations);
    println!("QUORATE_TEST_SEED={seed} QUORATE_TEST_OPERATIONS={operations}");
    (seed, operations)
}

#[test]
fn random_operations_get_the_answers_of_etcd() {
    compare("3.6", 2000, || vec![Peer::sqlite()]);
}

/// But for what 3.6 has changed, which is the version that is served.
#[test]
fn random_operations_get_the_answers_of_etcd_3_5() {
    compare("3.5", 500, || vec![Peer::sqlite()]);
}

/// Each request goes to another one of two servers.
#[test]
fn servers_on_one_postgresql_answer_as_one_etcd() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    compare("3.6", 600, || vec![Peer::on(&database), Peer::on(&database)]);
}

#[test]
fn servers_on_one_mariadb_answer_as_one_etcd() {
    let Some(database) = Database::start(Kind::Mariadb) else { return };
    compare("3.6", 600, || vec![Peer::on(&database), Peer::on(&database)]);
}

pub fn without_serializable(request: &mut Value) {
    match request {
        Value::Object(fields) => {
            fields.remove("serializable");
            fields.values_mut().for_each(without_serializable);
        }
        Value::Array(all) => all.iter_mut().for_each(without_serializable),
        _ => {}
    }
}

fn compare(minor: &'static str, operations: u64, start: impl FnOnce() -> Vec<Peer>) {
    let Some(etcd) = Etcd::find(minor) else { return };
    // The message of a refusal, once more; and a field that is new.
    let only_in_one: &[&str] = if minor == "3.5" { &["error", "hash_revision"] } else { &[] };
    let (seed, operations) = settings(operations);
    let (mut real, mut others) = (Peer::etcd(&etcd), start());
    let mut made = Generator::new(seed);
    let mut hashed = BTreeSet::new();
    for step in 0..operations {
        let (path, mut request) = made.request();
        if others.len() > 1 {
            // A server may answer these from what it knows.
            without_serializable(&mut request);
        }
        // etcd stores a hash at each compaction, and gives that out for this revision until it is restarted.
        if path == "maintenance/hashkv" && hashed.contains(&request["revision"].as_i64()) {
            continue;
        }
        let turn = usize::try_from(step).unwrap() % others.len();
        let (expected, found) = (real.call(path, &request), others[turn].call(path, &request));
        let is_sorted = request.to_string().contains("sort_target");
        let compared = |(status, answer): &(u16, Value)| {
            let mut answer = plain(path, answer, is_sorted);
            let fields = answer.as_object_mut().into_iter();
            fields.for_each(|fields| fields.retain(|name, _| !only_in_one.contains(&name.as_str())));
            (*status, answer)
        };
        // Of several mistakes in a transaction, versions name another one first.
        let is_other_refusal = minor == "3.5" && path == "kv/txn" && found.0 >= 400 && expected.0 >= 400;
        assert!(
            is_other_refusal || compared(&found) == compared(&expected),
            "seed {seed}, step {step}: {path} {request}\n{found:?}\n{expected:?}"
        );
        if expected.0 != 200 {
            continue;
        }
        made.learn(path, &request, &expected.1);
        if path == "kv/compaction" {
            hashed.insert(request["revision"].as_i64());
        }
    }
}

/// The key, and the ID of a watch of it, by which a stream of etcd shows that it has sent everything before.
const MARK: (&str, &str) = ("mark", "99");

/// etcd's gateway reads this many bytes of a request at first (`minRead` in Go's encoding/json). The rest is lost if
/// the first answer is sent before it is read (`EnableFullDuplex` in net/http).
const FIRST_READ: usize = 512;

/// A stream of watches, and what it has sent.
struct Watches {
    stream: BufReader<TcpStream>,
    /// The beginning of an answer.
    text: Vec<u8>,
    seen: Seen,
    /// The revision of the last change of [`MARK`].
    mark: Value,
}

impl Watches {
    /// Returns when each watch is created, or refused.
    fn create(peer: &Peer, requests: &str) -> Self {
        let mut stream = peer.stream("watch", requests);
        let mut head = String::new();
        while head != "\r\n" {
            head.clear();
            stream.read_line(&mut head).unwrap();
        }
        let mut watches = Self { stream, text: Vec::new(), seen: Seen::default(), mark: Value::Null };
        assert!(watches.read_until(|watches| watches.seen.created.len() == requests.lines().count()), "{requests}");
        watches.seen.created.retain(|created| created[0] != MARK.1);
        watches
    }

    /// False if the stream ends or stays silent before that.
    fn read_until(&mut self, is_enough: impl Fn(&Self) -> bool) -> bool {
        while !is_enough(self) {
            let Some(part) = chunk(&mut self.stream) else { return false };
            self.text.extend(part);
            // Each answer is a line.
            while let Some(end) = self.text.iter().position(|byte| *byte == b'\n') {
                let answer: Value = serde_json::from_slice(self.text.drain(..=end).as_slice()).unwrap();
                self.take(&answer["result"]);
            }
        }
        true
    }

    fn take(&mut self, answer: &Value) {
        let id = answer["watch_id"].as_str().unwrap_or("0").to_owned();
        if answer["created"] == true {
            self.seen.created.push(json!([id, answer["canceled"], answer["cancel_reason"]]));
        } else if id == MARK.1 {
            self.mark = answer["events"][0]["kv"]["mod_revision"].clone();
        } else if answer["canceled"] == true {
            self.seen.events.entry(id).or_default().push(answer["compact_revision"].clone());
        } else {
            // Watches of ranges get the mark, too, before or after its own watch.
            let events = answer["events"].as_array().into_iter().flatten();
            for event in events.filter(|event| event["kv"]["key"] != encoded(MARK.0)) {
                self.seen.events.entry(id.clone()).or_default().push(event.clone());
            }
        }
    }
}

/// How each watch was created, its events, and how it ended.
#[derive(Debug, Default, PartialEq)]
struct Seen {
    created: Vec<Value>,
    events: BTreeMap<String, Vec<Value>>,
}

impl Seen {
    fn count(&self) -> usize {
        self.events.values().map(Vec::len).sum()
    }
}

#[test]
fn random_watches_see_what_they_see_of_etcd() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let (seed, operations) = settings(600);
    let (mut real, mut sqlite) = (Peer::etcd(&etcd), Peer::sqlite());
    let mut made = Generator::new(seed);
    let mut streams = Vec::new();
    for _ in 0..operations.min(2000) {
        let (path, request) = match made.random.number(100) {
            0..=49 => ("kv/put", json!({ "key": encoded(made.random.one(&KEYS)), "value": encoded("x") })),
            50..=69 => ("kv/deleterange", made.delete(false)),
            70..=96 => ("kv/txn", made.txn(2)),
            _ => {
                // What a watch has not sent by then depends on time: it ends, or its events lack the previous value.
                compare_watches(seed, (&mut real, &mut sqlite), &mut streams);
                ("kv/compaction", json!({ "revision": (made.revision - 5).max(1), "physical": true }))
            }
        };
        let (expected, found) = (real.call(path, &request), sqlite.call(path, &request));
        assert_eq!(found.0, expected.0, "seed {seed}: {path} {request}");
        let revision = expected.1["header"]["revision"].as_str().and_then(|text| text.parse().ok());
        made.revision = made.revision.max(revision.unwrap_or(0));
        if !made.random.chance(7) {
            continue;
        }
        let line = |watch: Value| json!({ "create_request": watch }).to_string() + "\n";
        let count = 1 + made.random.number(6);
        let mut lines: Vec<String> = (0..count).map(|_| line(watch(&mut made))).collect();
        let of_mark = line(json!({ "key": encoded(MARK.0), "watch_id": MARK.1 }));
        while lines.concat().len() + of_mark.len() > FIRST_READ {
            lines.pop();
        }
        let requests = lines.concat();
        let with_mark = requests.clone() + &of_mark;
        streams.push((Watches::create(&real, &with_mark), Watches::create(&sqlite, &requests), requests));
    }
    compare_watches(seed, (&mut real, &mut sqlite), &mut streams);
}

/// Waits until etcd has sent everything, and for the same from SQLite.
fn compare_watches(seed: u64, (real, sqlite): (&mut Peer, &mut Peer), streams: &mut [(Watches, Watches, String)]) {
    // etcd reads history every 100 ms. From then on, the events of a stream are in the order of their revisions.
    eventually("etcd's watches to catch up", || {
        http_get(real.port, "/metrics").1.contains("\netcd_debugging_mvcc_slow_watcher_total 0\n").then_some(())
    });
    let put = json!({ "key": encoded(MARK.0) });
    let mark = real.call("kv/put", &put).1["header"]["revision"].take();
    assert_eq!(sqlite.call("kv/put", &put).1["header"]["revision"], mark, "seed {seed}");
    for (expected, found, requests) in streams {
        assert!(expected.read_until(|watches| watches.mark == mark), "seed {seed}: {requests}");
        found.read_until(|watches| watches.seen.count() >= expected.seen.count());
        assert_eq!(found.seen, expected.seen, "seed {seed}: {requests}");
    }
}

fn watch(made: &mut Generator) -> Value {
    let mut request = made.range();
    let back = i64::try_from(made.random.number(25)).unwrap();
    match made.random.number(20) {
        0..=9 => drop(request.insert("start_revision".into(), json!((made.revision - back).max(0)))),
        10..=12 => drop(request.insert("start_revision".into(), json!(made.revision + back / 3))),
        13 => drop(request.insert("start_revision".into(), json!(-1))),
        _ => {}
    }
    for (flag, percent) in [("prev_kv", 50), ("fragment", 20)] {
        if made.random.chance(percent) {
            request.insert(flag.into(), json!(true));
        }
    }
    if made.random.chance(20) {
        request.insert("filters".into(), json!([made.random.one(&["NOPUT", "NODELETE"])]));
    }
    if made.random.chance(20) {
        request.insert("watch_id".into(), json!(made.random.number(4)));
    }
    request.into()
}
