//! Decides which members `--members-out` builds data directories for.
//!
//! A member that gets no directory keeps its old data. If a majority is left out, it keeps serving beside the restored
//! members, so the list must be as recent as possible, whichever backup is restored.

use std::time::Duration;

use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::escape_control;
use quorate_config::RawOptions;
use quorate_etcd::cluster::external_record::ExternalRecord;
use quorate_etcd::cluster::record_file;
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::external::members::{ExternalMember, voters};
use quorate_plan::restore::hazards::Kinship;
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::browse;
use quorate_snapshot::provenance::RecordedMembers;
use quorate_snapshot::verify::VerifyError;

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::etcd_snapshot::restore_build::DataDirBuilder;
use crate::cli::external_access::{EtcdTarget, EtcdctlFlags};
use crate::cli::plan_text;
use crate::cli::request::block_on;

/// How long etcd may take to list its members. It is often down during a restore.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's name and its peer URLs, as `InitialMembership::new` takes them.
pub(in crate::cli) type MemberUrls = (String, Vec<String>);

#[derive(Debug, thiserror::Error)]
enum InitialClusterError {
    #[error("--initial-cluster: `{0}` is not in the form NAME=URL")]
    Entry(String),
    #[error("--initial-cluster: {0} is not a URL such as http://10.0.0.1:2380")]
    Url(String),
}

diagnostic!(InitialClusterError => InvalidMembership("list the members as NAME=PEER-URL,NAME=PEER-URL"));

/// The members to build for.
pub(super) struct MemberList {
    pub members: Vec<MemberUrls>,
    /// Says how old the list is if it is from a backup, and names any other list that may be meant.
    pub note: Option<String>,
}

pub(in crate::cli) fn parse_initial_cluster(text: &str) -> Result<Vec<MemberUrls>, AppError> {
    let mut members: Vec<MemberUrls> = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (name, url) = entry.split_once('=').ok_or_else(|| InitialClusterError::Entry(escape_control(entry)))?;
        let is_url = url.split_once("://").is_some_and(|(scheme, rest)| {
            ["http", "https", "unix", "unixs"].contains(&scheme)
                && !rest.is_empty()
                && !rest.contains('/')
                && (scheme.starts_with("unix")
                    || rest.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()))
        });
        if !is_url {
            return Err(InitialClusterError::Url(escape_control(url)).into());
        }
        match members.iter_mut().find(|(known, _)| known == name) {
            Some((_, urls)) => urls.push(url.to_owned()),
            None => members.push((name.to_owned(), vec![url.to_owned()])),
        }
    }
    Ok(members)
}

/// Returns the `members` that the operator has listed, and names the known voters that the list leaves out.
pub(super) fn named(
    context: &SnapshotContext,
    given: &RawOptions,
    backup: &DataDirBuilder,
    members: Vec<MemberUrls>,
) -> MemberList {
    let known = known_voters(context, given, backup.review.kinship).unwrap_or_default();
    let left_out = known.iter().filter(|voter| members.iter().all(|(name, _)| *name != voter.name));
    let left_out: Vec<String> = left_out.map(|voter| escape_control(&voter.name)).collect();

    let note = (!left_out.is_empty()).then(|| {
        let names = plan_text::sentence_list(&left_out);
        format!("--initial-cluster leaves out {names}. If you replace that cluster, keep each of them stopped")
    });
    MemberList { members, note }
}

