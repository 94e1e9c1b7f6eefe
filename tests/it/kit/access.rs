//! Connects to a test's etcd as a gRPC client.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::network;

/// Everything that a client needs to reach an etcd: its address, its network namespace, and the directory with the
/// client certificate.
#[derive(Clone, Debug)]
pub struct Access {
    pub tls: PathBuf,
    pub host: IpAddr,
    pub port: u16,
    /// The network namespace that the client must run in.
    pub namespace: Option<String>,
}

impl Access {
    /// Returns a copy that connects to a different port with the same certificates.
    pub fn at_port(&self, port: u16) -> Self {
        Self { port, ..self.clone() }
    }

    pub async fn client(&self) -> etcd_client::Client {
        self.connect().await.unwrap()
    }

    /// Connects with a timeout of two seconds for each request.
    pub async fn connect(&self) -> Result<etcd_client::Client, etcd_client::Error> {
        self.connect_for(Duration::from_secs(2)).await
    }

    /// Connects with `timeout` as the limit for each request and stream.
    pub async fn connect_for(&self, timeout: Duration) -> Result<etcd_client::Client, etcd_client::Error> {
        self.connect_with(etcd_client::ConnectOptions::new().with_timeout(timeout).with_connect_timeout(timeout)).await
    }

    /// Connects with the client certificate and the given options, such as a user and a password.
    pub async fn connect_with(
        &self,
        options: etcd_client::ConnectOptions,
    ) -> Result<etcd_client::Client, etcd_client::Error> {
        let file = |name: &str| fs::read(self.tls.join(name));
        // No other timeout covers the handshake, which an etcd that has started without a quorum never completes.
        let tls = etcd_client::TlsOptions::new()
            .timeout(Duration::from_secs(20))
            .ca_certificate(etcd_client::Certificate::from_pem(file("server-ca.crt")?))
            .identity(etcd_client::Identity::from_pem(file("client.crt")?, file("client.key")?));
        let options = options.with_tls(tls);
        etcd_client::Client::connect([format!("https://{}", SocketAddr::new(self.host, self.port))], Some(options))
            .await
    }

    /// Runs `act` in the client's network namespace. Threads that it spawns stay in that namespace.
    pub fn inside<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        network::inside(self.namespace.as_deref(), act)
    }

    /// Runs `ask` on a new connection in the client's network namespace. Returns `None` if the connection fails.
    pub fn ask<T: Send>(&self, ask: impl AsyncFnOnce(&mut etcd_client::Client) -> Option<T> + Send) -> Option<T> {
        network::block_on(self.namespace.as_deref(), async || ask(&mut self.connect().await.ok()?).await)
    }

    /// Writes `key` with a placeholder value. Returns `None` if the write fails.
    pub fn put(&self, key: &str) -> Option<()> {
        self.put_value(key, "x")
    }

    pub fn put_value(&self, key: &str, value: &str) -> Option<()> {
        self.ask(async |client| client.put(key, value, None).await.ok().map(|_| ()))
    }

    /// Returns etcd's `HashKV` at the latest revision.
    pub fn hash_kv(&self) -> Option<u32> {
        self.ask(async |client| Some(client.hash_kv(0).await.ok()?.hash()))
    }

    /// Returns the sorted names of the members that this etcd lists.
    pub fn members(&self) -> Option<Vec<String>> {
        let mut names = self.ask(async |client| {
            let list = client.member_list().await.ok()?;
            Some(list.members().iter().map(|member| member.name().to_owned()).collect::<Vec<_>>())
        })?;
        names.sort();
        Some(names)
    }
}
