//! The cluster record, `server/cluster.json`, in which a server remembers its cluster.
//!
//! The file is outside `server/db`, so that the server notices if that directory is lost.
//!
//! Version 2 of the format lists the servers. Version 1 only had their number, and is upgraded on the next write. A
//! file with a newer version is rejected and never overwritten. Fields that a newer quorate has added to version 2 are
//! preserved.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use quorate_base::durable::{PRIVATE_FILE_MODE, WriteError};
use quorate_base::raft::LogPosition;
use quorate_base::text::string_enum::{OpenEnum, StringEnum};
use quorate_base::version::EtcdVersion;
use quorate_base::{durable, host};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::incarnation::{AnnouncedReset, Incarnation, LastQuorum};
use crate::recovered::RecoveredData;

/// The version of the file format that this release writes.
pub(crate) const VERSION: u32 = 2;
/// The number of earlier identities, and of earlier incarnations, to remember. The oldest are dropped first.
const MAX_LINEAGE: usize = 64;
/// Caps the member count read from a version 1 file. No real etcd cluster is this large.
const MAX_SERVERS: usize = 1000;
/// The number of former servers to remember. Clusters are normally much smaller.
const MAX_FORMER_SERVERS: usize = 16;
/// How stale a server's `seen` time may become before the file is rewritten just to update it.
const SEEN_INTERVAL_SECONDS: u64 = 24 * 3600;
/// How stale a server's `applied` entry may become before the file is rewritten just to update it.
const APPLIED_INTERVAL_SECONDS: u64 = 600;

/// The cluster ID and member ID of a data directory, in hexadecimal. They change with each reset, restore or new
/// cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberIdentity {
    pub cluster_id: String,
    pub member_id: String,
}

impl MemberIdentity {
    /// Returns true if neither ID is empty.
    #[must_use]
    pub fn is_known(&self) -> bool {
        !self.cluster_id.is_empty() && !self.member_id.is_empty()
    }
}

/// The entry for one server in the cluster record. The local server also has an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// The server's `node-name`, if it differs from the node name in the member name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The etcd member name. It is empty if nothing is known about the server except that it exists.
    #[serde(default)]
    pub name: String,
    /// The etcd member ID in hexadecimal, or an empty string if it is not known yet.
    #[serde(default)]
    pub member_id: String,
    /// The URL at which the server's launcher serves the control API to other servers.
    #[serde(default)]
    pub control_url: Option<String>,
    /// True if another service than quorate runs the member, because the cluster is only partly adopted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unmanaged: bool,
    /// The peer URLs from etcd's member list.
    #[serde(default)]
    pub peer_urls: Vec<String>,
    /// The client URLs from etcd's member list. They are empty until the member has started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
    /// The client URLs that the local server had before its address changed. If its disk was copied, the original may
    /// still be running there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_urls: Vec<String>,
    /// When the server was last seen in etcd's member list, in Unix seconds. This is refreshed once a day.
    #[serde(default)]
    pub seen: Option<u64>,
    /// The last Raft entry that the server's etcd is known to have applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<AppliedEntry>,
    /// Unknown fields from a newer version of quorate, which are preserved.
    #[serde(flatten)]
    pub other: BTreeMap<String, serde_json::Value>,
}

/// A Raft entry that a member is known to have applied. A member never loses such an entry, so a log that ends before
/// it must be an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedEntry {
    /// The index of the entry in the Raft log.
    pub index: u64,
    /// When the index was observed, in Unix seconds.
    pub at: u64,
}

