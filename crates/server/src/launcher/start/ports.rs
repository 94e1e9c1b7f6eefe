//! Checks that all ports are free before etcd starts, and binds the launcher's own ports. etcd would bury a port
//! conflict in many log lines, whereas these errors name the option and the process that holds the port.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{Backlog, listen};
use quorate_base::error::{ErrorReport, VerbatimCommand, diagnostic};
use quorate_base::shell::quote;
use quorate_base::{host, log_failure};
use quorate_config::{ClientUrl, Config};
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::client_access::ClientAccess;

/// A port cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    /// Another process is listening on the port.
    #[error("{address} ({option}) is already in use{}", holder_suffix(.holder.as_deref()))]
    InUse { address: SocketAddr, option: &'static str, holder: Option<String>, is_etcd: bool },
    /// The etcd of another quorate server is listening on the port.
    #[error(
        "{address} ({option}) is in use by {etcd}, which belongs to a running quorate process (pid {launcher}) \
     with the data directory {data_dir}"
    )]
    OfQuorate { address: SocketAddr, option: &'static str, etcd: String, launcher: i32, data_dir: String },
    /// The port cannot be bound for another reason.
    #[error("cannot listen on {address} ({option})")]
    Refused { address: SocketAddr, option: &'static str, source: io::Error },
}

fn holder_suffix(holder: Option<&str>) -> String {
    holder.map_or_default(|holder| format!(" by {holder}"))
}

fn lists_urls(option: &str) -> bool {
    ClientAccess::ALL.iter().any(|access| access.option() == option)
}

/// Returns the advice to change the port that `option` sets.
fn change_port(option: &str) -> String {
    if lists_urls(option) {
        format!("choose another port in {option}")
    } else {
        format!("choose a different --{option}")
    }
}

diagnostic! { PortError {
    Self::InUse { option, is_etcd, .. } => PortInUse(
        { let stop = if *is_etcd {
        "if you need that etcd's data, leave it running, stop quorate, and take the member over: quorate adopt. If it \
         is your distribution's unused service, disable it: systemctl disable --now etcd. Otherwise stop that process"
        } else {
        "stop that process"
        };
        match host::distribution_advice().filter(|_| option.starts_with("etcd-")) {
            Some(advice) => format!("{advice}. To run a separate etcd here, {}", change_port(option)),
            None => format!("{stop}, or {}", change_port(option)),
        } }
    ),
    Self::OfQuorate { option, data_dir, .. } => PortInUseByQuorate(
        "check that server first, because it may have the only copy of its data: {}. To run a second server on this \
         machine, {}",
        VerbatimCommand(format!("quorate status --data-dir {}", quote(data_dir))),
        change_port(option)
    ),
    Self::Refused { option, .. } if lists_urls(option) => ListenFailed("choose another address or port in {option}"),
    Self::Refused { option, .. } => ListenFailed("choose a different --{option} or --node-ip"),
}}

/// The launcher's own listening sockets.
#[derive(Debug)]
pub(crate) struct BoundPorts {
    pub(crate) metrics: TcpListener,
    /// The socket for the remote listener, if this start opens it.
    pub(crate) remote: Option<TcpListener>,
}

/// Whether a start needs the port of the remote listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemotePortNeed {
    No,
    /// Other servers may join later. If the port is in use, the server starts anyway and binds it once it is free.
    Wanted,
    /// The start fails if the port is in use.
    Needed,
}

/// Returns every address that etcd listens on, with the option that sets its port.
fn etcd_addresses(config: &Config) -> impl Iterator<Item = (SocketAddr, &'static str)> {
    let addresses = ListenAddresses::of(config);
    let wanted = if config.external.is_none() {
        vec![
            (addresses.client, "etcd-client-port"),
            (addresses.peer, "etcd-peer-port"),
            (addresses.metrics, "etcd-metrics-port"),
        ]
    } else {
        Vec::new()
    };

    wanted.into_iter().flat_map(|(addresses, option)| addresses.into_iter().map(move |address| (address, option)))
}

/// Returns the address of each URL for clients without a certificate, with the option that lists it.
fn client_url_addresses(config: &Config) -> impl Iterator<Item = (SocketAddr, &'static str)> {
    config.client_urls.iter().map(|url| (url.address, url.access.option()))
}

/// Returns the launcher's monitoring address, and the option that sets its port.
fn monitoring_address(config: &Config) -> (SocketAddr, &'static str) {
    let address = config.metrics_bind_address.unwrap_or_else(|| host::loopback_for(config.node_ip()));
    (SocketAddr::new(address, config.metrics_port), "metrics-port")
}

/// Returns the address of the remote listener, and the option that sets its port.
fn remote_listener_address(config: &Config) -> (SocketAddr, &'static str) {
    let address = config.bind_address.unwrap_or_else(|| config.node_ip());
    (SocketAddr::new(address, config.supervisor_port), "supervisor-port")
}

/// Checks that every port is either free or held by the server whose launcher has the process ID `launcher`. If that
/// server is running, a port whose owner is not visible is assumed to belong to it.
pub(crate) fn check(config: &Config, launcher: Option<i32>) -> Result<(), PortError> {
    let ours = [Some(monitoring_address(config)), config.is_remote_configured.then(|| remote_listener_address(config))]
        .into_iter()
        .flatten();
    for (address, option) in etcd_addresses(config).chain(client_url_addresses(config)).chain(ours) {
        let Err(error) = bind(address, option) else { continue };
        // The process behind a socket may not be visible if it runs as another user, such as `etcd-user`.
        let is_own = |launcher| host::listener_on(address).is_none_or(|pid| host::is_launcher_or_child(pid, launcher));
        if !launcher.is_some_and(is_own) {
            return Err(error);
        }
    }
    Ok(())
}

