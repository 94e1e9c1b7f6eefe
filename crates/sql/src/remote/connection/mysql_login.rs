//! Logs in to MySQL or MariaDB. It chooses between TLS and plain text, and performs the relay's part of the handshake.
//!
//! sqlx treats a relayed connection as unencrypted TCP. The relay therefore inserts the TLS request, renumbers the
//! packets that the server receives, and sends the password itself where the server expects it in clear text, which is
//! inside TLS and on a Unix socket. The packets are described under "Connection Phase" in MySQL's protocol
//! documentation.

use quorate_base::datastore_endpoint::DatabaseHost;
use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlSslMode};
use sqlx::{ConnectOptions as _, Connection as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::UnixStream;

use super::login_error::LoginError;
use super::relay::{self, RelayListener, send};
use super::target::{BoxedSocket, ConnectTarget, TlsUse};
use super::tls;

// The first byte of a packet from the server.
const OK: u8 = 0x00;
const MORE_DATA: u8 = 0x01;
const AUTH_SWITCH: u8 = 0xfe;
const ERROR: u8 = 0xff;

// The two results of `caching_sha2_password` when it looks for the password in its cache.
const CACHE_HIT: u8 = 0x03;
const CACHE_MISS: u8 = 0x04;

const CACHING_SHA2_PLUGIN: &[u8] = b"caching_sha2_password\0";
const SHA256_PLUGIN: &[u8] = b"sha256_password\0";
const NATIVE_PLUGIN: &[u8] = b"mysql_native_password\0";
const CLEARTEXT_PLUGIN: &[u8] = b"mysql_clear_password\0";

/// The capability `CLIENT_SSL`, as a bit in the second byte of the capabilities.
const SSL_CAPABILITY: u8 = 0x08;
/// The length of the TLS request, which is identical to the start of the handshake response.
const SSL_REQUEST_BYTES: usize = 32;
const MAX_LOGIN_ROUNDS: usize = 10;
/// `ER_ACCESS_DENIED_ERROR`, which is also returned to a user with `REQUIRE SSL` who connects without TLS.
const ACCESS_DENIED: [u16; 1] = [1045];

/// Logs in, and selects `database` if there is one.
pub(super) async fn log_in(target: &ConnectTarget<'_>, database: Option<&str>) -> Result<MySqlConnection, LoginError> {
    let attempt = |tls| Box::pin(try_log_in(target, database, tls));
    match target.tls_use() {
        // A Unix socket only needs TLS if the user's account requires it.
        TlsUse::IfOffered if target.is_unix_socket() => match attempt(TlsUse::Never).await {
            Err(failure) if failure.has_number(&ACCESS_DENIED) => attempt(TlsUse::IfOffered).await,
            done => done,
        },
        TlsUse::IfOffered => match attempt(TlsUse::IfOffered).await {
            Err(LoginError::Handshake(_)) if target.endpoint.cert_file.is_none() => attempt(TlsUse::Never).await,
            done => done,
        },
        tls => attempt(tls).await,
    }
}

async fn try_log_in(
    target: &ConnectTarget<'_>,
    database: Option<&str>,
    tls: TlsUse,
) -> Result<MySqlConnection, LoginError> {
    let endpoint = target.endpoint;
    let mut options = MySqlConnectOptions::new()
        .username(&endpoint.user)
        .ssl_mode(MySqlSslMode::Disabled)
        .enable_cleartext_plugin(endpoint.options.allows_cleartext_password)
        .disable_statement_logging();
    if !target.password().is_empty() {
        options = options.password(target.password());
    }
    if let Some(database) = database {
        options = options.database(database);
    }

    if tls == TlsUse::Never && !endpoint.options.forbids_native_password {
        match target.place {
            DatabaseHost::Host(host, port) => {
                return Ok(MySqlConnection::connect_with(&options.host(host).port(*port)).await?);
            }
            DatabaseHost::Socket(path) if target.password().is_empty() => {
                return Ok(MySqlConnection::connect_with(&options.socket(path)).await?);
            }
            DatabaseHost::Socket(_) => {}
        }
    }

    let listener = RelayListener::bind("")?;
    let options = options.socket(listener.prefix());
    let relaying = async {
        let mut driver = listener.accept().await?;
        let server = relay_handshake(target, &mut driver, tls).await?;
        relay::spawn(driver, server);
        Ok(())
    };
    let connecting = async { MySqlConnection::connect_with(&options).await.map_err(LoginError::from) };
    tokio::try_join!(connecting, relaying).map(|(connection, ())| connection)
}

/// Relays the packets until the server accepts or rejects the login. After that, each command restarts the packet
/// numbering.
async fn relay_handshake(
    target: &ConnectTarget<'_>,
    driver: &mut UnixStream,
    tls: TlsUse,
) -> Result<BoxedSocket, LoginError> {
    let mut server = target.connect().await?;
    let mut greeting = Packet::read(&mut server).await?;
    if greeting.payload.first() == Some(&ERROR) {
        greeting.write(driver).await?;
        return Ok(server);
    }
    let uses_tls = tls != TlsUse::Never && offers_tls(&greeting.payload);
    if tls == TlsUse::Always && !uses_tls {
        return Err(LoginError::NoTls);
    }
    // If sqlx starts with a different plugin than the account uses, the server asks it to switch. Only then can the
    // relay intervene.
    let forbids_native = target.endpoint.options.forbids_native_password;
    let without_native = if forbids_native { greeting.payload.strip_suffix(NATIVE_PLUGIN) } else { None };
    if let Some(start) = greeting.payload.strip_suffix(SHA256_PLUGIN).or(without_native) {
        greeting.payload = [start, CACHING_SHA2_PLUGIN].concat();
    }
    greeting.write(driver).await?;

    let mut response = Packet::read(driver).await?;
    if uses_tls {
        let request = response.payload.get_mut(..SSL_REQUEST_BYTES);
        let request = request.ok_or_else(|| LoginError::protocol("the server's protocol is too old"))?;
        request[1] |= SSL_CAPABILITY;
        greeting.reply(request.to_vec()).write(&mut server).await?;
        server = tls::handshake(target, server).await?.socket;
        response.sequence = response.sequence.wrapping_add(1);
    }
    response.write(&mut server).await?;
    relay_authentication(target, driver, &mut server, uses_tls).await?;
    Ok(server)
}

async fn relay_authentication(
    target: &ConnectTarget<'_>,
    driver: &mut UnixStream,
    server: &mut BoxedSocket,
    uses_tls: bool,
) -> Result<(), LoginError> {
    let options = &target.endpoint.options;
    let password = || [target.password().as_bytes(), &[0]].concat();

    for _ in 0..MAX_LOGIN_ROUNDS {
        let request = Packet::read(server).await?;
        let reply = match request.payload.as_slice() {
            [OK | ERROR, ..] => return request.write(driver).await,
            [MORE_DATA, CACHE_HIT] => continue,
            [MORE_DATA, CACHE_MISS] if uses_tls || target.is_unix_socket() => password(),
            [AUTH_SWITCH, plugin @ ..] if plugin.starts_with(SHA256_PLUGIN) && uses_tls => password(),
            [AUTH_SWITCH, plugin @ ..] if plugin.starts_with(NATIVE_PLUGIN) && options.forbids_native_password => {
                return Err(LoginError::Method {
                    why: "the account uses mysql_native_password, which allowNativePasswords=false forbids",
                    next: "remove allowNativePasswords=false from datastore-endpoint",
                });
            }
            [AUTH_SWITCH, plugin @ ..]
                if plugin.starts_with(CLEARTEXT_PLUGIN) && !options.allows_cleartext_password =>
            {
                return Err(LoginError::Method {
                    why: "the account requires a cleartext password",
                    next: "add allowCleartextPasswords=true and tls=true to datastore-endpoint",
                });
            }
            _ => {
                request.write(driver).await?;
                Packet::read(driver).await?.payload
            }
        };
        request.reply(reply).write(server).await?;
    }

    Err(LoginError::protocol("the server did not complete the login"))
}

/// Checks whether the server's greeting offers TLS. The greeting has the server's version up to a NUL, 13 more bytes,
/// and then the capabilities.
fn offers_tls(greeting: &[u8]) -> bool {
    let end_of_version = greeting.iter().position(|byte| *byte == 0);
    end_of_version.and_then(|end| greeting.get(end + 15)).is_some_and(|byte| byte & SSL_CAPABILITY != 0)
}

struct Packet {
    sequence: u8,
    payload: Vec<u8>,
}

impl Packet {
    async fn read(socket: &mut (impl AsyncRead + Unpin)) -> Result<Self, LoginError> {
        let [low, middle, high, sequence] = socket.read_u32_le().await?.to_le_bytes();
        let mut payload = vec![0; usize::from(low) | usize::from(middle) << 8 | usize::from(high) << 16];
        socket.read_exact(&mut payload).await?;
        Ok(Self { sequence, payload })
    }

    async fn write(&self, socket: &mut (impl AsyncWrite + Unpin)) -> Result<(), LoginError> {
        let [low, middle, high, ..] = self.payload.len().to_le_bytes();
        Ok(send(socket, &[&[low, middle, high, self.sequence], self.payload.as_slice()].concat()).await?)
    }

    const fn reply(&self, payload: Vec<u8>) -> Self {
        Self { sequence: self.sequence.wrapping_add(1), payload }
    }
}
