//! Sends the same random calls to etcd 3.6 and to a SQL datastore, as `root`, as an ordinary user and anonymously.
//! Users, roles and permissions change along the way, and every response must be the same.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::differential::{Generator, KEYS, encoded, plain, settings, without_serializable};
use super::peers::Peer;
use crate::kit::Etcd;
use crate::kit::database::{Database, Kind};

const USERS: [&str; 4] = ["app", "app", "root", "other"];
const ROLES: [&str; 6] = ["one", "one", "two", "two", "root", "missing"];
/// The ranges that are granted. No two valid ranges start at the same key, because etcd then stores duplicates instead
/// of replacing a permission.
const RANGES: [(&str, &str); 9] =
    [("a", "b"), ("b", "c"), ("c", ""), ("d", "\0"), ("\0", "a"), ("aa", "z"), ("b/1", ""), ("z", "a"), ("", "b")];

/// The servers that answer as one cluster, and the tokens that it has issued, by user.
struct Side {
    servers: Vec<Peer>,
    tokens: HashMap<String, String>,
    calls: usize,
}

impl Side {
    fn new(servers: Vec<Peer>) -> Self {
        Self { servers, tokens: HashMap::from([("forger".into(), "forged.1".into())]), calls: 0 }
    }

    /// Sends a call to the next server. A caller that has no token is anonymous.
    fn call(&mut self, caller: &str, path: &str, request: &Value) -> (u16, Value) {
        self.calls += 1;
        let turn = self.calls % self.servers.len();
        let (status, mut response) =
            self.servers[turn].call_as(self.tokens.get(caller).map(String::as_str), path, request);
        if let Some(token) = response.get_mut("token").map(Value::take) {
            self.tokens.insert(request["name"].as_str().unwrap().into(), token.as_str().unwrap().into());
        }
        (status, plain(path, &response, request.to_string().contains("sort_target")))
    }
}

struct Comparison {
    etcd: Side,
    sql: Side,
    seed: u64,
    /// How often each error message was returned, to show that the run has covered the rules.
    errors: HashMap<String, usize>,
}

impl Comparison {
    #[track_caller]
    fn call(&mut self, caller: &str, path: &str, request: &Value) -> (u16, Value) {
        let (expected, found) = (self.etcd.call(caller, path, request), self.sql.call(caller, path, request));
        assert_eq!(found, expected, "seed {}, call {}: {caller}: {path} {request}", self.seed, self.etcd.calls);
        if let Some(message) = expected.1["message"].as_str() {
            *self.errors.entry(message.to_owned()).or_default() += 1;
        }
        if path == "auth/disable" && expected.0 == 200 {
            // etcd forgets its tokens at this point, whereas signed tokens stay valid.
            for side in [&mut self.etcd, &mut self.sql] {
                side.tokens.retain(|user, _| user == "forger");
            }
        }
        expected
    }

    /// Logs in, unless the user still has a valid token. When a password changes, etcd only invalidates one of the
    /// user's tokens.
    fn log_in(&mut self, user: &str) {
        if self.call(user, "cluster/member/promote", &json!({})).1["message"] != "etcdserver: permission denied" {
            self.call("nobody", "auth/authenticate", &json!({ "name": user, "password": "secret" }));
        }
    }
}

fn admin_request(made: &mut Generator) -> (&'static str, Value) {
    let (user, role) = (made.random.one(&USERS), made.random.one(&ROLES));
    let (key, range_end) = RANGES[usize::try_from(made.random.number(RANGES.len() as u64)).unwrap()];
    let (key, range_end) = (encoded(key), encoded(range_end));
    match made.random.number(100) {
        0..=31 => {
            let kind = made.random.one(&["READ", "WRITE", "READWRITE", "READWRITE", "READWRITE"]);
            (
                "auth/role/grant",
                json!({ "name": role, "perm": { "permType": kind, "key": key, "range_end": range_end } }),
            )
        }
        32 => ("auth/role/grant", json!({ "name": role })),
        33..=40 => ("auth/role/revoke", json!({ "role": role, "key": key, "range_end": range_end })),
        // An ordinary user rarely gets the role `root`, which would hide the other permissions.
        41..=52 if role != "root" || user != "app" => ("auth/user/grant", json!({ "user": user, "role": role })),
        41..=57 => ("auth/user/revoke", json!({ "name": user, "role": role })),
        58..=64 if role != "missing" => ("auth/role/add", json!({ "name": role })),
        58..=64 => ("auth/role/add", json!({})),
        65 => ("auth/role/delete", json!({ "role": role })),
        66..=73 => ("auth/role/get", json!({ "role": role })),
        74..=80 => ("auth/user/get", json!({ "name": user })),
        81..=83 => (
            "auth/user/add",
            json!({ "name": made.random.one(&["other", "other", ""]), "options": { "no_password": true } }),
        ),
        84..=85 => ("auth/user/delete", json!({ "name": made.random.one(&["other", "root"]) })),
        86 => ("auth/user/changepw", json!({ "name": made.random.one(&["app", "other"]), "password": "secret" })),
        87..=88 => ("auth/authenticate", json!({ "name": user, "password": "wrong" })),
        89..=91 => ("auth/user/list", json!({})),
        92..=94 => ("auth/role/list", json!({})),
        _ => ("auth/status", json!({})),
    }
}

