//! The private Unix socket on which the child serves clients that have no certificate.
//!
//! The socket has neither TLS nor a restore gate, so only the launcher and etcd's user can reach it. The launcher
//! relays clients to it, and uses [`AuthProbe`] to find out whether they have to log in.
//!
//! etcd 3.4 only accepts a relative socket path in the form `HOST:PORT`, so the child runs in the socket's directory.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, TE};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::durable::{self, PRIVATE_DIR_MODE, WriteError};
use quorate_base::host::SystemUser;
use quorate_base::text::escape_control;
use quorate_plan::client_access::ClientAccess;
use tokio::net::UnixStream;
use tonic::{Code, Status};

/// The socket's entry in etcd's `listen-client-urls`.
pub const LISTEN_URL: &str = "unix://clients:0";
const FILE_NAME: &str = "clients:0";
/// The second socket of a SQL datastore, on which it refuses every client that has not logged in. It is in the same
/// directory.
pub const LOGIN_FILE_NAME: &str = "login";

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A gRPC message with the `RangeRequest` `{key: "health", serializable: true, count_only: true}`. A serializable read
/// does not involve the other members.
const PROBE_REQUEST: &[u8] = b"\0\0\0\0\x0c\x0a\x06health\x38\x01\x48\x01";
/// The message of `ErrGRPCUserEmpty` (etcd api/v3rpc/rpctypes). etcd's own clients also match this text.
const LOGIN_REQUIRED: &str = "etcdserver: user name is empty";

/// Creates the socket's directory for the user that runs the child. It also removes the socket of a child that was
/// killed, because etcd 3.4 would refuse to start.
pub(crate) fn prepare_dir(data: &DataDir, user: Option<&SystemUser>) -> Result<(), WriteError> {
    let dir = data.client_socket_dir();
    durable::create_dir(&dir, PRIVATE_DIR_MODE)?;
    durable::set_owner(&dir, Some(child_uid(user)), None)?;
    durable::set_mode(&dir, PRIVATE_DIR_MODE)?;
    durable::remove_file(&dir.join(FILE_NAME)).map(drop)
}

fn child_uid(user: Option<&SystemUser>) -> u32 {
    user.map_or_else(|| nix::unistd::geteuid().as_raw(), |user| user.uid)
}

/// Opens connections to the child's socket.
#[derive(Debug)]
pub struct ClientSocket {
    /// The socket is addressed through this open directory. Its full path may be longer than a socket address allows,
    /// and looking it up could block on an unresponsive disk.
    dir: File,
    child_uid: u32,
    /// Whether the child also listens on [`LOGIN_FILE_NAME`].
    has_login_socket: bool,
}

impl ClientSocket {
    /// Creates and opens the socket's directory. Call this before the child is started.
    pub fn open(data: &DataDir, user: Option<&SystemUser>, datastore: Datastore) -> io::Result<Self> {
        prepare_dir(data, user).map_err(io::Error::other)?;
        Ok(Self {
            dir: File::open(data.client_socket_dir())?,
            child_uid: child_uid(user),
            has_login_socket: !datastore.is_etcd(),
        })
    }

    /// Opens a connection for a client of a URL with this kind of access.
    pub async fn connect(&self, access: ClientAccess) -> io::Result<UnixStream> {
        let name = if self.has_login_socket && access == ClientAccess::Password { LOGIN_FILE_NAME } else { FILE_NAME };
        let stream = UnixStream::connect(format!("/proc/self/fd/{}/{name}", self.dir.as_raw_fd())).await?;
        // etcd's user could replace the socket with a link to a socket that only root may use, such as the control
        // socket.
        if stream.peer_cred()?.uid() != self.child_uid {
            return Err(io::Error::other("the socket does not belong to the user that runs etcd"));
        }
        Ok(stream)
    }
}

/// Checks whether the child requires a login, by sending it an anonymous read. It keeps its connection between checks.
#[derive(Debug, Default)]
pub struct AuthProbe {
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl AuthProbe {
    /// Returns true if the child rejects the read for lack of a login, and false if it serves the read. Any other
    /// outcome is an error, which is a message for the user.
    pub async fn is_auth_enabled(&mut self, socket: &ClientSocket) -> Result<bool, String> {
        let status = tokio::time::timeout(PROBE_TIMEOUT, self.send(socket)).await;
        let status = status.map_err(|_| "etcd did not respond in time")?.map_err(|error| error.to_string())?;
        match status.code() {
            Code::Ok => Ok(false),
            Code::InvalidArgument if status.message() == LOGIN_REQUIRED => Ok(true),
            _ => Err(escape_control(status.message())),
        }
    }

    async fn send(&mut self, socket: &ClientSocket) -> io::Result<Status> {
        // If the existing connection fails, it may belong to an earlier child, so retry on a new connection.
        if let Some(mut connection) = self.connection.take()
            && let Ok(status) = anonymous_range(&mut connection).await
        {
            self.connection = Some(connection);
            return Ok(status);
        }
        let stream = TokioIo::new(socket.connect(ClientAccess::Open).await?);
        let (mut connection, driver) = handshake(TokioExecutor::new(), stream).await.map_err(io::Error::other)?;
        // The task ends when `connection` is dropped.
        tokio::spawn(driver);
        let status = anonymous_range(&mut connection).await?;
        self.connection = Some(connection);
        Ok(status)
    }
}

async fn anonymous_range(connection: &mut SendRequest<Full<Bytes>>) -> io::Result<Status> {
    let request = Request::post("http://localhost/etcdserverpb.KV/Range")
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .body(Full::new(Bytes::from_static(PROBE_REQUEST)))
        .map_err(io::Error::other)?;
    let response = connection.send_request(request).await.map_err(io::Error::other)?;
    // A response without a message has its status in the headers.
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Ok(status);
    }
    let body = response.into_body().collect().await.map_err(io::Error::other)?;
    body.trailers().and_then(Status::from_header_map).ok_or_else(|| io::Error::other("the response has no gRPC status"))
}
