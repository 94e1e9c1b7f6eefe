//! `quorate restore` for an etcd that quorate does not run. It only builds data directories, and never stops or
//! replaces anything.

use quorate_api::recovery::RecoveryAssessment;
use quorate_base::error::{AppError, diagnostic};
use quorate_plan::restore::method::RestoreMethod;
use quorate_recovery::offline;
use quorate_recovery::offline::decision::RequestedData;

use super::context::RestoreContext;
use super::plan::RestoreSummary;
use crate::cli::etcd_snapshot::context::StoreSelection;
use crate::cli::etcd_snapshot::member_list::parse_initial_cluster;
use crate::cli::etcd_snapshot::restore_members::{MembersBuild, MembersRestore};
use crate::cli::output::{self, OutputFormat};
use crate::cli::request::block_on;

const UNDO_STEPS: [&str; 3] = [
    "Stop etcd on all members. For Kubernetes, stop the API servers first.",
    "On each member, move the restored data directory aside, and put back the directory that you moved aside for the \
     restore.",
    "Start etcd on all members. Then restart the clients that watch keys, because the revision has gone back.",
];

#[derive(Debug, thiserror::Error)]
#[error("quorate does not run this etcd, so it can only build the members' data directories")]
struct NeedsDirectory;

diagnostic!(NeedsDirectory => EtcdExternal("add --members-out DIR. The steps to put the directories in place are printed"));

pub(super) fn assess(context: &RestoreContext<'_>) -> Result<RecoveryAssessment, AppError> {
    let mut found = RecoveryAssessment::default();
    found.situation.is_external = true;
    if matches!(context.data, RequestedData::Newest | RequestedData::NewestBackup) {
        let stores = context.stores()?;
        let catalog = block_on(async {
            stores.flush_archive().await;
            let mut catalog = stores.locator(StoreSelection::default()).catalog().await?;
            catalog.refuse_contested_newest().await.map(|()| catalog)
        })??;
        offline::describe_newest(&catalog, &mut found);
    }
    Ok(found)
}

pub(super) fn build_members(context: &RestoreContext<'_>) -> Result<(), AppError> {
    let args = context.args;
    let stores = context.stores()?;
    let out = args.members_out.as_deref().ok_or(NeedsDirectory)?;

    let name = context.backup()?;
    let request = MembersRestore {
        snapshot: &name,
        out,
        members: args.initial_cluster.as_deref().map(parse_initial_cluster).transpose()?,
        target: None,
        bump: context.config.revision_bump(),
        skip_hash: args.skip_hash_check,
        allow_empty: args.allow_empty,
        keeps_leases: args.keep_leases,
    };
    let build = MembersBuild::open(&stores, &context.given, request)?;

    let mut plan = RestoreSummary::new(context, RestoreMethod::BuildMembers, Some(build.origin()), None);
    plan.servers = build.names().to_vec();
    plan.writes = vec![out.to_path_buf()];
    plan.text.replaces_data = context.config.backs_up_external_etcd();
    "No server changes until you put the new directories in place".clone_into(&mut plan.text.effect);

    if args.dry_run {
        let predicted = build.predict()?;
        plan.keys = Some(predicted.keys);
        plan.add_notes(predicted.notes);
        return plan.review(context).map(drop);
    }

    // Nothing asks for a confirmation, so the plan can wait for the warnings about the built data.
    let built = build.run()?;
    plan.keys = Some(built.keys);
    plan.revision = Some(built.revision);
    plan.add_notes(built.notes.clone());

    if args.output == OutputFormat::Table {
        output::print_stderr(&plan.to_text());
        output::print_stdout(&built.steps)?;
    }
    built.mention_steps_file();
    plan.finish(args.output, Vec::new(), &[])
}

pub(super) fn show_undo_steps(context: &RestoreContext<'_>) -> Result<(), AppError> {
    let steps = serde_json::json!({ "method": RestoreMethod::ShowUndoSteps, "steps": UNDO_STEPS });
    if !output::print_structured(&steps, context.args.output)? {
        let numbered = (1..).zip(UNDO_STEPS).map(|(number, step): (u8, _)| {
            format!("{number}. {}\n", output::wrap_text(step, 3, output::DEFAULT_WIDTH))
        });
        let steps: String = numbered.collect();
        output::print_stdout(&format!(
            "quorate does not run this etcd, so nothing was changed. To undo a restore:\n{steps}"
        ))?;
    }
    Ok(())
}
