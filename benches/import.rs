//! Measures the time and peak memory of importing a million keys from kine, at two value sizes, and compares them with
//! restoring a snapshot of the same keys. Run it with `make bench`.
//!
//! An argument selects the cases whose names contain it, such as `sqlite-to-etcd`. `QUORATE_BENCH_KEYS` sets the number
//! of keys. The time of an import includes the 15 s for which the source must stay unchanged.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::kit::database::{Database, Kind};
use crate::kit::{self, Node};
use crate::measure::{self, is_wanted, mib, status_field_of};

const VALUE_BYTES: [usize; 2] = [128, 1024];
/// The name of each case, its source (`None` for SQLite), and its target.
const CASES: [(&str, Option<Kind>, Target); 4] = [
    ("sqlite-to-etcd", None, Target::Etcd),
    ("sqlite-to-sqlite", None, Target::Sqlite),
    ("postgres-to-postgres", Some(Kind::Postgres), Target::SameServer),
    ("mariadb-to-etcd", Some(Kind::Mariadb), Target::Etcd),
];

#[derive(Clone, Copy)]
enum Target {
    Etcd,
    Sqlite,
    /// Another database on the source's database server.
    SameServer,
}

pub fn run() {
    let keys = kit::number("QUORATE_BENCH_KEYS", 1_000_000);
    println!("\nimports of {keys} keys from kine; aim < 60 s, in memory that does not grow with the values\n");
    for (name, source, target) in CASES.into_iter().filter(|(name, ..)| is_wanted(name)) {
        for value_bytes in VALUE_BYTES {
            println!("{name}, values of {value_bytes} bytes");
            run_case(source, target, &rows(source, keys, value_bytes));
        }
    }
}

/// Returns the SQL that creates kine's table with `keys` keys.
fn rows(kind: Option<Kind>, keys: u64, value_bytes: usize) -> String {
    let digests = value_bytes / 32;
    let name = "concat('/registry/pods/team-', n % 50, '/web-', n)";
    let (value, numbers) = match kind {
        None => (
            format!("randomblob({value_bytes})"),
            format!("(WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT {keys}) SELECT n FROM s)"),
        ),
        Some(Kind::Postgres | Kind::Postgres18) => {
            (format!("repeat(md5(n::text), {digests})::bytea"), format!("generate_series(1, {keys}) AS n"))
        }
        Some(Kind::Mariadb | Kind::Mysql) => {
            (format!("repeat(md5(n), {digests})"), format!("(SELECT seq AS n FROM seq_1_to_{keys}) AS numbers"))
        }
    };
    format!(
        "{} INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision, lease, value) \
         SELECT n, {name}, 1, 0, 0, 0, 0, {value} FROM {numbers};",
        kit::kine::schema(kind)
    )
}

fn run_case(source: Option<Kind>, target: Target, rows: &str) {
    let dir = tempfile::tempdir().unwrap();
    let database = source.and_then(Database::start);
    let from = match (&database, source) {
        (Some(database), _) => {
            database.load_dump("kine", rows.as_bytes());
            database.endpoint("kine")
        }
        (None, None) => write_sqlite(dir.path(), rows),
        (None, Some(_)) => return,
    };
    let new_node = |name: &str| {
        let endpoint = match target {
            Target::Etcd => "etcd://".to_owned(),
            Target::Sqlite => "sqlite://".to_owned(),
            Target::SameServer => database.as_ref().unwrap().endpoint(name),
        };
        Node::new(&measure::default_etcd()).arg(&format!("--datastore-endpoint={endpoint}"))
    };
    let mut node = new_node("imported");
    measure("  quorate datastore migrate --from", node.migrate_command(&["--from", &from]));

    node.start_serving();
    let saved = node.quorate(&["etcd-snapshot", "save", "--wait", "-o", "json"]);
    let saved: serde_json::Value = serde_json::from_str(saved.succeeds()).unwrap();
    node.stop();
    let snapshot = node.server_dir().join("db/snapshots").join(saved["name"].as_str().unwrap());
    let restored = new_node("restored");
    let mut restore = restored.server_command();
    restore.args(["--cluster-reset", "--cluster-reset-restore-path"]).arg(snapshot);
    measure("  restoring a snapshot of the same keys", restore);
}

/// Writes the files that k3s leaves behind, and returns the path of their directory. They include a write-ahead log, so
/// the import has to copy them.
fn write_sqlite(dir: &Path, rows: &str) -> String {
    let connection = rusqlite::Connection::open(dir.join("state.db")).unwrap();
    connection.execute_batch(rows).unwrap();
    connection.execute_batch("PRAGMA journal_mode=WAL; UPDATE kine SET lease = 3600 WHERE id < 1000;").unwrap();
    connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
    dir.display().to_string()
}

/// Runs `command`, and prints its duration and its peak anonymous memory. The etcd that verifies the data is a separate
/// process, whose memory is not included.
fn measure(name: &str, mut command: Command) {
    nix::unistd::sync();
    let log = tempfile::NamedTempFile::new().unwrap();
    let begun = Instant::now();
    let mut child = command.stdout(Stdio::null()).stderr(File::create(log.path()).unwrap()).spawn().unwrap();
    let mut peak = 0;
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        peak = peak.max(status_field_of(child.id().cast_signed(), "RssAnon:").unwrap_or(0));
        std::thread::sleep(Duration::from_millis(5));
    };
    assert!(status.success(), "{}", fs::read_to_string(log.path()).unwrap());
    println!("{name:<48} {:>7.1} s {:>7.1} MiB", begun.elapsed().as_secs_f64(), mib(peak));
}
