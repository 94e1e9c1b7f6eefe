//! Runs a private PostgreSQL, MariaDB or MySQL server for one test, on a Unix socket and optionally on a loopback port.

use std::fs;
use std::io::{Read as _, Seek as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::{Mount, eventually, new_authority, skip, skip_without_conda, target};

/// The user ID that the databases run as, because they refuse to run as root.
pub const USER: u32 = 65534;

/// Which database server to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The distribution's PostgreSQL.
    Postgres,
    /// The distribution's MariaDB.
    Mariadb,
    /// PostgreSQL 18 from conda-forge (`make conda`).
    Postgres18,
    /// MySQL 9 from conda-forge (`make conda`).
    Mysql,
}

impl Kind {
    pub const fn is_postgres(self) -> bool {
        matches!(self, Self::Postgres | Self::Postgres18)
    }

    /// Returns the name of a database that always exists.
    pub const fn system(self) -> &'static str {
        match self {
            Self::Postgres | Self::Postgres18 => "postgres",
            Self::Mariadb | Self::Mysql => "mysql",
        }
    }

    /// Returns the SQL that creates the user `app`, who may use the database `cluster` but is not an administrator.
    pub const fn user_with_few_rights(self) -> &'static str {
        match self {
            Self::Postgres | Self::Postgres18 => "CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA public TO app",
            Self::Mariadb | Self::Mysql => "CREATE USER app; GRANT ALL ON cluster.* TO app",
        }
    }

    /// Returns quorate's name for this datastore.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Postgres | Self::Postgres18 => "postgres",
            Self::Mariadb | Self::Mysql => "mysql",
        }
    }
}

/// A private database server, which is stopped when this value is dropped.
pub struct Database {
    kind: Kind,
    programs: PathBuf,
    process: Option<Child>,
    setup: Setup,
    certificates: PathBuf,
    /// The small file system that holds the database `cluster`, if this is a small PostgreSQL.
    disk: Option<Mount>,
    dir: TempDir,
}

/// Options for starting a [`Database`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Setup {
    /// Sync every commit, as benchmarks require.
    pub is_durable: bool,
    /// Listen on this port of 127.0.0.1 with TLS, and require client certificates.
    pub port: Option<u16>,
    /// Limit the storage to about 50 MiB, and create the database `cluster` in advance.
    pub is_small: bool,
    /// More arguments for the server, such as `--max-allowed-packet=1M` or `--synchronous_commit=off`.
    pub arguments: &'static [&'static str],
}

/// The database user that the client certificate identifies.
pub const CLIENT: &str = "quorate";

/// Returns the directory with the server's programs, or reports the test as skipped.
fn programs(kind: Kind) -> Option<PathBuf> {
    let found = match kind {
        Kind::Postgres18 => return conda_programs("postgres18", "postgres"),
        Kind::Mysql => return conda_programs("mysql9", "mysqld"),
        Kind::Mariadb => Some(PathBuf::from("/usr/sbin")).filter(|dir| dir.join("mariadbd").exists()),
        Kind::Postgres => {
            let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
            versions.map(|version| version.path().join("bin")).find(|dir| dir.join("postgres").exists())
        }
    };
    if found.is_none() {
        skip("there is no PostgreSQL or MariaDB (packaging/setup.sh test installs them)");
    }
    found
}

fn conda_programs(name: &str, server: &str) -> Option<PathBuf> {
    let dir = target().join("tools").join(name);
    if !dir.join(".complete").exists() {
        skip_without_conda(&format!("{name} is not in target/tools (make conda installs it with micromamba)"));
        return None;
    }
    let programs = dir.join("bin").canonicalize().unwrap();
    let version = Command::new(programs.join(server)).arg("--version").uid(USER).gid(USER).current_dir("/").output();
    if !version.is_ok_and(|output| output.status.success()) {
        skip_without_conda(&format!("user {USER} cannot run the programs in {}", programs.display()));
        return None;
    }
    Some(programs)
}