/// The content of `server/cluster.json`: a server's cluster, its member identity, the other servers and its history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ClusterRecord {
    /// The etcd cluster ID, in hexadecimal. It is empty until the cluster has been healthy for the first time.
    pub cluster_id: String,
    /// A counter that increases with every reset, restore and `--new-cluster`.
    pub epoch: u64,
    pub member_id: String,
    pub member_name: String,
    /// All servers in the most recent member list, including learners.
    #[serde(default)]
    pub servers: Vec<ServerRecord>,
    /// The version of etcd that last ran on the data.
    pub etcd_version: Option<EtcdVersion>,
    /// A revision that clients have seen, at most [`MAX_RECORDED_REVISION_LAG`] below the latest revision. A restore
    /// uses it if all data has been lost.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: i64,
    /// The ID of the last multi-server operation that this server took part in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    /// The ID of the cluster that this server is joining. It is cleared once the server is a healthy member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joining: Option<String>,
    /// True if the member has served under a version of quorate that always writes `agreement.json`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub records_copies: bool,
    /// The earlier incarnations of the cluster, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lives: Vec<Incarnation>,
    /// Set if another server is about to end this incarnation with a reset or restore, or has already done so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<AnnouncedReset>,
    /// The last time that this cluster was known to have a quorum. This is only recorded if it has several members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<LastQuorum>,
    /// True if a cluster of several servers was reset or restored here, and no other server has joined since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expects_others: bool,
    /// The most members that the cluster has had since its last recovery, if it has ever been recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub most_members: Option<usize>,
    /// The number of founders, until the cluster has had that many voters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founders: Option<usize>,
    /// Set if a reset, restore or undo has made this server the only member, unless its first start is not guarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<RecoveredData>,
    /// Why the local data must no longer be used. It is replaced once the other servers respond with a quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub distrusted: Option<String>,
    /// How the problem in `distrusted` was detected. Read it with [`ClusterRecord::distrust_cause`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub distrusted_by: Option<OpenEnum<DistrustCause>>,
    /// The control URLs of servers that were in the cluster before its last reset or restore, and have not rejoined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_servers: Vec<String>,
    /// The control URLs of servers of another cluster that this server only knows because they have surveyed it. Only
    /// `--rejoin` asks them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rivals: Vec<String>,
    /// The earlier identities of this data directory, the oldest first.
    #[serde(default)]
    pub lineage: Vec<MemberIdentity>,
    /// True if the data directory had earlier identities that are not listed in `lineage`.
    #[serde(default)]
    pub lineage_is_partial: bool,
    /// Set if this member was removed from the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<MemberRemoval>,
    /// Unknown fields from a newer version of quorate, which are preserved.
    #[serde(flatten)]
    pub other: BTreeMap<String, serde_json::Value>,
}

/// How quorate detected that a member's data must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DistrustCause {
    /// etcd raised the CORRUPT alarm, and this member's data differs from the data of all other members.
    CorruptAlarm,
    /// This member's data differs from the data of all other members, but there is no alarm.
    Comparison,
    /// The files are damaged or missing.
    Damage,
}

impl StringEnum for DistrustCause {
    const VARIANTS: &'static [Self] = &[Self::CorruptAlarm, Self::Comparison, Self::Damage];

    fn keyword(self) -> &'static str {
        match self {
            Self::CorruptAlarm => "corrupt-alarm",
            Self::Comparison => "comparison",
            Self::Damage => "damage",
        }
    }
}

impl DistrustCause {
    /// Returns true if maintenance mode postpones replacing the data. It cannot do so during a CORRUPT alarm, because
    /// the alarm blocks all writes, including the write that ends maintenance mode.
    #[must_use]
    pub const fn waits_for_maintenance(self) -> bool {
        !matches!(self, Self::CorruptAlarm)
    }
}

impl ClusterRecord {
    /// Returns why the data must be replaced, or `None` if the data is trusted.
    #[must_use]
    pub fn distrust_cause(&self) -> Option<DistrustCause> {
        // Version 0.2.0 recorded only this text. It is a stored format now, so it must not be reworded.
        const RELEASED_ALARM_TEXT: &str =
            "the data of this member differs from that of all others (etcd's alarm CORRUPT)";
        let why = self.distrusted.as_deref()?;
        Some(match &self.distrusted_by {
            Some(cause) => cause.known().unwrap_or(DistrustCause::Damage),
            None if why == RELEASED_ALARM_TEXT => DistrustCause::CorruptAlarm,
            None => DistrustCause::Damage,
        })
    }
}

/// How far [`ClusterRecord::revision`] may fall behind the cluster's revision. This is far less than a restore bumps
/// the revision by, and far more than a cluster writes in a day.
pub const MAX_RECORDED_REVISION_LAG: i64 = 100_000_000;

/// An error that occurred while reading or parsing the cluster record.
#[derive(Debug, thiserror::Error)]
pub enum ClusterRecordError {
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The file is not valid JSON, or a required field is missing.
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("it has format version {found}, but this version of quorate only reads up to version {VERSION}")]
    NewerVersion { found: u32 },
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
const fn is_zero(number: &i64) -> bool {
    *number == 0
}

