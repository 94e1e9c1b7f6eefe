//! Keeps a recent view of all servers by polling them in the background.
//!
//! Status requests can therefore be answered without delay, even while a server is unreachable. A caller that needs
//! newer data can trigger a poll, and then waits for a limited time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use quorate_base::random::with_jitter;
use quorate_base::{clock, faults};
use quorate_plan::cluster_health::ObservedServer;
use quorate_plan::cluster_record::{AppliedEntry, ClusterRecord};
use quorate_plan::membership::ListedMember;
use tokio::sync::{Notify, watch};

use crate::cluster::poll::{KnownMembers, METRICS_PAGE_TIMEOUT, PollHistory, ServersView, poll_servers};
use crate::cluster::service::ClusterService;
use crate::etcd_health::EtcdHealth;

/// Interval between polls while any server is not serving normally.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval is multiplied by this factor while all servers are serving, because each poll opens two TLS connections
/// per server.
const STEADY_INTERVAL_FACTOR: u32 = 6;
/// A view that is older than this is stale, and a metrics request triggers a new poll. This is longer than
/// [`POLL_INTERVAL`] plus its jitter and the timeout for an unreachable server.
const MAX_AGE: Duration = Duration::from_secs(9);
/// Maximum age of a view that is shown to an operator, provided that it shows no problems.
pub(crate) const MAX_FRESH_AGE: Duration = Duration::from_secs(2);
/// How long a status request waits for a new poll. An unreachable server takes two seconds to time out, and the
/// previous poll may still be running.
const FRESH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long any other request waits for a new poll. Some commands only wait five seconds for the response.
const RECENT_TIMEOUT: Duration = Duration::from_millis(4500);
/// Delay before polling again if there is a leader but too few voters respond.
const REPOLL_DELAY: Duration = Duration::from_millis(300);
/// How long a poll waits for a new member to publish its name and URLs.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Holds the latest view of all servers, and requests new polls.
#[derive(Debug)]
pub struct ViewService {
    pub(super) cluster: Arc<ClusterService>,
    /// The members according to the cluster record at startup.
    remembered: KnownMembers,
    /// The latest view. It is `None` on a single server and before the first poll.
    view: watch::Sender<Option<Arc<ServersView>>>,
    look_now: Notify,
    leader_changes: AtomicU64,
    applied: Mutex<BTreeMap<String, AppliedEntry>>,
}

impl ViewService {
    /// Creates the service. Until etcd responds, it polls the members that are listed in the cluster record.
    #[must_use]
    pub fn new(cluster: Arc<ClusterService>, record: Option<&ClusterRecord>) -> Self {
        let is_complete = |record: &&ClusterRecord| record.servers.iter().all(|server| !server.member_id.is_empty());
        let remembered = record.filter(is_complete).map(|record| KnownMembers {
            own: record.member_id.clone(),
            members: record
                .servers
                .iter()
                .map(|server| ListedMember {
                    id: server.member_id.clone(),
                    name: server.name.clone(),
                    peer_urls: server.peer_urls.clone(),
                    client_urls: server.client_urls.clone(),
                    is_learner: false,
                })
                .collect(),
        });

        let servers = record.map_or_default(|record| record.servers.as_slice());
        let applied = servers.iter().filter_map(|server| Some((server.member_id.clone(), server.applied?)));

        Self {
            cluster,
            remembered: remembered.unwrap_or_default(),
            view: watch::Sender::new(None),
            look_now: Notify::new(),
            leader_changes: AtomicU64::new(0),
            applied: Mutex::new(applied.collect()),
        }
    }

    /// Returns the last Raft entry that each of the other members was seen to have applied, by member ID.
    #[must_use]
    pub fn applied(&self) -> BTreeMap<String, AppliedEntry> {
        self.applied.lock().clone()
    }