/// Returns the members that etcd has now or that this server last saw, and otherwise the newest list in the backups.
pub(super) fn find(
    context: &SnapshotContext,
    given: &RawOptions,
    backup: &DataDirBuilder,
) -> Result<MemberList, AppError> {
    let as_urls = |voters: Vec<ExternalMember>| voters.into_iter().map(|one| (one.name, one.peer_urls)).collect();
    let kinship = backup.review.kinship;
    let known = known_voters(context, given, kinship).unwrap_or_default();

    // A backup that shares no address with this etcd may be meant for other machines.
    if !known.is_empty() && kinship != Kinship::Other {
        let recorded = voters_in_backup(backup).unwrap_or_default();
        let is_known = |url| known.iter().any(|member| member.peer_urls.contains(url));
        let is_disjoint = !recorded.is_empty() && !recorded.iter().flat_map(|member| &member.peer_urls).any(is_known);
        let note = is_disjoint.then(|| {
            let flag = initial_cluster_flag(&recorded);
            format!(
                "the directories are for this etcd's members. The backup has other members, for which you need {flag}"
            )
        });
        return Ok(MemberList { members: as_urls(known), note });
    }

    let newest = backup.source.provenance.newest_members.clone();
    let (voters, time, list) = if let Some(RecordedMembers { voters, time }) = newest {
        (voters, Some(time), "the newest list in the backups")
    } else {
        let voters = backup.source.record_if_corrupt(voters_in_backup(backup))?;
        (voters, plan_text::taken_at(&backup.source.origin), "the list in this backup")
    };
    let age = time.map_or_else(
        || "whose age is unknown".to_owned(),
        |time| format!("from {} ({})", zoned_second(time * 1000), plan_text::age(time)),
    );
    let advice = if known.is_empty() {
        "If they have changed since, list them with --initial-cluster".to_owned()
    } else {
        format!("To build for the etcd that this server backs up instead, add {}", initial_cluster_flag(&known))
    };
    let note = format!("the members are those of {list}, {age}. {advice}");
    Ok(MemberList { members: as_urls(voters), note: Some(note) })
}

fn initial_cluster_flag(members: &[ExternalMember]) -> String {
    let entries = members.iter().flat_map(|one| one.peer_urls.iter().map(|url| format!("{}={url}", one.name)));
    format!("--initial-cluster={}", quorate_base::shell::quote(&escape_control(&entries.collect::<Vec<_>>().join(","))))
}

/// Returns the voters of the cluster that this machine backs up, or that it runs and that has made the backup.
fn known_voters(context: &SnapshotContext, given: &RawOptions, kinship: Kinship) -> Option<Vec<ExternalMember>> {
    let data = &context.stores.data;

    // `ETCDCTL_ENDPOINTS` may name any etcd, and this command has never read it.
    let config = &context.config;
    if config.external.is_none() && !data.external().exists() {
        let record = record_file::load(data).ok()?.filter(|_| kinship == Kinship::Own)?;
        let started =
            record.servers.into_iter().filter(|server| !server.name.is_empty() && !server.peer_urls.is_empty());
        return Some(started.map(|server| ExternalMember { name: server.name, peer_urls: server.peer_urls }).collect());
    }

    let external = EtcdctlFlags::default().resolve(config, given).ok().and_then(EtcdTarget::into_external);
    let current = external.and_then(|external| block_on(current_voters(ExternalEtcd::new(external))).ok()?);
    current.or_else(|| Some(ExternalRecord::load(data)?.voters))
}

/// Asks a member that has a quorum, because any other member may have an outdated list.
async fn current_voters(etcd: ExternalEtcd) -> Option<Vec<ExternalMember>> {
    let listing = async {
        let source = etcd.source().await.ok().filter(|source| source.has_quorum)?;
        etcd.members(&source.url).await.ok()
    };
    Some(voters(&tokio::time::timeout(LISTING_TIMEOUT, Box::pin(listing)).await.ok()??))
}

/// Returns the voters that the cluster had when the backup was taken. The manifest is preferred, because the member
/// list in the database of etcd 3.4 can have stale entries.
fn voters_in_backup(backup: &DataDirBuilder) -> Result<Vec<ExternalMember>, VerifyError> {
    let origin = backup.source.provenance.manifest.as_ref().and_then(|manifest| manifest.external.as_ref());
    if let Some(origin) = origin.filter(|origin| !origin.members.is_empty()) {
        return Ok(origin.members.clone());
    }

    let snapshot = &backup.snapshot;
    let stored = browse::members(&snapshot.database).map_err(|error| VerifyError::of(error, &snapshot.path, None))?;
    let voting = stored.into_iter().filter(|member| !member.is_learner && !member.name.is_empty());
    Ok(voting.map(|member| ExternalMember { name: member.name, peer_urls: member.peer_urls }).collect())
}