// `remote = "Self"` generates inherent `serialize` and `deserialize` functions for the fields. These trait
// implementations wrap them to handle the version.
impl Serialize for ClusterRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut written = self.clone();
        written.other.insert("version".into(), VERSION.into());
        Self::serialize(&written, serializer)
    }
}

impl<'de> Deserialize<'de> for ClusterRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut record = Self::deserialize(deserializer)?;
        let mut number = |field: &str| record.other.remove(field).and_then(|number| number.as_u64());
        // Version 1 had no `version` field, and only stored the number of members.
        let version = number("version").unwrap_or(1);
        let members = number("members").unwrap_or(0);
        if version > VERSION.into() {
            return Err(D::Error::custom(ClusterRecordError::NewerVersion {
                found: u32::try_from(version).unwrap_or(u32::MAX),
            }));
        }
        if version == 1 {
            // This field was always empty in version 1.
            record.other.remove("control_urls");
            let members = usize::try_from(members).unwrap_or(MAX_SERVERS).min(MAX_SERVERS);
            if record.servers.is_empty() && members > 0 {
                record.servers = vec![ServerRecord::default(); members];
                record.servers[0] = record.own_server();
            }
        }
        Ok(record)
    }
}

impl ClusterRecord {
    /// Parses the content of `cluster.json`.
    pub fn parse(text: &[u8]) -> Result<Self, ClusterRecordError> {
        #[derive(Deserialize)]
        struct VersionField {
            #[serde(default)]
            version: u32,
        }
        // Check the version first, because a newer format may lack fields that this version requires.
        match serde_json::from_slice::<VersionField>(text)?.version {
            found if found > VERSION => Err(ClusterRecordError::NewerVersion { found }),
            _ => Ok(serde_json::from_slice(text)?),
        }
    }

    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        quorate_base::text::json_file(self)
    }

    /// Reads the record at `path`, or returns `None` if the file does not exist.
    pub fn read(path: &Path) -> Result<Option<Self>, ClusterRecordError> {
        match host::read_small(path) {
            Ok(text) => Self::parse(&text).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Replaces the file at `path`. The caller must have read the file first, so that a newer format is never
    /// overwritten.
    pub fn write(&self, path: &Path) -> Result<(), WriteError> {
        durable::write_file(path, &self.to_json(), PRIVATE_FILE_MODE)
    }

    /// Returns true if the cluster has ever been healthy, and false if its first start never completed.
    #[must_use]
    pub fn was_healthy(&self) -> bool {
        !self.cluster_id.is_empty()
    }

    /// Returns the number of members in the most recent member list, including learners.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.servers.len()
    }

    /// Returns the known control URLs of the other servers.
    pub fn other_control_urls(&self) -> impl Iterator<Item = &str> {
        let others = self.servers.iter().filter(|server| server.member_id != self.member_id);
        others.filter_map(|server| server.control_url.as_deref())
    }

    /// Returns the other members that quorate does not run.
    pub fn unmanaged_servers(&self) -> impl Iterator<Item = &ServerRecord> {
        self.servers.iter().filter(|server| server.is_unmanaged && server.member_id != self.member_id)
    }

    /// Returns the value that [`Self::former_servers`] should have after a reset or restore leaves this server alone.
    #[must_use]
    pub fn servers_left_behind(&self) -> Vec<String> {
        let mut urls = self.former_servers.clone();
        urls.extend(self.other_control_urls().map(str::to_owned));
        urls.sort();
        urls.dedup();
        urls.truncate(MAX_FORMER_SERVERS);
        urls
    }

    /// Returns true if this server used to be a member, and is in the process of joining again.
    #[must_use]
    pub fn is_rejoining(&self) -> bool {
        self.joining.is_some() && !self.lineage.is_empty()
    }

    /// Returns the record to store when the data is retired so that this server can rejoin the cluster with the ID
    /// `joining`.
    ///
    /// If `control_urls` is not empty, it lists the servers of that cluster. Other servers are dropped from the record,
    /// because they may be serving another incarnation.
    #[must_use]
    pub fn for_rejoin(&self, joining: &str, control_urls: &[String]) -> Self {
        let mut servers = self.servers.clone();
        let other = self.other.clone();
        if !control_urls.is_empty() {
            let is_there = |server: &ServerRecord, url: &String| server.control_url.as_ref() == Some(url);
            servers.retain(|server| control_urls.iter().any(|url| is_there(server, url)));
            let unlisted = control_urls.iter().filter(|url| !self.servers.iter().any(|server| is_there(server, url)));
            let unnamed = |url: &String| ServerRecord { control_url: Some(url.clone()), ..ServerRecord::default() };
            servers.extend(unlisted.map(unnamed));
        }
        let member_id = self.member_id.clone();
        let left =
            Self { epoch: self.epoch, joining: Some(joining.into()), servers, member_id, other, ..Self::default() };
        left.with_lineage_from(Some(self))
    }

    /// Returns an entry for this server, with its member name and ID but no URLs.
    #[must_use]
    pub fn own_server(&self) -> ServerRecord {
        let name = self.member_name.clone();
        let member_id = self.member_id.clone();
        ServerRecord { name, member_id, ..ServerRecord::default() }
    }

    /// Returns the recorded entry of this server, which has its URLs as of the last time that it was healthy.
    #[must_use]
    pub fn own_entry(&self) -> Option<&ServerRecord> {
        self.servers.iter().find(|server| server.member_id == self.member_id)
    }

    /// Returns the current identity of the data directory.
    #[must_use]
    pub fn identity(&self) -> MemberIdentity {
        MemberIdentity { cluster_id: self.cluster_id.clone(), member_id: self.member_id.clone() }
    }

    /// Returns the list of earlier incarnations that the next incarnation starts with. It includes the current
    /// incarnation, whose log ends at `ended_at`.
    #[must_use]
    pub fn incarnations_after(&self, ended_at: Option<LogPosition>) -> Vec<Incarnation> {
        let mut lives = self.lives.clone();
        if self.was_healthy() {
            lives.push(Incarnation {
                epoch: self.epoch,
                cluster_id: self.cluster_id.clone(),
                ended_at,
                ..Incarnation::default()
            });
        }
        lives.split_off(lives.len().saturating_sub(MAX_LINEAGE))
    }

    /// Returns the earlier incarnations of a copy of a shared database that now has the ID `cluster_id`. Such a copy
    /// follows a restore on another server without an entry in `lives`, so its earlier identities count too.
    #[must_use]
    pub fn incarnations_of_copy(&self, cluster_id: &str) -> Vec<Incarnation> {
        let mut lives = self.lives.clone();
        let served = self.lineage.iter().map(|identity| &identity.cluster_id).chain([&self.cluster_id]);
        for id in served.filter(|id| !id.is_empty() && *id != cluster_id) {
            if lives.iter().all(|life| life.cluster_id != *id) {
                lives.push(Incarnation { cluster_id: id.clone(), ..Incarnation::default() });
            }
        }
        lives
    }

    /// Returns true if the data directory had identities that its lineage does not list.
    #[must_use]
    pub fn had_unknown_identities(&self) -> bool {
        self.lineage_is_partial || (self.epoch > 1 && self.lineage.is_empty())
    }

    /// Returns the ID of the cluster that this server is joining or, otherwise, is a member of. The ID is in
    /// hexadecimal.
    #[must_use]
    pub fn current_cluster_id(&self) -> &str {
        self.joining.as_ref().unwrap_or(&self.cluster_id)
    }

    /// Returns this record with the lineage and identity of the previous record, `before`, added to its lineage.
    #[must_use]
    pub fn with_lineage_from(mut self, before: Option<&Self>) -> Self {
        if let Some(before) = before {
            self.lineage_is_partial |= before.had_unknown_identities();
            let known = before.lineage.iter().cloned().chain([before.identity()]);
            self.lineage = build_lineage(known.chain(std::mem::take(&mut self.lineage)), &self.identity());
        }
        self
    }

    /// Replaces the list of servers with the member list that etcd returned at `now` (in Unix seconds). Other recorded
    /// details of each server are kept.
    pub fn update_servers(&mut self, listed: impl IntoIterator<Item = ServerRecord>, now: u64) {
        let merge = |listed: ServerRecord| {
            let known = self.servers.iter().find(|server| server.member_id == listed.member_id);
            let known = known.cloned().unwrap_or_default();

            let is_same = (&known.name, &known.peer_urls, &known.client_urls)
                == (&listed.name, &listed.peer_urls, &listed.client_urls);
            let is_recent = known.seen.is_some_and(|seen| seen <= now && now - seen < SEEN_INTERVAL_SECONDS);
            let seen = if is_same && is_recent { known.seen } else { Some(now) };

            let applied = match (listed.applied, known.applied) {
                (Some(new), Some(old))
                    if new.index <= old.index || new.at.abs_diff(old.at) < APPLIED_INTERVAL_SECONDS =>
                {
                    Some(old)
                }
                (new, old) => new.or(old),
            };

            let control_url = if listed.is_unmanaged { None } else { listed.control_url.or(known.control_url) };
            ServerRecord { control_url, applied, seen, former_urls: known.former_urls, other: known.other, ..listed }
        };

        let mut servers: Vec<ServerRecord> = listed.into_iter().map(merge).collect();
        servers.sort_by(|one, other| one.member_id.cmp(&other.member_id));
        self.servers = servers;

        let present: Vec<&String> = self.servers.iter().filter_map(|server| server.control_url.as_ref()).collect();
        self.former_servers.retain(|url| !present.contains(&url));
    }
}