    fn remember_applied(&self, view: &ServersView) {
        let at = clock::unix_seconds(view.taken);
        let mut applied = self.applied.lock();
        // On a shared database, the index restarts with every new local copy, so it is no evidence of lost data.
        let others = view.members().filter(|member| !member.is_self && !member.shares_database);
        for (id, index) in
            others.filter_map(|member| Some((&member.listed.id, member.report.as_ref()?.raft_applied_index)))
        {
            applied.insert(id.clone(), AppliedEntry { index, at });
        }
        applied.retain(|id, _| view.members().any(|member| member.listed.id == *id));
    }

    /// Returns the latest view without waiting. Returns `None` on a single server and before the first poll.
    #[must_use]
    pub fn latest(&self) -> Option<Arc<ServersView>> {
        self.view.borrow().clone()
    }

    /// Returns a receiver that is notified after each poll.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<ServersView>>> {
        self.view.subscribe()
    }

    /// Returns the latest view. If it is stale or the members have changed, this first waits briefly for a new poll.
    pub async fn recent(&self) -> Option<Arc<ServersView>> {
        let members = self.cluster.context.health.borrow().facts().ok().map(|facts| facts.member_list.clone());
        let Some(members) = members else { return self.latest() };
        let oldest = self.staleness_cutoff();
        let polled = self.wait_for_view(|view| match view {
            None => members.len() < 2,
            Some(view) => view.matches_members(&members) && Some(view.taken) >= oldest,
        });
        let _ = tokio::time::timeout(RECENT_TIMEOUT, polled).await;
        self.latest()
    }

    /// Returns the time before which a view counts as stale.
    fn staleness_cutoff(&self) -> Option<SystemTime> {
        clock::now().checked_sub(self.cluster.context.config.peer_timeout(MAX_AGE))
    }

    async fn wait_for_view(&self, is_fresh: impl Fn(&Option<Arc<ServersView>>) -> bool) {
        let mut view = self.view.subscribe();
        if !is_fresh(&view.borrow()) {
            self.look_now.notify_one();
            let _ = view.wait_for(is_fresh).await;
        }
    }

    /// Returns a view that is current enough to show to an operator. If the latest view is more than two seconds old or
    /// shows a problem, this first waits briefly for a new poll.
    pub async fn fresh(&self) -> Option<Arc<ServersView>> {
        let asked = clock::now();
        let recent = asked.checked_sub(MAX_FRESH_AGE);
        let context = &self.cluster.context;

        let is_fresh = |view: &Option<Arc<ServersView>>| {
            let health = context.health.borrow();
            let members = health.facts().ok().map(|facts| facts.member_list.as_slice());
            match view {
                None => members.is_none_or(|members| members.len() < 2),
                Some(view) => {
                    let is_recent = view.taken >= asked || (Some(view.taken) >= recent && view.has_no_problems());
                    is_recent && members.is_none_or(|members| view.matches_members(members))
                }
            }
        };

        let new = async {
            // Run a health check to get the current member list. A changed list also triggers a poll.
            if context.child.borrow().state.is_alive() {
                context.defragmentation.check_and_wait(METRICS_PAGE_TIMEOUT).await;
            }
            self.wait_for_view(is_fresh).await;
            while self.latest().is_some_and(|view| view.is_quorum_in_doubt()) {
                tokio::time::sleep(REPOLL_DELAY).await;
                self.poll_now().await;
            }
        };

        // A poll can wait for a launcher, and then for a test read.
        let _ = tokio::time::timeout(2 * context.config.peer_timeout(FRESH_TIMEOUT / 2), new).await;
        self.latest()
    }

    /// Returns the view from a poll that has ended after this call. It is `None` on a single server.
    pub(super) async fn poll_now(&self) -> Option<Arc<ServersView>> {
        let asked = clock::now();
        self.wait_for_view(|view| view.as_ref().is_none_or(|view| view.taken >= asked)).await;
        self.latest()
    }

    /// Waits for a poll that begins after this call. Returns false if that takes too long.
    pub(crate) async fn poll_anew(&self) -> bool {
        let polls = async {
            // The first of these polls may already be running.
            for _ in 0..2 {
                let asked = clock::now();
                self.wait_for_view(|view| view.as_ref().is_some_and(|view| view.taken >= asked)).await;
            }
        };
        tokio::time::timeout(4 * self.cluster.context.config.peer_timeout(FRESH_TIMEOUT), polls).await.is_ok()
    }

    /// Updates the latest view to show that this member has a leader again, because the next poll takes seconds if a
    /// server is unreachable.
    fn record_leader_regained(&self) {
        self.view.send_if_modified(|view| {
            let is_lost = |server: &ObservedServer| server.has_leader == Some(false);
            let Some(old) = view.as_ref().filter(|view| view.servers.iter().any(is_lost)) else { return false };
            let mut new = ServersView::clone(old);
            new.servers.iter_mut().filter(|server| server.member.is_self).for_each(|own| own.has_leader = Some(true));
            *view = Some(Arc::new(new));
            true
        });
    }

    /// Triggers a poll if the latest view is stale, without waiting for it.
    pub fn refresh_if_stale(&self) {
        if self.latest().is_some_and(|view| Some(view.taken) < self.staleness_cutoff()) {
            self.look_now.notify_one();
        }
    }

    /// Returns true if the cluster record or the latest view lists other members.
    #[must_use]
    pub fn has_others(&self) -> bool {
        self.remembered.members.len() > 1 || self.latest().is_some()
    }

    pub(crate) fn count_leader_change(&self) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of leader changes that this server has observed since it started.
    #[must_use]
    pub fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }
}

