//! Logs in to PostgreSQL. It chooses between TLS and plain text as libpq does, and performs the relay's part of the
//! startup protocol.
//!
//! The messages are described under "Message Flow" and "Message Formats" in PostgreSQL's manual.

use quorate_base::datastore_endpoint::DatabaseHost;
use quorate_base::environment;
use quorate_base::job::blocking;
use quorate_base::random::random_bytes;
use sqlx::postgres::{PgConnectOptions, PgConnection, PgSslMode};
use sqlx::{ConnectOptions as _, Connection as _};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;

use super::login_error::LoginError;
use super::relay::{self, RelayListener, send};
use super::scram::{MECHANISM, ScramExchange};
use super::target::{BoxedSocket, ConnectTarget, TlsUse, postgres_socket_name, socket_directory};
use super::tls::{self, TlsSession};

const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The type code of the first of the three SASL authentication requests.
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;
/// `invalid_authorization_specification`, which is how `pg_hba.conf` rejects a connection.
const NOT_AUTHORIZED: [&str; 1] = ["28000"];

/// The parameters of one login to PostgreSQL.
pub(super) struct PostgresLogin<'a> {
    pub target: &'a ConnectTarget<'a>,
    pub database: &'a str,
    /// The settings to send at the start of the connection.
    pub settings: &'a [(String, String)],
}

impl PostgresLogin<'_> {
    /// Connects and logs in. With `sslmode=prefer`, it retries in plain text if the server offers TLS and then rejects
    /// it.
    pub(super) async fn run(&self) -> Result<PgConnection, LoginError> {
        let tls = match self.target.tls_use() {
            _ if self.target.is_unix_socket() => TlsUse::Never,
            TlsUse::IfOffered if self.target.endpoint.options.requires_channel_binding => TlsUse::Always,
            other => other,
        };
        let mut has_used_tls = false;
        let first = match Box::pin(self.attempt(tls, &mut has_used_tls)).await {
            Err(failure) if tls == TlsUse::IfOffered && has_used_tls => failure,
            done => return done,
        };
        if !matches!(first, LoginError::Handshake(_)) && !first.has_state(&NOT_AUTHORIZED) {
            return Err(first);
        }
        let second = Box::pin(self.attempt(TlsUse::Never, &mut has_used_tls)).await;
        second.map_err(|second| if second.has_state(&NOT_AUTHORIZED) { first } else { second })
    }

    async fn attempt(&self, tls: TlsUse, has_used_tls: &mut bool) -> Result<PgConnection, LoginError> {
        let target = self.target;
        let endpoint = self.target.endpoint;
        let options = PgConnectOptions::new_without_pgpass()
            .username(&endpoint.user)
            .password(target.password())
            .database(self.database)
            .application_name(endpoint.options.application_name.as_deref().unwrap_or("quorate"))
            // PgBouncer rejects this parameter.
            .extra_float_digits(None)
            .ssl_mode(PgSslMode::Disable)
            .disable_statement_logging();

        if tls == TlsUse::Never && self.can_connect_directly() {
            let mut options = match target.place {
                DatabaseHost::Host(_, port) => options.host(&target.address()).port(*port),
                DatabaseHost::Socket(dir) => options.socket(socket_directory(dir)).port(target.host.port),
            };
            // PgBouncer rejects the parameter `options` even if it is empty.
            if !self.settings.is_empty() {
                options = options.options(self.settings.iter().map(|(name, value)| (name, value)));
            }
            return Ok(PgConnection::connect_with(&options).await?);
        }

        let listener = RelayListener::bind(&format!("/{}", postgres_socket_name(options.get_port())))?;
        let options = options.socket(listener.prefix());
        let relaying = async {
            let mut driver = listener.accept().await?;
            let server = self.start(&mut driver, tls, has_used_tls).await?;
            relay::spawn(driver, server);
            Ok(())
        };
        let connecting = async { PgConnection::connect_with(&options).await.map_err(LoginError::from) };
        tokio::try_join!(connecting, relaying).map(|(connection, ())| connection)
    }

    /// Checks whether sqlx can connect without the relay. sqlx cannot send `options` unchanged or use channel binding.
    /// It also reads two environment variables that cannot be unset and that the endpoint has already applied.
    fn can_connect_directly(&self) -> bool {
        let options = &self.target.endpoint.options;
        options.server_arguments.is_none()
            && !options.requires_channel_binding
            && ["PGOPTIONS", "PGHOSTADDR"].into_iter().all(|name| environment::var_os(name).is_none())
    }

    /// Connects, sends the startup message, and passes the first reply that sqlx must handle to `driver`.
    async fn start(
        &self,
        driver: &mut UnixStream,
        tls: TlsUse,
        has_used_tls: &mut bool,
    ) -> Result<BoxedSocket, LoginError> {
        let mut server = self.target.connect().await?;
        let mut certificate = None;
        if tls != TlsUse::Never && (self.target.endpoint.options.tls.is_direct || offers_tls(&mut server).await?) {
            *has_used_tls = true;
            let TlsSession { socket, server_certificate } = tls::handshake(self.target, server).await?;
            server = socket;
            certificate = server_certificate;
        } else if tls == TlsUse::Always {
            return Err(LoginError::NoTls);
        }

        let startup = read_body(driver).await?;
        send(&mut server, &with_length_prefix(&self.with_own_options(&startup))).await?;
        // With TLS 1.3, this is also where a rejected client certificate shows.
        let mut answer = Message::read(&mut server).await?;
        if self.target.endpoint.options.requires_channel_binding {
            let certificate = certificate.ok_or(LoginError::NoTls)?.to_vec();
            answer = authenticate_bound(&mut server, answer, self.target.password(), certificate).await?;
        }

        send(driver, &answer.encode()).await?;
        Ok(server)
    }

    /// Replaces the parameter `options` in the body of sqlx's startup message.
    fn with_own_options(&self, startup: &[u8]) -> Vec<u8> {
        let (version, parameters) = startup.split_at(startup.len().min(4));
        let texts: Vec<&[u8]> = parameters.split(|byte| *byte == 0).collect();
        let (pairs, _) = texts.as_chunks();
        let pairs = pairs.iter().filter(|[name, _]| !name.is_empty() && name != b"options");
        let mut texts: Vec<&[u8]> = pairs.flatten().copied().collect();
        let escaped = |text: &str| text.replace('\\', r"\\").replace(' ', r"\ ");
        let settings = self.settings.iter().map(|(name, value)| format!("-c {name}={}", escaped(value)));
        let arguments: Vec<String> =
            self.target.endpoint.options.server_arguments.iter().cloned().chain(settings).collect();
        let arguments = arguments.join(" ");
        if !arguments.is_empty() {
            texts.extend([b"options".as_slice(), arguments.as_bytes()]);
        }
        [version, &texts.join(&0), &[0, 0]].concat()
    }
}

