//! Implements `quorate etcd-snapshot restore`, which builds a data directory for any etcd, like `etcdutl snapshot
//! restore`. It never touches the data of the quorate server.

use std::path::PathBuf;

use quorate_base::datadir::Datastore;
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_base::version::EtcdVersion;
use quorate_boltdb::membership::{InitialMembership, MembershipError};
use quorate_config::RawOptions;
use quorate_plan::archive::moment::is_moment;
use quorate_recovery::build::DataDirSpec;

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::etcd_snapshot::member_list::parse_initial_cluster;
use crate::cli::etcd_snapshot::restore_build::{self, DataDirBuilder};
use crate::cli::etcd_snapshot::restore_members::{MembersBuild, MembersRestore};
use crate::cli::moment::MomentFlags;
use crate::cli::output;

/// Build a data directory for a separate etcd from a snapshot (like etcdutl snapshot restore)
///
/// This command does not restore a quorate server or cluster. To use the new directory, start etcd with the same
/// --name. You do not need to pass --initial-cluster to etcd.
///
/// To restore an etcd cluster that quorate does not run, use --members-out. The restored cluster gets a new ID and a
/// higher revision, so that no member or client can continue with old data.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To restore this server or its cluster instead:
  quorate restore SNAPSHOT

Examples:
  quorate etcd-snapshot restore latest --members-out ./restored
  quorate etcd-snapshot restore latest --data-dir-out /var/lib/etcd
  quorate etcd-snapshot restore s3://backups/prod/ --data-dir-out ./etcd
  quorate etcd-snapshot restore ./snapshot.db --data-dir-out ./m1 --name m1 \\
      --initial-cluster m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380")]
pub(super) struct RestoreDataDirArgs {
    /// Snapshot name, `latest`, base name, path (anything with a /), `s3://BUCKET/KEY`, a moment such as `@-15m`, or a
    /// folder such as `s3://BUCKET/FOLDER/`
    #[arg(value_name = "SNAPSHOT", required_unless_present = "moment", conflicts_with = "moment")]
    snapshot: Option<String>,
    #[command(flatten)]
    moment: MomentFlags,
    /// Output directory. If it exists, it must be empty (lost+found and hidden files are ignored)
    #[arg(long, value_name = "DIR", required_unless_present = "members_out")]
    data_dir_out: Option<PathBuf>,
    /// Build a directory for each member in DIR, and print the steps to put them in place
    #[arg(long, value_name = "DIR", conflicts_with_all = ["data_dir_out", "name", "initial_advertise_peer_urls", "initial_cluster_token"])]
    members_out: Option<PathBuf>,
    /// With --members-out, also restore leases and their keys
    #[arg(long, requires = "members_out")]
    keep_leases: bool,
    /// Name of the member that will use the directory
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster, as NAME=URL,NAME=URL [default: `default=http://localhost:2380`, or etcd's
    /// current members with --members-out]
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Peer URLs of this member, which must match --initial-cluster
    #[arg(long, value_delimiter = ',', value_name = "URL")]
    initial_advertise_peer_urls: Vec<String>,
    /// Initial cluster token for the new cluster
    #[arg(long, default_value = "etcd-cluster", value_name = "TOKEN")]
    initial_cluster_token: String,
    /// Bump the revision by N and mark older revisions as compacted [default: 0, or enough to pass every earlier
    /// revision with --members-out]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// etcd version that will use the directory, such as 3.5 [default: the version that wrote the snapshot]
    #[arg(long, value_name = "VERSION", value_parser = parse_etcd_version)]
    target_version: Option<EtcdVersion>,
    /// Accept a raw copy of member/snap/db (no trailing hash)
    #[arg(long)]
    skip_hash_check: bool,
    /// Restore a snapshot even if it has no keys
    #[arg(long)]
    allow_empty: bool,
}

impl RestoreDataDirArgs {
    fn for_all_members<'a>(&'a self, snapshot: &'a str) -> Result<MembersRestore<'a>, AppError> {
        Ok(MembersRestore {
            snapshot,
            out: self.members_out.as_deref().unwrap_or(std::path::Path::new(".")),
            members: self.initial_cluster.as_deref().map(parse_initial_cluster).transpose()?,
            target: self.target_version,
            bump: self.bump_revision,
            skip_hash: self.skip_hash_check,
            allow_empty: self.allow_empty,
            keeps_leases: self.keep_leases,
        })
    }