/// Polls the other servers, if there are any, until the server stops.
pub async fn run(service: Arc<ViewService>) {
    let mut health = service.cluster.context.health.clone();
    let interval = faults::tunable("QUORATE_TEST_VIEW_MS", POLL_INTERVAL);
    let mut known = service.remembered.clone();
    let mut seen_before = PollHistory::default();
    let mut leader = None;

    // Give the local etcd time to start, so that a normal start is not reported as an outage.
    drop(tokio::time::timeout(interval, health.wait_for(|health| health.facts().ok().is_some())).await);

    loop {
        // A new member is briefly a voter before it serves and publishes its name and URLs (`publishV3` in
        // etcdserver/server.go).
        let is_published = |health: &EtcdHealth| {
            let has_published =
                |member: &ListedMember| !member.client_urls.is_empty() || known.members.contains(member);
            health.facts().ok().is_none_or(|facts| facts.member_list.iter().all(has_published))
        };
        drop(tokio::time::timeout(PUBLISH_TIMEOUT, health.wait_for(is_published)).await);

        let seen = health.borrow_and_update().clone();
        let facts = seen.facts().ok().cloned();
        if let Some(facts) = &facts {
            service.record_leader_regained();
            known = KnownMembers { own: facts.member_id.clone(), members: facts.member_list.clone() };
            let before = leader.replace(facts.leader_id.clone());
            if before.is_some_and(|before| before != facts.leader_id) {
                service.count_leader_change();
            }
        }

        let view = if known.members.len() > 1 {
            Some(poll_servers(&service.cluster, &known, &mut seen_before).await)
        } else {
            None
        };
        if let Some(view) = &view {
            service.remember_applied(view);
        }

        let pause = if view.as_ref().is_some_and(ServersView::is_steady) {
            interval * STEADY_INTERVAL_FACTOR
        } else {
            interval
        };
        service.view.send_replace(view.map(Arc::new));

        let is_news = |now: &EtcdHealth| match (now.facts().ok(), &facts) {
            (Some(now), Some(before)) => (&now.member_list, &now.leader_id) != (&before.member_list, &before.leader_id),
            (now, before) => now.is_some() != before.is_some(),
        };
        tokio::select! {
            () = tokio::time::sleep(with_jitter(pause)) => {}
            () = service.look_now.notified() => {}
            changed = health.wait_for(is_news) => if changed.is_err() {
                return;
            },
        }
    }
}