/// Asks the server for TLS. It reads exactly one byte, so that data sent in plain text cannot be mistaken for part of
/// the encrypted session.
async fn offers_tls(server: &mut BoxedSocket) -> Result<bool, LoginError> {
    send(server, &SSL_REQUEST).await?;
    match server.read_u8().await? {
        b'S' => Ok(true),
        b'N' => Ok(false),
        _ => Err(LoginError::protocol(
            "the server did not respond with the PostgreSQL protocol, or cannot accept connections",
        )),
    }
}

/// Answers the server's first `request` with SCRAM-SHA-256-PLUS. Returns the message that ends the login, which may be
/// an error.
async fn authenticate_bound(
    server: &mut BoxedSocket,
    request: Message,
    password: &str,
    certificate: Vec<u8>,
) -> Result<Message, LoginError> {
    const UNBOUND: LoginError = LoginError::Method {
        why: "channel_binding=require is set, but the server does not authenticate with channel binding",
        next: "use scram-sha-256 for this user in pg_hba.conf, or replace channel_binding=require with sslmode=verify-full",
    };
    let or_unbound = |message: Message| if message.tag == b'E' { Ok(message) } else { Err(UNBOUND) };
    if !request.authentication(SASL).is_some_and(|offered| offered.split('\0').any(|name| name == MECHANISM)) {
        return or_unbound(request);
    }
    let exchange = ScramExchange::new(&random_bytes::<18>()?);
    let first = exchange.first_message();
    let length = u32::try_from(first.len()).unwrap_or(u32::MAX).to_be_bytes();
    let body = [MECHANISM.as_bytes(), &[0], &length, first.as_bytes()].concat();
    send(server, &Message { tag: b'p', body }.encode()).await?;

    let answer = Message::read(server).await?;
    let Some(challenge) = answer.authentication(SASL_CONTINUE).map(str::to_owned) else { return or_unbound(answer) };
    let password = password.to_owned();
    let proof = blocking(move || exchange.prove(&challenge, &password, &certificate)).await.ok().flatten();
    let proof = proof.ok_or(UNBOUND)?;
    send(server, &Message { tag: b'p', body: proof.message.into_bytes() }.encode()).await?;

    let answer = Message::read(server).await?;
    if !answer
        .authentication(SASL_FINAL)
        .is_some_and(|text| quorate_base::secret::is_same(text, &proof.expected_answer))
    {
        return or_unbound(answer);
    }
    Message::read(server).await
}

struct Message {
    tag: u8,
    body: Vec<u8>,
}

impl Message {
    async fn read(server: &mut BoxedSocket) -> Result<Self, LoginError> {
        let tag = server.read_u8().await?;
        Ok(Self { tag, body: read_body(server).await? })
    }

    fn encode(&self) -> Vec<u8> {
        [vec![self.tag], with_length_prefix(&self.body)].concat()
    }

    /// Returns the text of an authentication request of this type.
    fn authentication(&self, kind: u32) -> Option<&str> {
        if self.tag != b'R' {
            return None;
        }

        let text = self.body.strip_prefix(&kind.to_be_bytes())?;
        str::from_utf8(text).ok()
    }
}

/// Reads a length, which counts itself, and the bytes that follow it.
async fn read_body(socket: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, LoginError> {
    let length = usize::try_from(socket.read_u32().await?).ok().and_then(|length| length.checked_sub(4));
    let length = length.filter(|length| *length <= MAX_MESSAGE_BYTES);
    let mut body =
        vec![0; length.ok_or_else(|| LoginError::protocol("the server did not respond with the PostgreSQL protocol"))?];
    socket.read_exact(&mut body).await?;
    Ok(body)
}

fn with_length_prefix(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len() + 4).unwrap_or(u32::MAX).to_be_bytes(), body].concat()
}