/// Turns each range that cannot contain any key into a single key, except in a permission. Whether etcd permits such a
/// range depends on the shape of its interval tree.
fn without_empty_ranges(request: &mut Value) {
    let decoded =
        |value: Option<&Value>| KEYS.into_iter().find(|key| value.is_some_and(|value| *value == encoded(key)));
    match request {
        Value::Object(fields) if fields.contains_key("perm") => {}
        Value::Object(fields) => {
            let (key, end) = (decoded(fields.get("key")), decoded(fields.get("range_end")));
            if end.is_some_and(|end| end != "\0" && Some(end) <= key) {
                fields.remove("range_end");
            }
            fields.values_mut().for_each(without_empty_ranges);
        }
        Value::Array(all) => all.iter_mut().for_each(without_empty_ranges),
        _ => {}
    }
}

fn compare(operations: u64, start: impl FnOnce() -> Vec<Peer>) {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let (seed, operations) = settings(operations);
    let (etcd, sql) = (Side::new(vec![Peer::etcd(&etcd)]), Side::new(start()));
    let is_shared = sql.servers.len() > 1;
    let mut both = Comparison { etcd, sql, seed, errors: HashMap::new() };
    let mut made = Generator::new(seed);
    for (path, request) in [
        ("auth/authenticate", json!({ "name": "root", "password": "secret" })),
        ("auth/enable", json!({})),
        ("auth/user/add", json!({ "name": "root", "password": "x".repeat(73) })),
        ("auth/user/add", json!({ "name": "root", "password": "secret" })),
        ("auth/enable", json!({})),
        ("auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("auth/user/add", json!({ "name": "app", "password": "secret" })),
        ("auth/role/add", json!({ "name": "one" })),
        ("auth/user/grant", json!({ "user": "app", "role": "one" })),
    ] {
        both.call("forger", path, &request);
    }
    for step in 0..operations {
        match step % 400 {
            0 => {
                for (path, request) in [
                    ("auth/user/add", json!({ "name": "root", "password": "secret" })),
                    ("auth/user/grant", json!({ "user": "root", "role": "root" })),
                    ("auth/enable", json!({})),
                    ("auth/authenticate", json!({ "name": "root", "password": "secret" })),
                ] {
                    both.call("nobody", path, &request);
                }
            }
            380 => drop(both.call("root", "auth/disable", &json!({}))),
            other if other % 40 == 1 => both.log_in("app"),
            _ => {}
        }
        let is_admin = made.random.chance(35);
        let (path, mut request) = if is_admin { admin_request(&mut made) } else { made.request() };
        let (first, second) = if is_admin { ("root", "app") } else { ("app", "root") };
        let caller = made.random.one(&[first, first, first, first, first, first, second, second, "nobody", "forger"]);
        // etcd lets anyone run a transaction that names no key. It also caches hashes, which is compared elsewhere.
        if (path == "kv/txn" && !request.to_string().contains("\"key\"")) || path == "maintenance/hashkv" {
            continue;
        }
        without_empty_ranges(&mut request);
        if is_shared {
            without_serializable(&mut request);
        }
        if let (200, response) = both.call(caller, path, &request) {
            made.learn(path, &request, &response);
        }
    }
    for error in ["permission denied", "user name is empty", "invalid auth token", "invalid auth management"] {
        assert!(both.errors.contains_key(&format!("etcdserver: {error}")), "{error}: {:?}", both.errors);
    }
}

#[test]
fn three_kinds_of_caller_get_the_answers_of_etcd() {
    compare(2000, || vec![Peer::sqlite()]);
}

/// Consecutive calls go to different servers, so each login and each revocation must apply to the other server.
#[test]
fn servers_on_one_postgresql_check_permissions_as_one_etcd() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    compare(600, || vec![Peer::on(&database), Peer::on(&database)]);
}
