//! Implements `--members-out`, which builds a data directory for each member of an
//! external etcd and prints the steps to put them in place. It never stops or starts anything.
//!
//! Unlike `etcdutl snapshot restore`, it always creates a new cluster ID, so that a member with old data cannot join.
//! It also raises the revision, so that watchers list their keys again, and drops the leases.

use std::path::{Path, PathBuf};

use quorate_base::datadir::Datastore;
use quorate_base::durable::{PRIVATE_FILE_MODE, PathContext as _};
use quorate_base::error::{AppError, diagnostic, system_error};
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_base::version::EtcdVersion;
use quorate_base::{clock, durable, random};
use quorate_boltdb::membership::{InitialMembership, MembershipError};
use quorate_config::s3::suspect_file;
use quorate_config::{Config, RawOptions};
use quorate_etcd::cluster::record_file;
use quorate_plan::restore::check_not_empty;
use quorate_plan::restore::hazards::RestoredContents;
use quorate_plan::restore::note::PlanNote;
use quorate_plan::revision::RevisionBump;
use quorate_plan::suspect_folder::SuspectFolder;
use quorate_recovery::build::{DataDirSpec, DroppedLeases};
use quorate_recovery::review;
use quorate_snapshot::host_files::output::{OUTPUT_DIR, free_path};
use quorate_snapshot::provenance::BackupOrigin;

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::etcd_snapshot::member_list::{self, MemberList, MemberUrls};
use crate::cli::etcd_snapshot::member_steps::MemberSteps;
use crate::cli::etcd_snapshot::restore_build::{DataDirBuilder, host_file_notes};
use crate::cli::output;

const STEPS_FILE: &str = "STEPS.txt";

/// The arguments of `restore --members-out`.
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
}

/// A backup that has been opened, and the members to build for.
pub(in crate::cli) struct MembersBuild {
    builder: DataDirBuilder,
    /// The absolute path of the output directory.
    out: PathBuf,
    names: Vec<String>,
    /// Describes each member's data directory, apart from its name.
    spec: DataDirSpec,
    skip_hash: bool,
    member_note: Option<String>,
}

/// What a dry run has found out about the data.
pub(in crate::cli) struct PredictedMembers {
    pub keys: u64,
    pub notes: Vec<PlanNote>,
}

/// The data directories that have been built.
pub(in crate::cli) struct BuiltMembers {
    pub keys: u64,
    pub revision: i64,
    pub notes: Vec<PlanNote>,
    /// A summary, followed by the steps to put the directories in place.
    pub steps: String,
    steps_file: PathBuf,
}

impl BuiltMembers {
    pub(in crate::cli) fn mention_steps_file(&self) {
        let saved = escape_control(&self.steps_file.display().to_string());
        output::print_note(&format!("quorate: these steps are also in {saved}\n"));
    }
}

#[derive(Debug, thiserror::Error)]
enum MemberListError {
    #[error("the members cannot form a cluster")]
    Membership(#[from] MembershipError),
    #[error("the member name `{0}` cannot be used as a directory name")]
    Name(String),
}

diagnostic!(MemberListError => InvalidMembership("list the members with --initial-cluster NAME=PEER-URL,NAME=PEER-URL"));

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

/// Keeps the backups that this machine makes of an external etcd out of `folder`, and returns a note if it has done so.
/// A server that runs its own etcd is not affected by the restore, so it keeps its folder.
fn avoid_on_this_machine(config: &Config, folder: &SuspectFolder) -> Result<Option<PlanNote>, AppError> {
    let data = config.data();
    let is_service = config.backs_up_external_etcd();
    if !is_service && !matches!(record_file::load(&data), Ok(None)) {
        return Ok(None);
    }

    match suspect_file::store(&data, folder) {
        Ok(()) if !is_service => {
            Ok(Some(PlanNote::from(format!("a service that you set up on this machine will not use {}", folder.url()))))
        }
        Ok(()) => Ok(Some(PlanNote::from(format!(
            "quorate on this machine does not use {} any more. If nobody has tampered with that folder, run: {}",
            folder.url(),
            config.invocation.command("backups confirm")
        )))),
        Err(error) if is_service => Err(error.into()),
        // Any user can build the directories, and the steps say to change the folder.
        Err(_) => Ok(None),
    }
}

impl MembersBuild {
    /// Fetches the backup and chooses the members. The output directory does not change yet.
    pub(in crate::cli) fn open(
        context: &SnapshotContext,
        given: &RawOptions,
        args: MembersRestore<'_>,
    ) -> Result<Self, AppError> {
        let builder = DataDirBuilder::open(context, args.snapshot, args.out, args.skip_hash)?;
        let MemberList { members, note: member_note } = match args.members {
            Some(members) => member_list::named(context, given, &builder, members),
            None => member_list::find(context, given, &builder)?,
        };
        let names = directory_names(&members)?;

        let token = random::cluster_token().map_err(system_error("get random numbers"))?;
        let membership = InitialMembership::new(&members, &token).map_err(MemberListError::from)?;

        // The revision comes from the clock, so it is also above the revisions that clients saw after the snapshot.
        let bump = RevisionBump::choose(args.bump, 0, clock::now());
        let spec = DataDirSpec {
            name: String::new(),
            membership,
            target: builder.target_version(args.target)?,
            datastore: Datastore::Etcd,
            raise: bump.by,
            above: bump.above,
            allow_empty: args.allow_empty,
            keeps_leases: args.keeps_leases,
        };

        let out = std::path::absolute(args.out).on("resolve", args.out)?;
        Ok(Self { builder, out, names, spec, skip_hash: args.skip_hash, member_note })
    }

