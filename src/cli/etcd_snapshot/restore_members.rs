//! Implements `quorate etcd-snapshot restore --members-out`, which builds a data directory for each member of an
//! external etcd and prints the steps to put them in place. It never stops or starts anything.
//!
//! Unlike `etcdutl snapshot restore`, it always creates a new cluster ID, so that a member with old data cannot join.
//! It also raises the revision, so that watchers list their keys again, and drops the leases.

use std::path::Path;

use quorate_base::datadir::Datastore;
use quorate_base::durable::{PRIVATE_FILE_MODE, PathContext as _};
use quorate_base::error::{AppError, diagnostic, system_error};
use quorate_base::text::escape_control;
use quorate_base::version::EtcdVersion;
use quorate_base::{clock, durable, random};
use quorate_boltdb::membership::{InitialMembership, MembershipError};
use quorate_plan::revision::RevisionBump;
use quorate_recovery::build::DataDirSpec;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::verify::VerifyError;
use quorate_snapshot::{browse, list};

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::etcd_snapshot::member_steps::MemberSteps;
use crate::cli::etcd_snapshot::restore_build::DataDirBuilder;
use crate::cli::output;

const STEPS_FILE: &str = "STEPS.txt";

/// A member's name and its peer URLs, as [`InitialMembership::new`] takes them.
pub(in crate::cli) type MemberUrls = (String, Vec<String>);

/// The arguments of `restore --members-out`.
#[allow(clippy::struct_excessive_bools, reason = "each is a separate flag")]
pub(in crate::cli) struct MembersRestore<'a> {
    pub snapshot: &'a str,
    pub out: &'a Path,
    /// The members from `--initial-cluster`, if it was given.
    pub members: Option<Vec<MemberUrls>>,
    pub target: Option<EtcdVersion>,
    pub bump: Option<u64>,
    pub skip_hash: bool,
    pub allow_empty: bool,
    pub keeps_leases: bool,
    /// Whether to print the steps, in addition to writing them to a file.
    pub prints_steps: bool,
}

/// The data directories that have been built.
pub(in crate::cli) struct BuiltMembers {
    pub members: Vec<String>,
    pub keys: u64,
    pub revision: i64,
}

#[derive(Debug, thiserror::Error)]
enum MemberListError {
    #[error("the snapshot's members cannot form a cluster")]
    Membership(#[from] MembershipError),
    #[error("the member name `{0}` cannot be used as a directory name")]
    Name(String),
}

diagnostic!(MemberListError => InvalidMembership("list the members with --initial-cluster NAME=PEER-URL,NAME=PEER-URL"));

/// Returns the voters that the cluster had when the snapshot was taken. The manifest is preferred, because the member
/// list in the database of etcd 3.4 can have stale entries.
fn recorded_voters(manifest: Option<Manifest>, snapshot: &SnapshotFile) -> Result<Vec<MemberUrls>, VerifyError> {
    let listed = manifest.and_then(|manifest| manifest.external).map(|origin| origin.members).unwrap_or_default();
    if !listed.is_empty() {
        return Ok(listed.into_iter().map(|member| (member.name, member.peer_urls)).collect());
    }
    let stored = browse::members(&snapshot.database).map_err(|error| VerifyError::of(error, &snapshot.path, None))?;
    let voters = stored.into_iter().filter(|member| !member.is_learner && !member.name.is_empty());
    Ok(voters.map(|member| (member.name, member.peer_urls)).collect())
}

/// Returns the sorted member names. They come from the snapshot, so they must not lead out of the output directory.
fn directory_names(members: &[MemberUrls]) -> Result<Vec<String>, MemberListError> {
    let mut names: Vec<String> = members.iter().map(|(name, _)| name.clone()).collect();
    names.sort();
    let is_unusable = |name: &&String| {
        name.is_empty()
            || name.starts_with('.')
            || name.contains('/')
            || *name == STEPS_FILE
            || escape_control(name) != **name
    };
    match names.iter().find(is_unusable) {
        Some(name) => Err(MemberListError::Name(escape_control(name))),
        None => Ok(names),
    }
}

pub(in crate::cli) fn run(context: &SnapshotContext, args: MembersRestore<'_>) -> Result<BuiltMembers, AppError> {
    let builder = DataDirBuilder::open(context, args.snapshot, args.out, args.skip_hash)?;
    let got = &builder.source;
    let snapshot = &builder.snapshot;

    let manifest = got.manifest.clone().or_else(|| list::at(&got.path)?.manifest);
    let members = args.members.map_or_else(|| got.record_if_corrupt(recorded_voters(manifest, snapshot)), Ok)?;
    let names = directory_names(&members)?;

    let token = random::cluster_token().map_err(system_error("get random numbers"))?;
    let membership = InitialMembership::new(&members, &token).map_err(MemberListError::from)?;
    let target = builder.target_version(args.target)?;

    // The revision comes from the clock, so it is also above the revisions that clients saw after the snapshot.
    let bump = RevisionBump::choose(args.bump, 0, clock::now());
    let mut spec = DataDirSpec {
        name: String::new(),
        membership,
        target,
        datastore: Datastore::Etcd,
        raise: bump.by,
        above: bump.above,
        allow_empty: args.allow_empty,
        keeps_leases: args.keeps_leases,
    };

    let draft = builder.create_draft(spec.membership.count())?;
    let mut last = None;
    for name in &names {
        spec.name.clone_from(name);
        last = Some(builder.build(&draft, Some(name), &spec)?);
    }
    let built = last.ok_or(MemberListError::Membership(MembershipError::Empty))?;

    let out = std::path::absolute(args.out).on("resolve", args.out)?;
    let cluster_id = spec.membership.cluster_id;
    let steps =
        MemberSteps { out: &out, members: &names, cluster_id, is_kubernetes: built.inspection.has_kubernetes_keys };
    let text = format!(
        "Built the data for {}: {}, revision {}, new cluster ID {cluster_id:x}.\nNothing has been stopped or replaced \
         yet.\n\n{}",
        names.join(", "),
        output::plural(built.inspection.keys, "key"),
        built.inspection.revision,
        steps.render()
    );

    durable::write_file(&draft.proc_path().join(STEPS_FILE), text.as_bytes(), PRIVATE_FILE_MODE)?;
    let entries: Vec<&str> = names.iter().map(String::as_str).chain([STEPS_FILE]).collect();
    builder.publish(draft, &entries, &built, if args.prints_steps { &text } else { "" })?;

    let saved = escape_control(&out.join(STEPS_FILE).display().to_string());
    output::print_note(&format!("quorate: these steps are also in {saved}\n"));
    Ok(BuiltMembers { members: names, keys: built.inspection.keys, revision: built.inspection.revision })
}
