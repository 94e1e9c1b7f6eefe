//! Tracks whether the URLs for clients without a certificate may be served. `http::relay` asks before it accepts a
//! connection and before it forwards any data, and `quorate_plan::client_access` contains the rules.
//!
//! etcd does not announce that authentication has been disabled, so this service has to keep asking. On a password URL,
//! a connection is admitted only by a check that began after the connection arrived, and data is forwarded only if a
//! check began at most `MAX_CHECK_AGE` before the data arrived. A slow check therefore delays clients instead of
//! letting them through.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_base::clock;
use quorate_config::ClientUrl;
use quorate_etcd::child::handle::ChildState;
use quorate_etcd::client_socket::{AuthProbe, ClientSocket};
use quorate_plan::client_access::{
    AdmissionFacts, ClientAccess, ClientRefusal, check_authentication, check_seals, check_server,
};
use tokio::sync::{Notify, watch};

use crate::context::{RootSetup, ServerContext};
use crate::restore_all::service::RestoreService;
use crate::seal_history::SealHistory;

/// The time between checks while no client is sending anything.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the result of a check allows data to be forwarded on a password URL.
const MAX_CHECK_AGE: Duration = Duration::from_millis(100);
/// How long the server's readiness waits for the first check.
const DECISION_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug)]
struct Check {
    started: Instant,
    refusal: Option<ClientRefusal>,
}

/// The current decision for all URLs of one kind.
#[derive(Debug)]
pub struct UrlAdmission {
    access: ClientAccess,
    latest: watch::Sender<Check>,
    /// Changes only when a check fails, so that successful checks do not wake every open connection.
    refusals: watch::Sender<()>,
    check_now: Notify,
}

impl UrlAdmission {
    fn new(access: ClientAccess) -> Self {
        let latest = Check { started: clock::monotonic(), refusal: Some(ClientRefusal::EtcdNotReady) };
        Self { access, latest: watch::Sender::new(latest), refusals: watch::Sender::new(()), check_now: Notify::new() }
    }

    #[must_use]
    pub const fn access(&self) -> ClientAccess {
        self.access
    }

    /// Returns the reason why the URLs are not being served, or `None` if they are.
    #[must_use]
    pub fn refusal(&self) -> Option<ClientRefusal> {
        self.latest.borrow().refusal.clone()
    }

    /// Waits for a new check, and returns whether it passed. Concurrent callers share a check.
    pub async fn passes_new_check(&self) -> bool {
        let now = clock::monotonic();
        let mut latest = self.latest.subscribe();
        self.check_now.notify_one();
        latest.wait_for(|check| check.started >= now).await.is_ok_and(|check| check.refusal.is_none())
    }

    /// Returns whether data that has just arrived from a client may be forwarded to etcd.
    pub async fn admits_data(&self) -> bool {
        let (age, has_passed) = {
            let check = self.latest.borrow();
            (check.started.elapsed(), check.refusal.is_none())
        };
        if !has_passed || self.access == ClientAccess::Open {
            return has_passed;
        }
        if age > MAX_CHECK_AGE {
            return self.passes_new_check().await;
        }
        // Start the next check early, so that busy clients do not have to wait for it.
        if age > MAX_CHECK_AGE / 2 {
            self.check_now.notify_one();
        }
        true
    }

    /// Waits until a check fails.
    pub async fn wait_for_refusal(&self) {
        let _ = self.refusals.subscribe().changed().await;
    }

    /// Publishes the result of a check. Returns true if the URLs were not being served before, but are now.
    fn publish(&self, check: Check) -> bool {
        let has_passed = check.refusal.is_none();
        let previous = self.latest.send_replace(check);
        if !has_passed {
            self.refusals.send_replace(());
        }
        has_passed && previous.refusal.is_some()
    }
}

/// Decides whether the URLs in `client-urls-password` and `client-urls-open` are served.
#[derive(Debug)]
pub struct ClientUrlService {
    context: Arc<ServerContext>,
    restore: Arc<RestoreService>,
    password: UrlAdmission,
    open: UrlAdmission,
    /// The last client that was rejected because of a connection limit, and when.
    over_limit: parking_lot::Mutex<Option<(IpAddr, Instant)>>,
}

impl ClientUrlService {
    /// Creates the service. It refuses all clients until [`Self::run_checks`] is running.
    #[must_use]
    pub fn new(context: Arc<ServerContext>, restore: Arc<RestoreService>) -> Self {
        let password = UrlAdmission::new(ClientAccess::Password);
        let open = UrlAdmission::new(ClientAccess::Open);
        Self { context, restore, password, open, over_limit: parking_lot::Mutex::default() }
    }

    /// Records that a connection limit has kept out the client at `address`.
    pub fn note_over_limit(&self, address: IpAddr) {
        *self.over_limit.lock() = Some((address, clock::monotonic()));
    }

    /// Returns a client that a connection limit has recently kept out.
    pub(crate) fn over_limit(&self) -> Option<IpAddr> {
        const OVER_LIMIT_TTL: Duration = Duration::from_secs(120);
        self.over_limit.lock().filter(|(_, at)| at.elapsed() < OVER_LIMIT_TTL).map(|(address, _)| address)
    }

