//! Leads this process's connections to its own server, whatever the server's DNS name resolves to on this host.
//!
//! Debian maps the host's name to 127.0.1.1, and other systems map it to any of their interfaces, whereas the server
//! only listens on one address. The clients for etcd, its peer port and the control API therefore connect
//! through [`connect`] or [`own_address`]. Other hosts' names are never affected.
//!
//! Register a name only once it is known to be this server's. The checks at startup must see where it really leads,
//! because a clone has the name of its original.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use parking_lot::RwLock;
use tokio::net::TcpStream;

static OWN_LISTENERS: RwLock<BTreeMap<(String, u16), IpAddr>> = RwLock::new(BTreeMap::new());

/// Records that `listener` is on this host, and is advertised with the DNS name `name`.
pub fn register_own_listener(name: &str, listener: SocketAddr) {
    OWN_LISTENERS.write().insert((name.to_ascii_lowercase(), listener.port()), listener.ip());
}

/// Reverses all calls of [`register_own_listener`].
pub fn forget_own_listeners() {
    OWN_LISTENERS.write().clear();
}

/// Returns the address of the listener on this host that is advertised as `host` and `port`, if there is one.
#[must_use]
pub fn own_address(host: &str, port: u16) -> Option<SocketAddr> {
    let address = *OWN_LISTENERS.read().get(&(host.to_ascii_lowercase(), port))?;
    Some(SocketAddr::new(address, port))
}

/// Connects to `host`, which is a DNS name or an IP address. The caller must set a timeout.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    match own_address(host, port) {
        Some(address) => TcpStream::connect(address).await,
        None => TcpStream::connect((host, port)).await,
    }
}
