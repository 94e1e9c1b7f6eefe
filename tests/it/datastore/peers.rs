//! A real etcd and the server over SQLite, next to each other on plain HTTP, and a client of their JSON gateway.

use std::fmt::Display;
use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::kit::database::Database;
use crate::kit::{DEADLINE, Etcd, Ports, eventually, executable};

/// A server that ends with the test.
pub struct Peer {
    process: Child,
    pub port: u16,
    _ports: Ports,
    _dir: tempfile::TempDir,
    connection: Option<BufReader<TcpStream>>,
}

impl Peer {
    pub fn etcd(etcd: &Etcd) -> Self {
        // Ten times as many operations a second, and none is to survive.
        Self::start(etcd.binary(), &[], if etcd.minor == "3.4" { &[] } else { &["--unsafe-no-fsync"] })
    }

    pub fn sqlite() -> Self {
        Self::sqlite_with(&[])
    }

    pub fn sqlite_with(flags: &[&str]) -> Self {
        Self::start(executable(), &["etcd-over-sql"], flags)
    }

    /// One of several servers on a database.
    pub fn on(database: &Database) -> Self {
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&file, database.address("differential")).unwrap();
        let key = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&key, "the same key for login tokens on every server").unwrap();
        let flags =
            [format!("--shared-datastore-file={}", file.display()), format!("--login-key-file={}", key.display())];
        Self::start(executable(), &["etcd-over-sql"], &[&flags[0], &flags[1]])
    }

    fn start(program: PathBuf, leading: &[&str], more: &[&str]) -> Self {
        let (ports, dir) = (Ports::claim(), tempfile::tempdir().unwrap());
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let (client, peer) = (url(ports.client()), url(ports.peer()));
        let mut command = Command::new(program);
        command
            .env_clear()
            .args(leading)
            .args(more)
            .arg("--name=n")
            .arg(format!("--data-dir={}", dir.path().display()));
        for (flag, value) in [
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
            ("initial-cluster", &format!("n={peer}")),
            ("log-level", &"error".to_owned()),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let mut peer = Self { process, port: ports.client(), _ports: ports, _dir: dir, connection: None };
        eventually("the server to answer", || peer.ask(None, "maintenance/status", &Value::Null).map(|_| ()));
        peer
    }

    /// The HTTP status and the answer to a request.
    #[track_caller]
    pub fn call(&mut self, path: &str, body: &impl Display) -> (u16, Value) {
        self.call_as(None, path, body)
    }

    /// Like [`Self::call`], but with a login token.
    #[track_caller]
    pub fn call_as(&mut self, token: Option<&str>, path: &str, body: &impl Display) -> (u16, Value) {
        self.ask(token, path, body).unwrap_or_else(|| panic!("no answer to {path} {body}"))
    }

    fn ask(&mut self, token: Option<&str>, path: &str, body: &impl Display) -> Option<(u16, Value)> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(("127.0.0.1", self.port)).ok()?),
        };
        let (status, text) = exchange(&mut connection, token, path, body)?;
        self.connection = Some(connection);
        Some((status, serde_json::from_str(&text).ok()?))
    }

    /// A stream of answers, a line each. The end of the request does not end it.
    pub fn stream(&self, path: &str, body: &str) -> BufReader<TcpStream> {
        self.send(&format!("POST /v3/{path}"), "", body)
    }

    /// Sends a request on a new connection. `target` is its method and path, and each line of `headers` ends with CRLF.
    pub fn send(&self, target: &str, headers: &str, body: &str) -> BufReader<TcpStream> {
        let mut connection = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        connection.set_read_timeout(Some(DEADLINE)).unwrap();
        let length = body.len();
        let request = format!("{target} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        connection.write_all(request.as_bytes()).unwrap();
        BufReader::new(connection)
    }

    /// Like [`Self::send`], but returns the HTTP status and the body of the response.
    pub fn request(&self, target: &str, headers: &str, body: &str) -> (u16, String) {
        read_response(&mut self.send(target, headers, body)).unwrap()
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn pid(&self) -> i32 {
        self.process.id().cast_signed()
    }

    /// Runs `test` with a gRPC client.
    pub fn with_client(&self, test: impl AsyncFnOnce(&mut etcd_client::Client)) {
        tokio::runtime::Runtime::new().unwrap().block_on(Box::pin(async {
            test(&mut etcd_client::Client::connect([self.url()], None).await.unwrap()).await;
        }));
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn line(connection: &mut impl std::io::BufRead) -> Option<String> {
    let mut line = String::new();
    connection.read_line(&mut line).ok().filter(|read| *read > 0)?;
    Some(line.trim_end().to_owned())
}

fn exchange(
    connection: &mut BufReader<TcpStream>,
    token: Option<&str>,
    path: &str,
    body: &impl Display,
) -> Option<(u16, String)> {
    let body = body.to_string();
    let length = body.len();
    let login = token.map_or_default(|token| format!("Authorization: {token}\r\n"));
    let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: x\r\n{login}Content-Length: {length}\r\n\r\n{body}");
    connection.get_mut().write_all(head.as_bytes()).ok()?;
    read_response(connection)
}

fn read_response(connection: &mut BufReader<TcpStream>) -> Option<(u16, String)> {
    let status = line(connection)?.split(' ').nth(1)?.parse().ok()?;
    let mut length = None;
    loop {
        let header = line(connection)?.to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(given) = header.strip_prefix("content-length: ") {
            length = Some(given.parse::<usize>().ok()?);
        }
    }
    let mut answer = Vec::new();
    if let Some(length) = length {
        answer.resize(length, 0);
        connection.read_exact(&mut answer).ok()?;
    } else {
        while let Some(part) = chunk(connection).filter(|part| !part.is_empty()) {
            answer.extend(part);
        }
    }
    Some((status, String::from_utf8(answer).ok()?))
}

/// A part of an answer whose length was not known before; empty at the end.
pub fn chunk(connection: &mut impl std::io::BufRead) -> Option<Vec<u8>> {
    let length = usize::from_str_radix(&line(connection)?, 16).ok()?;
    let mut part = vec![0; length + 2];
    connection.read_exact(&mut part).ok()?;
    part.truncate(length);
    Some(part)
}