/// A row of MySQL's process list.
pub struct MysqlSession<'a> {
    pub user: &'a str,
    pub database: &'a str,
    pub state: &'a str,
    pub statement: &'a str,
}

impl Database {
    /// Starts a database server. Skips the test and returns `None` if it is not installed.
    pub fn start(kind: Kind) -> Option<Self> {
        Self::start_with(kind, Setup::default())
    }

    pub fn start_with(kind: Kind, setup: Setup) -> Option<Self> {
        let programs = programs(kind)?;
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        chown(&data, Some(USER), Some(USER)).unwrap();
        let certificates = dir.path().to_path_buf();
        let mut database = Self { kind, programs, process: None, setup, certificates, disk: None, dir };
        let made = match kind {
            Kind::Postgres | Kind::Postgres18 => {
                database.run("initdb", &["-U", "root", "-A", "trust", "--no-sync", "-D"], &data)
            }
            Kind::Mysql => {
                let initialize = [
                    "--no-defaults",
                    "--initialize-insecure",
                    "--innodb-use-native-aio=0",
                    "--innodb-redo-log-capacity=32M",
                    "--innodb-doublewrite=0",
                    "--innodb-flush-method=nosync",
                    "--datadir",
                ];
                database.run("mysqld", &initialize, &data)
            }
            Kind::Mariadb => {
                let install = [
                    "--no-defaults",
                    "--auth-root-authentication-method=normal",
                    "--skip-test-db",
                    "--innodb-use-native-aio=0",
                ];
                let mut command = Command::new("mariadb-install-db");
                command.args(install).arg(format!("--datadir={}", data.display())).uid(USER).gid(USER);
                command.env("TMPDIR", &data).current_dir("/").output().unwrap()
            }
        };
        assert!(made.status.success(), "{made:?}");
        if setup.port.is_some() {
            database.make_certificates();
        }
        database.begin();
        if setup.is_small {
            database.make_small()?;
        }
        if setup.port.is_some() {
            database.execute(
                database.kind.system(),
                &match kind {
                    Kind::Postgres | Kind::Postgres18 => format!("CREATE ROLE {CLIENT} LOGIN CREATEDB REPLICATION"),
                    Kind::Mariadb | Kind::Mysql => {
                        format!("CREATE USER {CLIENT} REQUIRE X509; GRANT ALL ON `cluster`.* TO {CLIENT}")
                    }
                },
            );
        }
        Some(database)
    }

    /// Starts an asynchronous streaming standby of a PostgreSQL server. It listens on `port` only if the primary has a
    /// port, too.
    pub fn standby(&self, port: u16) -> Self {
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        chown(dir.path(), Some(USER), Some(USER)).unwrap();
        let data = dir.path().join("data");
        let from = self.dir.path().join("data").display().to_string();
        let port_of_primary = self.port().to_string();
        let args = ["-h", &from, "-p", &port_of_primary, "-U", "root", "--checkpoint=fast", "--no-sync", "-R", "-D"];
        let copied = self.run("pg_basebackup", &args, &data);
        assert!(copied.status.success(), "{copied:?}");
        // The backup includes the lock file of the primary's socket, which names a live process.
        let _ = fs::remove_file(data.join(format!(".s.PGSQL.{port_of_primary}.lock")));
        let setup = Setup { port: self.setup.port.map(|_| port), ..self.setup };
        let (programs, certificates) = (self.programs.clone(), self.certificates.clone());
        let mut standby = Self { kind: self.kind, programs, process: None, setup, certificates, disk: None, dir };
        standby.begin();
        standby
    }