    #[must_use]
    pub const fn admission(&self, access: ClientAccess) -> &UrlAdmission {
        match access {
            ClientAccess::Password => &self.password,
            ClientAccess::Open => &self.open,
        }
    }

    /// Returns the kinds for which at least one URL is configured.
    pub fn configured_kinds(&self) -> impl Iterator<Item = ClientAccess> {
        ClientAccess::ALL.into_iter().filter(|access| self.urls(*access).next().is_some())
    }

    /// Returns each kind of URL that is configured but not being served, with the reason.
    #[must_use]
    pub fn refusals(&self) -> Vec<(ClientAccess, ClientRefusal)> {
        self.configured_kinds().filter_map(|access| Some((access, self.admission(access).refusal()?))).collect()
    }

    /// Checks whether a kind of URL has yet to be checked since etcd became ready.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.refusals().iter().any(|(_, refusal)| *refusal == ClientRefusal::EtcdNotReady)
    }

    /// Checks whether the first attempt to enable authentication with `root-password-file` is still to end. It does not
    /// count during an undecided restore, because the attempt waits for that decision.
    #[must_use]
    pub fn awaits_root_setup(&self) -> bool {
        *self.context.root_setup.borrow() == RootSetup::Pending && !self.restore.is_undecided()
    }

    /// Waits for the first attempt to enable authentication, and until every kind of URL has been checked since etcd
    /// became ready. It stops waiting for a step that takes too long.
    pub async fn wait_until_decided(&self) {
        if self.awaits_root_setup() {
            let mut setup = self.context.root_setup.subscribe();
            drop(tokio::time::timeout(DECISION_TIMEOUT, setup.wait_for(|setup| *setup != RootSetup::Pending)).await);
        }

        for access in self.configured_kinds() {
            let mut latest = self.admission(access).latest.subscribe();
            let decided = latest.wait_for(|check| check.refusal != Some(ClientRefusal::EtcdNotReady));
            drop(tokio::time::timeout(DECISION_TIMEOUT, decided).await);
        }
    }

    fn urls(&self, access: ClientAccess) -> impl Iterator<Item = &ClientUrl> {
        self.context.config.client_urls.iter().filter(move |url| url.access == access)
    }

    /// Keeps the decision for one kind of URL up to date. Never returns.
    pub async fn run_checks(&self, access: ClientAccess, socket: &ClientSocket) {
        let admission = self.admission(access);
        let context = &self.context;
        let mut child = context.child.clone();
        let mut root_setup = context.root_setup.subscribe();
        let mut probe = AuthProbe::default();
        let mut seals = SealHistory::default();
        let mut awaits_authentication = context.config.root_password_file.is_some();

        loop {
            let started = clock::monotonic();
            let is_running = matches!(child.borrow_and_update().state, ChildState::Running(_));
            let is_set_up = *root_setup.borrow_and_update() != RootSetup::Pending;
            let facts = AdmissionFacts {
                is_restore_undecided: self.restore.is_undecided(),
                is_etcd_ready: is_running && is_set_up,
                etcd_version: context.binary.datastore.is_etcd().then_some(context.binary.version),
            };

            let mut decision = check_server(access, facts);
            if decision.is_ok() && (access == ClientAccess::Password || awaits_authentication) {
                decision = check_authentication(probe.is_auth_enabled(socket).await);
                // An open URL only waits once, so that a failed probe during an election does not close it.
                awaits_authentication &= decision.is_err();
            }
            if decision.is_ok() && access == ClientAccess::Open {
                decision = check_seals(seals.check(context).await);
            }

            if admission.publish(Check { started, refusal: decision.err() }) {
                let urls = self.urls(access).map(ToString::to_string).collect::<Vec<_>>().join(",");
                tracing::info!(
                    event = "client-urls-served",
                    option = access.option(),
                    "clients can connect without a certificate at {urls}"
                );
            }
            tokio::select! {
                () = admission.check_now.notified() => {}
                Ok(()) = child.changed() => {}
                Ok(()) = root_setup.changed() => {}
                () = tokio::time::sleep(IDLE_CHECK_INTERVAL) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn data_waits_for_a_new_check_if_the_last_check_is_old() {
        let admission = UrlAdmission::new(ClientAccess::Password);
        let long_ago = clock::monotonic().checked_sub(MAX_CHECK_AGE * 2).unwrap();
        for refusal in [None, Some(ClientRefusal::AuthDisabled)] {
            admission.publish(Check { started: long_ago, refusal: None });
            let mut admitted = pin!(admission.admits_data());
            assert_eq!(admitted.as_mut().now_or_never(), None);
            // This check began before the data arrived, so its result may be outdated.
            admission.publish(Check { started: long_ago, refusal: None });
            assert_eq!(admitted.as_mut().now_or_never(), None);
            let expected = refusal.is_none();
            admission.publish(Check { started: clock::monotonic(), refusal });
            assert_eq!(admitted.now_or_never(), Some(expected));
        }
    }
}