/// Builds a lineage from the earlier identities in `before`, oldest first. Drops duplicates, incomplete identities and
/// `present`, and caps the length.
#[must_use]
pub(crate) fn build_lineage(
    before: impl IntoIterator<Item = MemberIdentity>,
    present: &MemberIdentity,
) -> Vec<MemberIdentity> {
    let mut lineage: Vec<MemberIdentity> = Vec::new();
    for identity in before {
        if identity.is_known() && identity != *present && !lineage.contains(&identity) {
            lineage.push(identity);
        }
    }
    lineage.split_off(lineage.len().saturating_sub(MAX_LINEAGE))
}

/// Who removed a member from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RemovedBy {
    /// An operator removed it with `quorate member remove` or `quorate member leave`.
    Person,
    /// quorate removed it, for example because it was a learner that made no progress.
    Automatic,
}

/// Records when and by whom a member was removed from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRemoval {
    /// The node name of the removed server.
    pub node: String,
    pub by: RemovedBy,
    /// True if the server may rejoin the next time it starts.
    pub may_return: bool,
    /// The time of the removal, in RFC 3339 format.
    pub at: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recorded cause decides, because "CORRUPT" can also appear in a path or in a line of etcd's log.
    #[test]
    fn only_the_corrupt_alarm_overrides_maintenance_mode() {
        for (why, cause, waits) in [
            ("any wording", Some("corrupt-alarm"), false),
            ("cannot read /srv/CORRUPT/db", Some("damage"), true),
            ("the data differs", Some("comparison"), true),
            ("CORRUPT", Some("cause-of-a-newer-version"), true),
            ("the data of this member differs from that of all others (etcd's alarm CORRUPT)", None, false),
            ("cannot read /srv/CORRUPT/db", None, true),
        ] {
            let record = ClusterRecord {
                distrusted: Some(why.into()),
                distrusted_by: cause.map(OpenEnum::from),
                ..ClusterRecord::default()
            };
            assert_eq!(record.distrust_cause().map(DistrustCause::waits_for_maintenance), Some(waits), "{why}");
        }
        assert_eq!(ClusterRecord::default().distrust_cause(), None);
    }

    fn identity(cluster: &str, member: &str) -> MemberIdentity {
        MemberIdentity { cluster_id: cluster.into(), member_id: member.into() }
    }

    /// A version 1 file, as written by commit 1b4c942.
    const VERSION_1: &str = r#"{"cluster_id":"c1","epoch":2,"member_id":"m1","member_name":"n-1","members":3,"control_urls":[],
        "etcd_version":"3.5.30","lineage":[{"cluster_id":"c0","member_id":"m0"}],"lineage_is_partial":false}"#;

    #[test]
    fn version_1_is_read_and_becomes_version_2() {
        let read = ClusterRecord::parse(VERSION_1.as_bytes()).unwrap();
        assert_eq!((read.member_count(), &*read.servers[0].name, &*read.servers[0].member_id), (3, "n-1", "m1"));
        assert_eq!((read.epoch, &read.lineage[..]), (2, &[identity("c0", "m0")][..]));
        let written: serde_json::Value = serde_json::from_slice(&read.to_json()).unwrap();
        assert_eq!((&written["version"], written.get("members")), (&2.into(), None));
        assert_eq!(ClusterRecord::parse(&read.to_json()).unwrap(), read);
    }

    #[test]
    fn version_1_with_a_single_member_or_none() {
        for (members, expected) in [(0, 0), (1, 1), (usize::MAX, MAX_SERVERS)] {
            let text = VERSION_1.replace("\"members\":3", &format!("\"members\":{members}"));
            assert_eq!(ClusterRecord::parse(text.as_bytes()).unwrap().member_count(), expected);
        }
    }

    #[test]
    fn a_newer_version_is_refused_whatever_its_fields() {
        for text in [r#"{"version":3}"#.to_owned(), VERSION_1.replacen('{', r#"{"version":3,"#, 1)] {
            let found = ClusterRecord::parse(text.as_bytes());
            assert!(matches!(found, Err(ClusterRecordError::NewerVersion { found: 3 })), "{found:?}");
        }
        for text in ["", "{}", "[]", "{\"version\":-1}"] {
            assert!(matches!(ClusterRecord::parse(text.as_bytes()), Err(ClusterRecordError::Malformed(_))), "{text}");
        }
    }

    #[test]
    fn fields_of_a_newer_quorate_are_kept() {
        let text = r#"{"version":2,"cluster_id":"a","epoch":1,"member_id":"b","member_name":"c","etcd_version":null,"later":[1],
            "servers":[{"name":"c","member_id":"b","rack":7}]}"#;
        let mut read = ClusterRecord::parse(text.as_bytes()).unwrap();
        read.update_servers([ServerRecord { name: "c".into(), member_id: "b".into(), ..ServerRecord::default() }], 5);
        let written: serde_json::Value = serde_json::from_slice(&read.to_json()).unwrap();
        assert_eq!((&written["later"][0], &written["servers"][0]["rack"]), (&1.into(), &7.into()));
    }

    #[test]
    fn a_list_of_servers_is_taken_over_and_dated_once_a_day() {
        let server = |id: &str, url: &str| ServerRecord {
            name: format!("n-{id}"),
            member_id: id.into(),
            peer_urls: vec![url.into()],
            ..ServerRecord::default()
        };
        let mut record = ClusterRecord::default();
        record.update_servers([server("2", "u2"), server("1", "u1")], 100);
        record.servers[1].control_url = Some("control".into());
        let before = record.clone();
        record.update_servers([server("1", "u1"), server("2", "u2")], 100 + SEEN_INTERVAL_SECONDS - 1);
        assert_eq!(record, before);
        record.update_servers([server("1", "elsewhere"), server("2", "u2")], 101);
        assert_eq!((record.servers[0].seen, record.servers[1].seen), (Some(101), Some(100)));
        record.update_servers([server("2", "u2")], 100 + SEEN_INTERVAL_SECONDS);
        assert_eq!((record.member_count(), record.servers[0].seen), (1, Some(100 + SEEN_INTERVAL_SECONDS)));
        assert_eq!(record.servers[0].control_url.as_deref(), Some("control"));
        // The clock was set back.
        record.update_servers([server("2", "u2")], 50);
        assert_eq!(record.servers[0].seen, Some(50));
    }

    #[test]
    fn a_lineage_has_each_earlier_identity_once_and_is_bounded() {
        let (first, second) = (identity("c1", "m1"), identity("c2", "m2"));
        let before = [first.clone(), MemberIdentity::default(), second.clone(), first.clone()];
        assert_eq!(build_lineage(before.clone(), &identity("c3", "m3")), [first.clone(), second.clone()]);
        // The data directory has returned to an earlier identity, which therefore leaves the lineage.
        assert_eq!(build_lineage(before, &first), [second]);
        let many = (0..100).map(|number| identity(&number.to_string(), "m"));
        let kept = build_lineage(many, &first);
        assert_eq!((kept.len(), &*kept[0].cluster_id), (MAX_LINEAGE, "36"));
    }
}