    /// Makes each commit wait for a standby, or stops that.
    pub fn require_standby(&self, is_required: bool) {
        if self.kind.is_postgres() {
            let names = if is_required { "*" } else { "" };
            self.execute("postgres", &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
            self.execute("postgres", "SELECT pg_reload_conf()");
            return;
        }
        // The plugin is built into MariaDB. It may also have been loaded by an earlier call.
        self.try_execute("mysql", "INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so'");
        let role = if self.kind == Kind::Mysql { "source" } else { "master" };
        self.execute("mysql", &format!("SET GLOBAL rpl_semi_sync_{role}_timeout = 3600000"));
        self.execute("mysql", &format!("SET GLOBAL rpl_semi_sync_{role}_enabled = {is_required}"));
    }

    /// Starts a standby like [`Self::standby`], and returns once every commit waits for it.
    pub fn synchronous_standby(&self, port: u16) -> Self {
        let standby = self.standby(port);
        // The standby has copied the primary's settings, and could not commit with them after its promotion.
        standby.require_standby(false);
        self.require_standby(true);
        let state = || self.execute("postgres", "SELECT sync_state FROM pg_stat_replication");
        eventually("a synchronous standby", || (state() == "sync").then_some(()));
        standby
    }

    /// Promotes this standby to primary.
    pub fn promote(&self) {
        self.execute("postgres", "SELECT pg_promote()");
    }

    /// Writes a CA, a server certificate for 127.0.0.1 and a client certificate next to the data directory.
    fn make_certificates(&self) {
        let dir = self.dir.path();
        let ca = new_authority();
        fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
        for (file, name) in [("server", "127.0.0.1"), ("client", CLIENT)] {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            fs::write(dir.join(file).with_extension("crt"), params.signed_by(&key, &ca).unwrap().pem()).unwrap();
            let path = dir.join(file).with_extension("key");
            fs::write(&path, key.serialize_pem()).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            chown(&path, Some(USER), Some(USER)).unwrap();
        }
        if self.kind.is_postgres() {
            let rules = "local all all trust\nlocal replication all trust\nhostssl all all 127.0.0.1/32 cert\n";
            fs::write(dir.join("data/pg_hba.conf"), rules).unwrap();
        }
    }

    /// Returns quorate configuration lines that connect with the client certificate. The endpoint lists `ports` in
    /// order.
    pub fn lines_with_tls(&self, ports: &[u16]) -> String {
        let dir = self.certificates.display();
        let hosts: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let endpoint = match self.kind {
            Kind::Postgres | Kind::Postgres18 => format!("postgres://{CLIENT}@{}/cluster", hosts.join(",")),
            Kind::Mariadb | Kind::Mysql => format!("mysql://{CLIENT}@tcp({})/cluster", hosts.join(",")),
        };
        format!(
            "datastore-endpoint: \"{endpoint}\"\ndatastore-cafile: {dir}/ca.crt\ndatastore-certfile: {dir}/client.crt\ndatastore-keyfile: {dir}/client.key\n"
        )
    }

    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the directory that contains `ca.crt`.
    pub fn certificates(&self) -> &Path {
        &self.certificates
    }

    /// Closes a user's connections and rejects new connections, like a database that has reached its connection limit.
    /// Pass false to lift the limit.
    pub fn refuse_connections_of(&self, user: &str, refuse: bool) {
        match self.kind {
            Kind::Postgres | Kind::Postgres18 => {
                let limit = if refuse { 0 } else { -1 };
                self.execute("postgres", &format!("ALTER ROLE {user} CONNECTION LIMIT {limit}"));
                self.end_connections_of(user);
            }
            Kind::Mariadb | Kind::Mysql => {
                // A limit of 0 means unlimited. Only MariaDB has -1, and one connection can keep a server healthy.
                let lowest = if matches!(self.kind, Kind::Mariadb) { -1 } else { 1 };
                let limit = if refuse { lowest } else { 0 };
                self.execute("mysql", &format!("ALTER USER {user} WITH MAX_USER_CONNECTIONS {limit}"));
                self.end_connections_of(user);
            }
        }
    }

    /// Closes all connections of a user, except the connection that runs this command.
    pub fn end_connections_of(&self, user: &str) {
        if self.kind.is_postgres() {
            let others = format!("FROM pg_stat_activity WHERE usename = '{user}' AND pid <> pg_backend_pid()");
            self.execute("postgres", &format!("SELECT pg_terminate_backend(pid) {others}"));
            return;
        }
        for id in self.mysql_sessions(|session| session.user == user) {
            // The connection may have ended in the meantime.
            let _ = self.try_execute("mysql", format!("KILL {id}"));
        }
    }

    /// Makes the database read-only, as an administrator would before moving it. `app` can no longer write, even on
    /// existing connections.
    pub fn refuse_writes(&self, refuse: bool) {
        match self.kind {
            Kind::Postgres | Kind::Postgres18 => {
                self.execute("postgres", &format!("ALTER SYSTEM SET default_transaction_read_only = {refuse}"));
                self.execute("postgres", "SELECT pg_reload_conf()");
            }
            Kind::Mariadb | Kind::Mysql => {
                self.execute("mysql", &format!("SET GLOBAL read_only = {refuse}"));
            }
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.certificates.join(name)
    }

    /// Puts the database `cluster` on a small disk. MariaDB exits if its disk is full, so it gets a size limit instead.
    fn make_small(&mut self) -> Option<()> {
        if !self.kind.is_postgres() {
            self.execute("mysql", "CREATE DATABASE cluster");
            return Some(());
        }
        let path = self.dir.path().join("small");
        self.disk = Some(Mount::tmpfs(&path, "size=60m")?);
        chown(&path, Some(USER), Some(USER)).unwrap();
        self.execute("postgres", &format!("CREATE TABLESPACE small LOCATION '{}'", path.display()));
        self.execute("postgres", "CREATE DATABASE cluster TABLESPACE small");
        Some(())
    }

    /// Uses up all the space of a small database, until [`Self::make_room`] is called.
    pub fn fill(&self) {
        if let Some(disk) = &self.disk {
            let _ = fs::write(disk.path.join("filler"), vec![1; 60 << 20]);
            return;
        }
        self.execute("mysql", "CREATE TABLE filler (data longblob)");
        for size in [1 << 20, 1 << 14, 1 << 10] {
            while self.try_execute("mysql", format!("INSERT INTO filler VALUES (REPEAT('x', {size}))")).status.success()
            {
            }
        }
    }

    /// Frees the space again after [`Self::fill`]. MariaDB is restarted without its size limit.
    pub fn make_room(&mut self) {
        if let Some(disk) = &self.disk {
            fs::remove_file(disk.path.join("filler")).unwrap();
            return;
        }
        self.crash();
        self.setup.is_small = false;
        self.begin();
    }

    /// Returns the port, which is also part of the name of PostgreSQL's socket.
    fn port(&self) -> u16 {
        self.setup.port.unwrap_or(5432)
    }

    fn run(&self, program: &str, args: &[&str], last: &Path) -> std::process::Output {
        let mut command = Command::new(self.programs.join(program));
        command.args(args).arg(last).uid(USER).gid(USER).current_dir("/").output().unwrap()
    }

    pub fn socket(&self) -> PathBuf {
        match self.kind {
            Kind::Postgres | Kind::Postgres18 => self.dir.path().join(format!("data/.s.PGSQL.{}", self.port())),
            Kind::Mariadb | Kind::Mysql => self.dir.path().join("data/socket"),
        }
    }

    /// Starts or restarts the server, and waits until it answers queries.
    pub fn begin(&mut self) {
        let data = self.dir.path().join("data");
        let mut command = match self.kind {
            Kind::Postgres | Kind::Postgres18 => {
                let mut command = Command::new(self.programs.join("postgres"));
                command.args(["-c", if self.setup.is_durable { "fsync=on" } else { "fsync=off" }]);
                if self.setup.port.is_some() {
                    command.args(["-c", "listen_addresses=127.0.0.1", "-c", "ssl=on"]);
                    let file = |option: &str, name: &str| format!("{option}={}", self.file(name).display());
                    command.args(["-c", &file("ssl_ca_file", "ca.crt"), "-c", &file("ssl_cert_file", "server.crt")]);
                    command.args(["-c", &file("ssl_key_file", "server.key"), "-p", &self.port().to_string()]);
                } else {
                    command.args(["-c", "listen_addresses="]);
                }
                command.arg(format!("--unix_socket_directories={}", data.display())).arg("-D").arg(&data);
                command
            }
            Kind::Mariadb | Kind::Mysql => {
                let server = if self.kind == Kind::Mysql { "mysqld" } else { "mariadbd" };
                let mut command = Command::new(self.programs.join(server));
                command.args(["--no-defaults", "--innodb-use-native-aio=0"]);
                if self.kind == Kind::Mysql {
                    // The X protocol would listen on a fixed port, and the performance schema takes 200 MiB.
                    command.args(["--mysqlx=0", "--performance-schema=0", "--innodb-redo-log-capacity=32M"]);
                    command.arg(format!("--sync-binlog={}", u8::from(self.setup.is_durable)));
                }
                if let Some(port) = self.setup.port {
                    command.args(["--bind-address=127.0.0.1", &format!("--port={port}")]);
                    for (option, name) in [("ca", "ca.crt"), ("cert", "server.crt"), ("key", "server.key")] {
                        command.arg(format!("--ssl-{option}={}", self.file(name).display()));
                    }
                } else {
                    command.arg("--skip-networking");
                }
                if self.setup.is_small {
                    command.args(["--innodb-file-per-table=0", "--innodb-autoextend-increment=1"]);
                    command.arg("--innodb-data-file-path=ibdata1:12M:autoextend:max:60M");
                }
                let flush = if self.setup.is_durable { 1 } else { 2 };
                command.arg(format!("--innodb-flush-log-at-trx-commit={flush}"));
                command.arg(format!("--datadir={}", data.display()));
                command.arg(format!("--socket={}", self.socket().display()));
                command
            }
        };
        command
            .args(self.setup.arguments)
            .env("TMPDIR", &data)
            .uid(USER)
            .gid(USER)
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.process = Some(command.spawn().unwrap());
        // The server accepts connections before it can answer queries.
        eventually("the database", || self.try_execute(self.kind.system(), "SELECT 1").status.success().then_some(()));
    }

    /// Stops the server abruptly, as in a crash.
    pub fn crash(&mut self) {
        self.signal(Signal::SIGQUIT);
        if !self.kind.is_postgres() {
            self.signal(Signal::SIGKILL);
        }
        if let Some(mut process) = self.process.take() {
            process.wait().unwrap();
        }
        let _ = fs::remove_file(self.socket());
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            kill(Pid::from_raw(process.id().cast_signed()), signal).unwrap();
        }
    }

    /// Suspends or resumes the server and PostgreSQL's per-connection processes. No query is answered while they are
    /// suspended.
    pub fn stop_answering(&self, stopped: bool) {
        let Some(process) = &self.process else { return };
        let own = process.id().cast_signed();
        let is_part =
            |found: &procfs::process::Process| found.pid == own || found.stat().is_ok_and(|stat| stat.ppid == own);
        for part in procfs::process::all_processes().unwrap().flatten().filter(is_part) {
            // The process may have exited in the meantime.
            let _ = kill(Pid::from_raw(part.pid), if stopped { Signal::SIGSTOP } else { Signal::SIGCONT });
        }
    }

    /// Returns the `datastore-endpoint` for the database `name`.
    pub fn endpoint(&self, name: &str) -> String {
        let dir = self.dir.path().join("data").display().to_string();
        match self.kind {
            Kind::Postgres | Kind::Postgres18 => {
                // The name of the socket contains the port.
                let port = self.setup.port.map_or_default(|port| format!(":{port}"));
                format!("postgres://root@{}{port}/{name}", dir.replace('/', "%2F"))
            }
            Kind::Mariadb | Kind::Mysql => format!("mysql://root@unix({dir}/socket)/{name}"),
        }
    }

    /// Returns the `datastore-endpoint` that reaches the database `name` through `proxy`.
    pub fn endpoint_through(&self, proxy: &Proxy, name: &str) -> String {
        match self.kind {
            Kind::Postgres | Kind::Postgres18 => {
                format!("postgres://root@127.0.0.1:{}/{name}?sslmode=disable", proxy.port)
            }
            Kind::Mariadb | Kind::Mysql => format!("mysql://root@tcp(127.0.0.1:{})/{name}?tls=false", proxy.port),
        }
    }

    /// Returns an endpoint for kine, which does not accept a socket path as the host.
    pub fn endpoint_of_kine(&self) -> String {
        let dir = self.dir.path().join("data").display().to_string();
        match self.kind {
            Kind::Postgres | Kind::Postgres18 => format!("postgres://root@localhost/kine?host={dir}&sslmode=disable"),
            Kind::Mariadb | Kind::Mysql => self.endpoint("kine"),
        }
    }

    /// Returns the contents of the file from which quorate's SQL server reads its connection settings.
    pub fn address(&self, name: &str) -> String {
        let endpoint = self.endpoint(name);
        let address = endpoint.split_once("://").unwrap().1;
        serde_json::json!({ "postgres": self.kind.is_postgres(), "address": address }).to_string()
    }

    /// Runs a statement in the database `name` as the administrator, and returns its output. Panics if it fails.
    pub fn execute(&self, name: &str, statement: &str) -> String {
        let output = self.try_execute(name, statement);
        assert!(output.status.success(), "{statement}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Returns the IDs of the MySQL or MariaDB sessions that match, leaving out the session that lists them.
    /// `information_schema.processlist` would fail on MySQL while any statement contains binary data.
    pub fn mysql_sessions(&self, matches: impl Fn(&MysqlSession<'_>) -> bool) -> Vec<u64> {
        let output = self.try_execute("mysql", "SHOW PROCESSLIST");
        assert!(output.status.success(), "{output:?}");
        let id_if_matching = |line: &str| {
            let [id, user, _, database, _, _, state, statement, ..] = line.split('\t').collect::<Vec<_>>()[..] else {
                panic!("not a row of the process list: {line}");
            };
            let is_match =
                statement != "SHOW PROCESSLIST" && matches(&MysqlSession { user, database, state, statement });
            is_match.then(|| id.parse().unwrap())
        };
        String::from_utf8_lossy(&output.stdout).lines().filter_map(id_if_matching).collect()
    }

    /// Returns the number of sessions that are in `sleep()` or `pg_sleep()`.
    pub fn sleeping_sessions(&self) -> usize {
        if self.kind.is_postgres() {
            self.execute("postgres", "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'").lines().count()
        } else {
            self.mysql_sessions(|session| session.state == "User sleep").len()
        }
    }

    /// Runs a statement in the database `name` as the administrator, without checking that it succeeds.
    pub fn try_execute(&self, name: &str, statement: impl AsRef<std::ffi::OsStr>) -> std::process::Output {
        let mut command = self.shell(name);
        command.arg(if self.kind.is_postgres() { "-c" } else { "-e" }).arg(statement).output().unwrap()
    }

    /// Returns a database as SQL text, written by `pg_dump` or `mysqldump`. The text does not contain the name of the
    /// database.
    pub fn dump(&self, name: &str) -> Vec<u8> {
        let (program, options): (_, &[&str]) = match self.kind {
            Kind::Postgres | Kind::Postgres18 => ("pg_dump", &["--no-owner"]),
            Kind::Mariadb => ("mariadb-dump", &["--single-transaction", "--hex-blob"]),
            Kind::Mysql => ("mysqldump", &["--single-transaction", "--hex-blob", "--set-gtid-purged=OFF"]),
        };
        let output = self.client(program).args(options).arg(name).output().unwrap();
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// Replaces a database with the result of [`Self::dump`], or creates it. PostgreSQL ends the connections to the old
    /// database.
    pub fn load_dump(&self, name: &str, dump: &[u8]) {
        let (quoted, force) =
            if self.kind.is_postgres() { (format!("\"{name}\""), " WITH (FORCE)") } else { (format!("`{name}`"), "") };
        self.execute(self.kind.system(), &format!("DROP DATABASE IF EXISTS {quoted}{force}"));
        self.execute(self.kind.system(), &format!("CREATE DATABASE {quoted}"));
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(dump).unwrap();
        file.rewind().unwrap();
        let output = self.shell(name).stdin(file).output().unwrap();
        assert!(output.status.success(), "loading a dump: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns the command for the SQL shell, which prints bare values and stops at the first error.
    fn shell(&self, name: &str) -> Command {
        let (program, options): (_, &[&str]) = match self.kind {
            Kind::Postgres | Kind::Postgres18 => ("psql", &["-X", "-v", "ON_ERROR_STOP=1", "-At", "-d"]),
            Kind::Mariadb => ("mariadb", &["-N"]),
            Kind::Mysql => ("mysql", &["-N"]),
        };
        let mut command = self.client(program);
        command.args(options).arg(name);
        command
    }

    /// Returns the command for a client program that connects as the administrator.
    fn client(&self, program: &str) -> Command {
        // Debian installs MariaDB's clients in a different directory from its server.
        let mut command =
            if self.kind == Kind::Mariadb { Command::new(program) } else { Command::new(self.programs.join(program)) };
        if self.kind.is_postgres() {
            command.arg("-h").arg(self.dir.path().join("data")).args(["-p", &self.port().to_string(), "-U", "root"]);
        } else {
            command.args(["--no-defaults", "-u", "root", "-S"]).arg(self.socket());
        }
        command
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.stop_answering(false);
        if let Some(mut process) = self.process.take() {
            // SIGQUIT also stops the server's child processes.
            let _ = kill(Pid::from_raw(process.id().cast_signed()), Signal::SIGQUIT);
            std::thread::sleep(std::time::Duration::from_millis(50));
            if !self.kind.is_postgres() {
                let _ = process.kill();
            }
            let _ = process.wait();
        }
    }
}

/// A PgBouncer in front of PostgreSQL, with three connections in transaction pooling mode. It is killed when this
/// value is dropped.
pub struct PgBouncer {
    process: Child,
    dir: TempDir,
}

impl PgBouncer {
    pub fn start(database: &Database) -> Option<Self> {
        let programs = target().join("tools/pgbouncer");
        if !programs.exists() {
            skip("there is no pgbouncer here");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        chown(dir.path(), Some(USER), Some(USER)).unwrap();
        let (own, of_database) = (dir.path().display(), database.dir.path().join("data"));
        let settings = dir.path().join("pgbouncer.ini");
        let lines = format!(
            "[databases]\n* = host={} port={}\n[pgbouncer]\nlisten_port = 5432\nunix_socket_dir = {own}\n\
            auth_type = trust\nauth_file = {own}/users\npool_mode = transaction\ndefault_pool_size = 3\n",
            of_database.display(),
            database.port()
        );
        fs::write(&settings, lines).unwrap();
        fs::write(dir.path().join("users"), "\"root\" \"\"\n").unwrap();
        let mut command = Command::new(programs.join("pgbouncer"));
        command.env("LD_LIBRARY_PATH", programs.join("lib")).arg("-q").arg(settings).uid(USER).gid(USER);
        let process = command.current_dir("/").stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        eventually("pgbouncer", || UnixStream::connect(dir.path().join(".s.PGSQL.5432")).ok().map(drop));
        Some(Self { process, dir })
    }

    /// Returns the `datastore-endpoint` that reaches the database `name` through this pooler.
    pub fn endpoint(&self, name: &str) -> String {
        format!("postgres://root@{}/{name}", self.dir.path().display().to_string().replace('/', "%2F"))
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A proxy to a database that drops connections at random, either before a statement arrives or before its response
/// does.
pub struct Proxy {
    pub port: u16,
    cuts: Arc<AtomicU64>,
}

impl Proxy {
    /// Starts the proxy. Each message has a one in `one_in` chance of being lost along with its connection.
    pub fn start(database: &Database, seed: u64, one_in: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, cuts, socket) =
            (listener.local_addr().unwrap().port(), Arc::new(AtomicU64::new(0)), database.socket());
        let of_threads = cuts.clone();
        // The threads and their connections end when the test does.
        std::thread::spawn(move || {
            for (number, client) in (0u64..).zip(listener.incoming().flatten()) {
                let Ok(server) = UnixStream::connect(&socket) else { continue };
                for (direction, from_client) in [(0, true), (1, false)] {
                    let (client, server, cuts) =
                        (client.try_clone().unwrap(), server.try_clone().unwrap(), of_threads.clone());
                    let seed = seed ^ (number * 2 + direction + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                    std::thread::spawn(move || pass_on(&client, &server, from_client, (seed, one_in), &cuts));
                }
            }
        });
        Self { port, cuts }
    }

    /// Returns how many connections have been dropped so far.
    pub fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::Relaxed)
    }
}

fn pass_on(
    client: &TcpStream,
    server: &UnixStream,
    from_client: bool,
    (mut random, one_in): (u64, u64),
    cuts: &AtomicU64,
) {
    /// The number of messages that always pass, which covers the handshake and the first checks.
    const SETUP_MESSAGES: u64 = 12;
    let mut buffer = vec![0; 1 << 16];
    for message in 0u64.. {
        let read = if from_client { (&*client).read(&mut buffer) } else { (&*server).read(&mut buffer) };
        let Some(read) = read.ok().filter(|read| *read > 0) else { break };
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        if message > SETUP_MESSAGES && (random >> 33) % one_in == 0 {
            cuts.fetch_add(1, Ordering::Relaxed);
            break;
        }
        let sent =
            if from_client { (&*server).write_all(&buffer[..read]) } else { (&*client).write_all(&buffer[..read]) };
        if sent.is_err() {
            break;
        }
    }
    let _ = client.shutdown(std::net::Shutdown::Both);
    let _ = server.shutdown(std::net::Shutdown::Both);
}

#[test]
fn postgres_18_is_dumped_loaded_and_failed_over() {
    let Some(mut primary) = Database::start(Kind::Postgres18) else { return };
    assert_dump_round_trips(&primary);
    let standby = primary.standby(0);
    primary.crash();
    standby.promote();
    standby.execute("copy", "INSERT INTO numbers VALUES (8)");
    assert_eq!(standby.execute("copy", "SELECT sum(n) FROM numbers"), "15");
}

#[test]
#[ignore = "tests only the kit, and starts two more databases: make soak"]
fn mysql_and_mariadb_are_dumped_and_loaded() {
    for database in [Kind::Mysql, Kind::Mariadb].into_iter().filter_map(Database::start) {
        assert_dump_round_trips(&database);
    }
}

fn assert_dump_round_trips(database: &Database) {
    database.execute(database.kind.system(), "CREATE DATABASE original");
    database.execute("original", "CREATE TABLE numbers (n int); INSERT INTO numbers VALUES (7)");
    database.load_dump("copy", &database.dump("original"));
    assert_eq!(database.execute("copy", "SELECT n FROM numbers"), "7");
}
