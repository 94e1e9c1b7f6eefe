//! Tracks which servers use the shared database, and determines the leader.
//!
//! Each server increments a heartbeat counter in its row every few seconds. The other servers time its changes with
//! their own clocks, so clocks need not be synchronised.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::tables::{DatabaseResult, DatabaseTables, ServerRow};

/// A server whose counter has not changed for this long is no longer live.
const LIVE_TTL: Duration = Duration::from_secs(12);
/// The leader deletes the row of a server whose counter has not changed for this long.
const ROW_TTL: Duration = Duration::from_secs(600);

/// The metadata that a server publishes in its row, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerMetadata {
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// The sequence number of the newest entry when the server started. The server that has run the longest is the
    /// leader.
    pub since: i64,
    /// The cluster ID. A restore changes it, which invalidates all earlier rows. It is 0 in rows from early versions.
    pub cluster: u64,
    /// The secret that other servers send with forwarded writes. It is empty if the server does not accept them.
    pub forward_key: String,
    /// Whether the server's version can apply changes to users and roles.
    pub supports_auth: bool,
    /// The latest HashKV of the server's local copy.
    pub hash: Option<PublishedHash>,
    /// The hash before `hash`. It keeps two servers comparable while only one of them has published the next hash.
    pub previous_hash: Option<PublishedHash>,
    /// The renewals that the server has not been able to commit. It is `None` in rows from earlier versions.
    pub renewals: Option<RenewalReport>,
}

/// The leases that a server's clients have renewed, but that may look expired to the other servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RenewalReport {
    /// A journal entry that already existed when the report was made. It is 0 if the report is incomplete.
    pub as_of: i64,
    /// The number of milliseconds for which each lease must still last, by lease ID.
    pub remaining: BTreeMap<i64, u64>,
}

/// The HashKV of a server's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedHash {
    pub revision: i64,
    pub compacted: i64,
    pub hash: u32,
}

/// A running server, with its member ID and its published metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveServer {
    pub id: u64,
    pub facts: ServerMetadata,
}

/// A server's heartbeat counter, and when it was first seen with that value.
#[derive(Clone, Copy, Debug)]
struct LastBeat {
    beat: i64,
    at: Instant,
    is_gone: bool,
}

/// Determines which servers are live from successive reads of `quorate_server`. It also detects a clone of this server.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatObserver {
    beats: HashMap<u64, LastBeat>,
    impostor: Option<SuspectedClone>,
}

/// Another process that writes into this server's row.
#[derive(Debug)]
struct SuspectedClone {
    facts: ServerMetadata,
    beat: i64,
    /// How many consecutive reads have found a new heartbeat from that process.
    sightings: u32,
}

/// The result of one read of `quorate_server`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LivenessReport {
    /// The live servers, including this server, ordered by ID.
    pub live: Vec<LiveServer>,
    /// The IDs of the servers whose rows should be deleted.
    pub forgotten: Vec<u64>,
}

impl HeartbeatObserver {
    /// Returns the client URL of another running server that has this server's ID, which happens if a data directory
    /// was copied.
    #[must_use]
    pub fn clone_url(&self) -> Option<String> {
        self.confirmed_clone()?.client_urls.first().cloned()
    }

    /// Returns the clone's URL like [`Self::clone_url`], but only if this server must stop. The server that started
    /// later stops, unless the other server runs an earlier version, which never stops.
    #[must_use]
    pub fn senior_clone_url(&self, own: &ServerMetadata) -> Option<String> {
        let other = self.confirmed_clone()?;
        let is_junior = (own.since, &own.forward_key) > (other.since, &other.forward_key);
        (is_junior || other.forward_key.is_empty()).then(|| other.client_urls.first().cloned().unwrap_or_default())
    }

    fn confirmed_clone(&self) -> Option<&ServerMetadata> {
        /// One sighting is not enough, because the row is from an earlier run at the first read, and can be again after
        /// a failover.
        const MIN_SIGHTINGS: u32 = 3;
        self.impostor.as_ref().filter(|impostor| impostor.sightings >= MIN_SIGHTINGS).map(|impostor| &impostor.facts)
    }

    /// Checks whether the last observation found this row's server silent for too long, and the row has not changed
    /// since.
    pub fn is_gone(&self, row: &ServerRow) -> bool {
        self.beats.get(&row.id).is_some_and(|last| last.beat == row.beat && last.is_gone)
    }

