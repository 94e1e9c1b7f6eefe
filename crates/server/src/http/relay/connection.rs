//! Relays one client connection to the child, for as long as the client's URL may be served.
//!
//! gRPC traffic is forwarded unchanged, apart from the member list. Anything else passes through `gateway`. A
//! connection that may not be served is closed without a response, so that the client tries another server.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use quorate_etcd::client_socket::ClientSocket;
use quorate_plan::client_access::ClientRefusal;
use quorate_services::client_urls::UrlAdmission;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::http::relay::discovery::{MemberListRewriter, may_begin_member_list};
use crate::http::relay::frames::{FrameScanner, ResponseEditor, WindowEditor, WindowOffset};
use crate::http::relay::gateway;

/// How long a client may take for the TLS handshake, and again for sending its first bytes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long responses are still forwarded after the client has stopped sending.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long responses are still forwarded after the URL has stopped being served.
const CLOSE_DELAY: Duration = Duration::from_millis(500);
/// The idle time before a TCP keepalive probe, and the time between probes. The probes free the connections of clients
/// that have disappeared.
const KEEPALIVE_SECONDS: u32 = 30;
/// The size of the buffer for each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// The first bytes of every HTTP/2 connection. etcd uses them to tell gRPC from JSON requests.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Serves a connection until either side closes it or `admission` refuses it. `tls` is set for an `https` URL.
pub(super) async fn serve(
    client: TcpStream,
    tls: Option<TlsAcceptor>,
    socket: &ClientSocket,
    admission: &UrlAdmission,
    members: Arc<MemberListRewriter>,
) {
    if !admission.passes_new_check().await {
        return;
    }

    let relayed = async {
        client.set_nodelay(true)?;
        setsockopt(&client, sockopt::KeepAlive, &true)?;
        setsockopt(&client, sockopt::TcpKeepIdle, &KEEPALIVE_SECONDS)?;
        setsockopt(&client, sockopt::TcpKeepInterval, &KEEPALIVE_SECONDS)?;

        match tls {
            Some(tls) => {
                relay(timeout(HANDSHAKE_TIMEOUT, tls.accept(client)).await??, socket, admission, members).await
            }
            None => relay(client, socket, admission, members).await,
        }
    };

    let refused = async {
        admission.wait_for_refusal().await;
        tokio::time::sleep(close_delay(admission)).await;
    };

    tokio::select! {
        relayed = relayed => {
            if let Err(error) = relayed {
                tracing::debug!(%error, "the connection of a client without a certificate failed");
            }
        }
        () = refused => {}
    }
}

/// Returns how long a connection stays open after a refusal. A child that is stopping closes the connection itself, and
/// its last responses are the errors that tell clients to use another server, so they get more time.
fn close_delay(admission: &UrlAdmission) -> Duration {
    if matches!(admission.refusal(), Some(ClientRefusal::EtcdNotReady)) { DRAIN_TIMEOUT } else { CLOSE_DELAY }
}

async fn relay(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    socket: &ClientSocket,
    admission: &UrlAdmission,
    members: Arc<MemberListRewriter>,
) -> io::Result<()> {
    let received = timeout(HANDSHAKE_TIMEOUT, read_until_protocol_is_known(&mut client)).await??;
    let etcd = socket.connect(admission.access()).await?;
    if received.starts_with(HTTP2_PREFACE) {
        return forward(client, etcd, received, admission, Some(&members)).await;
    }
    let (to_gateway, from_client) = tokio::io::duplex(BUFFER_BYTES);
    let filtered = async {
        gateway::serve(from_client, etcd, members).await;
        // `forward` still has to deliver the last response.
        std::future::pending().await
    };
    tokio::select! {
        forwarded = forward(client, to_gateway, received, admission, None) => forwarded,
        never = filtered => never,
    }
}

/// Reads until the received bytes either contain the whole HTTP/2 preface or differ from it.
async fn read_until_protocol_is_known(client: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut received = Vec::with_capacity(BUFFER_BYTES);
    while received.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&received) {
        if client.read_buf(&mut received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(received)
}

/// Copies data in both directions, starting with the bytes that were already `received` from the client. `members` is
/// set for gRPC traffic.
async fn forward(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    mut received: Vec<u8>,
    admission: &UrlAdmission,
    members: Option<&MemberListRewriter>,
) -> io::Result<()> {
    let offset = WindowOffset::default();
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);

    let requests = async {
        let mut scanner = members.map(|_| FrameScanner::new(WindowEditor(&offset), HTTP2_PREFACE.len()));
        loop {
            if !admission.admits_data().await {
                tokio::time::sleep(close_delay(admission)).await;
                return Ok(());
            }

            // If the server has closed the connection, its last response may explain why.
            let ready = scanner.as_mut().map_or(received.len(), |scanner| scanner.scan(&mut received));
            if to_server.write_all(&received[..ready]).await.is_err() {
                break;
            }
            received.drain(..ready);

            if from_client.read_buf(&mut received).await? == 0 {
                break;
            }
        }

        let _ = to_server.shutdown().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        Ok(())
    };

    let responses = async {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        let mut scanner = members.map(|members| {
            let rewrite = |message: &[u8]| members.rewrite_protobuf(message);
            FrameScanner::new(ResponseEditor::new(rewrite, may_begin_member_list, &offset), 0)
        });

        while from_server.read_buf(&mut buffer).await? > 0 {
            let ready = scanner.as_mut().map_or(buffer.len(), |scanner| scanner.scan(&mut buffer));
            to_client.write_all(&buffer[..ready]).await?;
            to_client.flush().await?;
            buffer.drain(..ready);
        }

        to_client.shutdown().await
    };

    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}