    /// Checks whether the snapshot is given as a path, in which case no configuration is needed to find it.
    pub(super) fn is_snapshot_path(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|name| name.contains('/') && !name.starts_with("s3://") && !is_moment(name))
    }
}

fn parse_etcd_version(text: &str) -> Result<EtcdVersion, String> {
    let full = if text.split('.').count() == 2 { format!("{text}.0") } else { text.to_owned() };
    let version: EtcdVersion = full.parse().map_err(|_| "must be a version such as 3.5".to_owned())?;
    if version.is_supported() { Ok(version) } else { Err("must be between 3.4 and 3.7".into()) }
}

/// The arguments are invalid or contradict each other.
#[derive(Debug, thiserror::Error)]
enum RestoreArgsError {
    #[error("--initial-cluster does not contain {0}")]
    NoSuchMember(String),
    #[error("--initial-advertise-peer-urls must match the URLs of {name} in --initial-cluster, which are {expected}")]
    OtherUrls { name: String, expected: String },
    #[error(transparent)]
    Membership(#[from] MembershipError),
}

diagnostic!(RestoreArgsError => InvalidMembership("quorate etcd-snapshot restore --help"));

fn parse_membership(args: &RestoreDataDirArgs) -> Result<InitialMembership, AppError> {
    let members = parse_initial_cluster(args.initial_cluster.as_deref().unwrap_or("default=http://localhost:2380"))?;
    let membership = InitialMembership::new(&members, &args.initial_cluster_token).map_err(RestoreArgsError::from)?;
    let us = membership.named(&args.name).ok_or_else(|| RestoreArgsError::NoSuchMember(escape_control(&args.name)))?;
    let mut given = args.initial_advertise_peer_urls.clone();
    given.sort();
    if !given.is_empty() && given != us.peer_urls {
        return Err(RestoreArgsError::OtherUrls { name: args.name.clone(), expected: us.peer_urls.join(",") }.into());
    }
    Ok(membership)
}

pub(super) fn run(
    context: &SnapshotContext,
    given: &RawOptions,
    args: &RestoreDataDirArgs,
) -> Result<AppExitCode, AppError> {
    let named = args.moment.name_or(args.snapshot.as_deref())?.unwrap_or_default();
    let Some(out) = &args.data_dir_out else {
        let build = MembersBuild::open(context, given, args.for_all_members(&named)?)?;
        let built = build.run()?;
        restore_build::print_source(&build.origin(), built.notes.clone());
        output::print_stdout(&built.steps)?;
        built.mention_steps_file();
        return Ok(AppExitCode::Done);
    };

    let membership = parse_membership(args)?;
    let builder = DataDirBuilder::open(context, &named, out, args.skip_hash_check)?;
    let target = builder.target_version(args.target_version)?;
    let member = membership.named(&args.name).map_or_default(|member| member.id);
    let cluster = membership.cluster_id;

    let blueprint = DataDirSpec {
        name: args.name.clone(),
        membership,
        target,
        datastore: Datastore::Etcd,
        raise: args.bump_revision.unwrap_or(0),
        above: 0,
        allow_empty: args.allow_empty,
        keeps_leases: true,
    };

    let draft = builder.create_draft(1)?;
    let built = builder.build(&draft, None, &blueprint)?;

    let summary = format!(
        "{}: {}, revision {}, for etcd {}; member {} ({member:x}) of cluster {cluster:x}, {}\n",
        escape_control(&out.display().to_string()),
        output::plural(built.inspection.keys, "key"),
        built.inspection.revision,
        target.minor_text(),
        escape_control(&args.name),
        format_bytes(built.size)
    );

    // Move `member` last, because etcd treats any directory that contains `member` as a data directory.
    builder.publish(draft, &["name", "member"])?;

    let mut notes = builder.notes(&built, &blueprint);
    let written = restore_build::write_host_files_beside(&context.config, &builder.source, out, &mut notes)?;
    notes.extend(written.map(|written| written.note().into()));
    builder.print_source(notes);
    output::print_stdout(&summary)?;
    Ok(AppExitCode::Done)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use crate::cli::Cli;

    #[test]
    fn help_points_to_the_commands_that_restore_a_server() {
        let mut cli = Cli::command();
        cli.build();
        let restore = cli.find_subcommand_mut("etcd-snapshot").unwrap().find_subcommand_mut("restore").unwrap();
        for help in [restore.render_help().to_string(), restore.render_long_help().to_string()] {
            assert!(help.contains("  quorate restore SNAPSHOT\n"), "{help}");
        }
    }
}