    /// Processes the rows of `quorate_server` that were read at `now`.
    pub fn observe(&mut self, own: &LiveServer, rows: Vec<ServerRow>, now: Instant) -> LivenessReport {
        let mut live = vec![own.clone()];
        let mut forgotten = Vec::new();

        let previous = self.impostor.take();
        self.impostor = rows.iter().find(|row| row.id == own.id).and_then(|row| {
            let facts = serde_json::from_slice::<ServerMetadata>(&row.facts).ok()?;
            let earlier = previous.filter(|previous| previous.beat < row.beat).map_or(0, |previous| previous.sightings);
            let impostor = SuspectedClone { facts, beat: row.beat, sightings: earlier.saturating_add(1) };
            Some(impostor).filter(|impostor| impostor.facts.forward_key != own.facts.forward_key)
        });

        self.beats.retain(|id, _| rows.iter().any(|row| row.id == *id));
        for ServerRow { id, beat, facts } in rows.into_iter().filter(|row| row.id != own.id) {
            let last = self.beats.entry(id).or_insert(LastBeat { beat, at: now, is_gone: false });
            if last.beat != beat {
                *last = LastBeat { beat, at: now, is_gone: false };
            }
            let silence = now.duration_since(last.at);
            last.is_gone = silence >= LIVE_TTL;

            // The report changes with nearly every heartbeat, which would wake all subscribers of the list.
            let facts = ServerMetadata { renewals: None, ..serde_json::from_slice(&facts).unwrap_or_default() };
            let is_former = facts.cluster != own.facts.cluster && facts.cluster != 0;
            if !last.is_gone && !is_former {
                live.push(LiveServer { id, facts });
            } else if silence >= ROW_TTL {
                forgotten.push(id);
            }
        }

        live.sort_by_key(|server| server.id);
        LivenessReport { live, forgotten }
    }
}

/// Returns a sort key that is smallest for the server that has run the longest.
fn seniority(server: &LiveServer) -> (i64, u64) {
    (server.facts.since, server.id)
}

/// Returns the ID of the leader, which expires leases, runs compaction and stores images.
#[must_use]
pub(crate) fn leader(live: &[LiveServer]) -> u64 {
    live.iter().min_by_key(|server| seniority(server)).map_or(0, |server| server.id)
}

/// Returns the servers that `own` may forward writes to, best first. Only servers that started earlier qualify, so
/// there is no cycle.
#[must_use]
pub(crate) fn forwarding_targets(live: &[LiveServer], own: u64) -> Vec<LiveServer> {
    let mut servers = live.to_vec();
    servers.sort_by_key(seniority);
    let senior = servers.into_iter().take_while(|server| server.id != own);
    senior.filter(|server| !server.facts.forward_key.is_empty()).collect()
}

/// Returns the names of the servers whose latest comparable hash differs from the hash of `own`.
#[must_use]
pub(crate) fn with_different_hash(live: &[LiveServer], own: u64) -> Vec<String> {
    let hashes = |server: &LiveServer| [server.facts.hash, server.facts.previous_hash].into_iter().flatten();
    let Some(own) = live.iter().find(|server| server.id == own) else { return Vec::new() };
    let differs = |other: &&LiveServer| {
        let mut pairs = hashes(own).flat_map(|ours| hashes(other).map(move |theirs| (ours, theirs)));
        let comparable =
            pairs.find(|(ours, theirs)| (ours.revision, ours.compacted) == (theirs.revision, theirs.compacted));
        comparable.is_some_and(|(ours, theirs)| ours.hash != theirs.hash)
    };
    live.iter().filter(differs).map(|server| server.facts.name.clone()).collect()
}

/// Watches the heartbeats for a few seconds, and returns the names of the running servers other than `name`.
pub async fn running_except(tables: &mut dyn DatabaseTables, name: &str) -> DatabaseResult<Vec<String>> {
    running_server_names(tables, |facts| facts.name != name).await
}

/// Watches the heartbeats for a few seconds, and returns the names of the running servers whose version cannot apply a
/// revision bump. Those versions are recognised by not accepting forwarded writes.
pub async fn running_earlier_versions(tables: &mut dyn DatabaseTables) -> DatabaseResult<Vec<String>> {
    running_server_names(tables, |facts| facts.forward_key.is_empty()).await
}