/// Binds the monitoring port. It is bound first so that probes get a response even if the startup waits for a long
/// time.
pub(crate) fn bind_monitoring(config: &Config) -> Result<TcpListener, PortError> {
    let (address, option) = monitoring_address(config);
    bind(address, option)
}

/// Checks that the ports of etcd and of the client URLs are free, and binds the launcher's other ports. `monitoring` is
/// reused if it is already bound.
pub(crate) async fn claim(
    config: &Config,
    need: RemotePortNeed,
    monitoring: Option<TcpListener>,
) -> Result<BoundPorts, PortError> {
    for port in etcd_addresses(config).chain(client_url_addresses(config)) {
        bind_with_retry(port).await?;
    }
    let metrics = match monitoring {
        Some(bound) => bound,
        None => bind_with_retry(monitoring_address(config)).await?,
    };
    let remote = match need {
        RemotePortNeed::No => None,
        RemotePortNeed::Needed => Some(bind_with_retry(remote_listener_address(config)).await?),
        RemotePortNeed::Wanted => bind_remote(config).inspect_err(log_missing_remote).ok(),
    };
    Ok(BoundPorts { metrics, remote })
}

fn log_missing_remote(error: &PortError) {
    log_failure!(
        error,
        ErrorReport::of(error),
        "starting without the remote control API; other servers cannot join this server until the port is free"
    );
}

/// Binds the port of the remote listener.
pub(crate) fn bind_remote(config: &Config) -> Result<TcpListener, PortError> {
    let (address, option) = remote_listener_address(config);
    bind(address, option)
}

/// Binds the URLs for clients without a certificate. This happens just before etcd starts, so that clients fail over to
/// another server instead of waiting for a slow startup.
pub(crate) fn bind_client_urls(config: &Config) -> Result<Vec<(ClientUrl, TcpListener)>, PortError> {
    let bind_url = |url: &ClientUrl| {
        let address = url.address;
        let option = url.access.option();
        let listener = bind(address, option)?;
        // The standard library's backlog of 128 overflows when many clients reconnect at once. Like etcd, use the
        // kernel's limit.
        listen(&listener, Backlog::MAXALLOWABLE).map_err(|errno| PortError::Refused {
            address,
            option,
            source: errno.into(),
        })?;
        Ok((*url, listener))
    };
    config.client_urls.iter().map(bind_url).collect()
}

/// Binds a port, and retries for a few seconds if it is in use. An exiting program or an outgoing connection may be
/// holding it briefly.
async fn bind_with_retry((address, option): (SocketAddr, &'static str)) -> Result<TcpListener, PortError> {
    const HELD_TIMEOUT: Duration = Duration::from_secs(3);
    let bound = async {
        loop {
            match bind(address, option) {
                Err(PortError::InUse { .. }) => tokio::time::sleep(HELD_TIMEOUT / 20).await,
                settled => return settled,
            }
        }
    };
    tokio::time::timeout(HELD_TIMEOUT, bound).await.unwrap_or_else(|_| bind(address, option))
}

fn bind(address: SocketAddr, option: &'static str) -> Result<TcpListener, PortError> {
    // The standard library sets `SO_REUSEADDR`, so lingering connections of an earlier etcd do not matter.
    let bound = TcpListener::bind(address).or_else(|error| {
        // `::` stands for all addresses of both families, so it must also work on a kernel without IPv6.
        if address.ip() == Ipv6Addr::UNSPECIFIED && error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        } else {
            Err(error)
        }
    });
    bound.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => {
            let holder = host::listener_on(address);
            holder.and_then(|pid| quorate_conflict_error(address, option, pid)).unwrap_or_else(|| PortError::InUse {
                address,
                option,
                holder: holder.map(host::describe_process),
                is_etcd: holder.and_then(host::program_name).is_some_and(|name| name == "etcd"),
            })
        }
        _ => PortError::Refused { address, option, source },
    })
}

/// Returns a more specific error if `pid` is the etcd of another quorate server, judging by its parent process and its
/// data directory.
fn quorate_conflict_error(address: SocketAddr, option: &'static str, pid: i32) -> Option<PortError> {
    let launcher = host::parent_pid(pid)?;
    let is_quorate = |pid: i32| host::process_arguments(pid).iter().skip(1).any(|word| word == "server");
    let etcd_dir =
        host::process_arguments(pid).iter().find_map(|word| word.strip_prefix("--data-dir=").map(PathBuf::from))?;
    // quorate always starts etcd with `<data-dir>/server/db/etcd`.
    let data_dir = etcd_dir.ancestors().nth(3).filter(|dir| dir.join("server/db/etcd") == etcd_dir)?;
    is_quorate(launcher).then(|| PortError::OfQuorate {
        address,
        option,
        etcd: host::describe_process(pid),
        launcher,
        data_dir: quorate_base::text::escape_control(&data_dir.display().to_string()),
    })
}

/// Duplicates the file descriptor of `bound` as a tokio listener.
pub(in crate::launcher) fn tokio_listener(bound: &TcpListener) -> io::Result<tokio::net::TcpListener> {
    let listener = bound.try_clone()?;
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener)
}