    pub(in crate::cli) fn origin(&self) -> BackupOrigin {
        self.builder.source.reviewed_origin(&self.builder.review)
    }

    /// Returns the sorted names of the members.
    pub(in crate::cli) fn names(&self) -> &[String] {
        &self.names
    }

    /// Verifies the backup, and reports what [`Self::run`] would build.
    pub(in crate::cli) fn predict(&self) -> Result<PredictedMembers, AppError> {
        let builder = &self.builder;
        let summary = builder.verify(self.skip_hash)?;
        check_not_empty(summary.keys, self.spec.allow_empty)?;

        let dropped = if self.spec.keeps_leases {
            DroppedLeases::default()
        } else {
            DroppedLeases::find(&builder.snapshot, &JobControl::default())?
        };
        let predicted = review::predicted_contents(&summary, dropped, Some(self.spec.target))?;
        let contents = RestoredContents { keeps_revision: self.spec.raise == 0, ..predicted };

        let mut notes = builder.source.all_notes(&builder.review, &contents);
        notes.extend(self.member_note.clone().map(PlanNote::from));
        Ok(PredictedMembers { keys: summary.keys.saturating_sub(dropped.keys), notes })
    }

    /// Builds the data directories, and moves them into the output directory together with the steps.
    pub(in crate::cli) fn run(&self) -> Result<BuiltMembers, AppError> {
        let Self { builder, out, names, .. } = self;
        let draft = builder.create_draft(self.spec.membership.count())?;

        let mut last = None;
        for name in names {
            let spec = DataDirSpec { name: name.clone(), ..self.spec.clone() };
            last = Some(builder.build(&draft, Some(name), &spec)?);
        }
        let built = last.ok_or(MemberListError::Membership(MembershipError::Empty))?;

        let mut files = builder.source.host_files(&builder.config)?;
        let files_name = free_path(Path::new(OUTPUT_DIR), |name| names.iter().any(|member| name == member));
        let written = files.write(&draft.proc_path().join(&files_name), &out.join(&files_name));

        let cluster_id = self.spec.membership.cluster_id;
        let is_kubernetes = built.inspection.has_kubernetes_keys;
        let host_files = written.as_ref().map(|written| written.steps.as_str());
        let suspect = builder.source.provenance.suspect_folder.as_ref();
        let steps = MemberSteps { out, members: names, cluster_id, is_kubernetes, host_files, suspect };
        let steps = format!(
            "Built the data for {}: {}, revision {}, new cluster ID {cluster_id:x}.\nNothing has been stopped or \
             replaced yet.\n\n{}",
            names.join(", "),
            output::plural(built.inspection.keys, "key"),
            built.inspection.revision,
            steps.render()
        );

        durable::write_file(&draft.proc_path().join(STEPS_FILE), steps.as_bytes(), PRIVATE_FILE_MODE)?;
        let entries: Vec<&str> =
            names.iter().map(String::as_str).chain(written.and(files_name.to_str())).chain([STEPS_FILE]).collect();

        // The record comes first, so that no crash can leave the restored data without it.
        let data = builder.config.data();
        let previous = suspect_file::load(&data);
        let avoided = suspect.map(|folder| avoid_on_this_machine(&builder.config, folder)).transpose()?.flatten();
        let published = builder.publish(draft, &entries);
        if published.is_err() && avoided.is_some() && !names.iter().any(|name| out.join(name).exists()) {
            // If this fails too, the status reports the record.
            let _ = suspect_file::replace(&data, previous.as_ref());
        }
        published?;

        let mut notes = builder.notes(&built, &self.spec);
        notes.extend(avoided);
        notes.extend(self.member_note.clone().map(PlanNote::from));
        notes.extend(host_file_notes(&files));
        let keys = built.inspection.keys;
        Ok(BuiltMembers { keys, revision: built.inspection.revision, notes, steps, steps_file: out.join(STEPS_FILE) })
    }
}