/// Watches the heartbeats for a few seconds, and returns the names of the running servers that `is_wanted` accepts.
async fn running_server_names(
    tables: &mut dyn DatabaseTables,
    is_wanted: impl Fn(&ServerMetadata) -> bool,
) -> DatabaseResult<Vec<String>> {
    /// The checks must span more than five seconds, which is the heartbeat interval of earlier versions.
    const MAX_CHECKS: u32 = 13;
    const CHECK_INTERVAL: Duration = Duration::from_millis(500);
    let facts_of = |row: &ServerRow| serde_json::from_slice::<ServerMetadata>(&row.facts).unwrap_or_default();
    let before = tables.servers().await?;
    let candidates = before.iter().map(facts_of).filter(&is_wanted).count();
    let mut running = Vec::new();
    for _ in 0..MAX_CHECKS {
        if running.len() >= candidates {
            break;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
        let changed = tables.servers().await?.into_iter().filter(|row| !before.contains(row));
        running = changed.map(|row| facts_of(&row)).filter(&is_wanted).map(|facts| facts.name).collect();
    }
    Ok(running)
}

#[cfg(test)]
mod tests {
    use quorate_base::clock;

    use super::*;

    fn server(id: u64, since: i64) -> LiveServer {
        LiveServer { id, facts: ServerMetadata { since, name: format!("n{id}"), ..ServerMetadata::default() } }
    }

    fn row(server: &LiveServer, beat: i64) -> ServerRow {
        ServerRow { id: server.id, beat, facts: serde_json::to_vec(&server.facts).unwrap() }
    }

    #[test]
    fn a_server_that_does_not_move_is_gone_and_forgotten_later() {
        let (own, other) = (server(7, 5), server(u64::MAX, 3));
        let (begun, mut observer) = (clock::monotonic(), HeartbeatObserver::default());
        let after = |seconds| begun + Duration::from_secs(seconds);
        let mut look = |beat, seconds| observer.observe(&own, vec![row(&own, 0), row(&other, beat)], after(seconds));
        assert_eq!(look(1, 0), LivenessReport { live: vec![own.clone(), other.clone()], forgotten: vec![] });
        assert_eq!(leader(&look(2, 11).live), u64::MAX);
        assert_eq!(look(2, 22).live.len(), 2);
        assert_eq!(look(2, 23), LivenessReport { live: vec![own.clone()], forgotten: vec![] });
        // A row from before a restore is ignored.
        let former = LiveServer { facts: ServerMetadata { cluster: 1, ..ServerMetadata::default() }, ..other.clone() };
        let of_now = LiveServer { facts: ServerMetadata { cluster: 2, ..ServerMetadata::default() }, ..own.clone() };
        assert_eq!(
            HeartbeatObserver::default().observe(&of_now, vec![row(&former, 0), row(&own, 0)], begun).live,
            [of_now]
        );
        // A server that was stopped for a while becomes live again.
        assert_eq!(look(3, 100).live.len(), 2);
        assert_eq!(look(3, 700).forgotten, [u64::MAX]);
        assert_eq!(leader(std::slice::from_ref(&own)), 7);
    }

    #[test]
    fn a_clone_is_reported_while_it_keeps_overwriting_the_row() {
        let own = server(1, 0);
        let facts = ServerMetadata {
            forward_key: "other".into(),
            client_urls: vec!["https://clone".into()],
            ..ServerMetadata::default()
        };
        let (clone, mut observer) = (LiveServer { id: 1, facts }, HeartbeatObserver::default());
        let rows = [(&clone, 1), (&own, 2), (&clone, 3), (&clone, 3), (&clone, 4), (&clone, 5)];
        let reported = rows.map(|(writer, beat)| {
            observer.observe(&own, vec![row(writer, beat)], clock::monotonic());
            observer.clone_url().is_some()
        });
        assert_eq!(reported, [false, false, false, false, false, true]);
        let stops = |since, key: &str| {
            observer
                .senior_clone_url(&ServerMetadata { since, forward_key: key.into(), ..ServerMetadata::default() })
                .is_some()
        };
        assert_eq!([stops(0, "a"), stops(0, "z"), stops(1, "a"), stops(-1, "z")], [false, true, true, false]);
    }

    #[test]
    fn writes_are_forwarded_only_to_senior_servers_that_accept_them() {
        let mut live = [server(1, 30), server(2, 10), server(3, 20), server(4, 5)];
        // The fourth server runs an earlier version.
        live[..3].iter_mut().for_each(|server| server.facts.forward_key = "key".into());
        let targets = |own| forwarding_targets(&live, own).iter().map(|server| server.id).collect::<Vec<_>>();
        assert_eq!([targets(1), targets(3), targets(2)], [vec![2, 3], vec![2], vec![]]);
    }

    #[test]
    fn hashes_are_compared_only_at_the_same_revision_and_compaction() {
        let hash = |revision, compacted, hash| Some(PublishedHash { revision, compacted, hash });
        let own = [hash(9, 2, 100), hash(5, 2, 50)];
        for (theirs, differs) in [
            ([hash(9, 2, 100), None], false),
            ([hash(9, 2, 101), None], true),
            ([hash(9, 3, 101), None], false),
            ([hash(5, 2, 51), None], true),
            ([hash(9, 2, 100), hash(5, 2, 51)], false),
            ([None, None], false),
        ] {
            let mut live = [server(1, 0), server(2, 0)];
            for (server, [hash, previous_hash]) in live.iter_mut().zip([own, theirs]) {
                (server.facts.hash, server.facts.previous_hash) = (hash, previous_hash);
            }
            assert_eq!(with_different_hash(&live, 1), if differs { vec!["n2"] } else { vec![] }, "{theirs:?}");
        }
    }
}
