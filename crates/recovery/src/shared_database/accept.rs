//! Implements `--rejoin` on a shared database. It retires this server's local copy and fetches a new copy from the
//! database.
//!
//! Clients may have seen revisions that the database has lost, so the revision is bumped in that case. The bump is an
//! ordinary journal entry, so other servers can keep serving.

use std::path::Path;

use quorate_base::datadir::{DataDir, SQLITE_FILE};
use quorate_base::error::AppError;
use quorate_base::{clock, durable};
use quorate_config::Config;
use quorate_plan::restore::lacking;
use quorate_plan::revision::{RESTART_WATCHERS_WARNING, RevisionBump};
use quorate_sql::remote::lineage::CopyVerdict;
use quorate_sql::remote::{local_copy, servers, set_aside};

use super::access::{self, DatabaseHandle, SharedAccessError, catch_up, cluster_id_in, modify_copy, open_copy};
use super::disagreement::SharedRefusal;
use crate::report::RecoveryReport;
use crate::retired;
use crate::revision::revision_in_use;

/// Replaces the local copy with the database's data, and reports any local writes that the database lacks. Fails if the
/// database is empty.
pub(crate) async fn accept_database(
    config: &Config,
    data: &DataDir,
    is_dry_run: bool,
) -> Result<RecoveryReport, AppError> {
    let database = access::configured_database(config)?;
    let member = data.etcd_member();
    if cluster_id_in(&database).await?.is_none() {
        return Err(SharedRefusal::Empty(config.invocation.clone()).into());
    }

    let serving = vec![format!("the cluster in the database at {}", database.place())];
    let mut report =
        RecoveryReport { is_rejoin: true, serving, datastore: database.datastore(), ..RecoveryReport::default() };
    if is_dry_run {
        report.notes.push(
            "if the shared database lacks writes that clients have seen, the revision will be bumped for all \
                 servers"
                .into(),
        );
        return Ok(report);
    }

    let has_copy = member.join(SQLITE_FILE).exists();
    // An earlier attempt may have retired the copy before it could bump the revision.
    let retired = retired::list(data).into_iter().next().and_then(|old| old.revision).unwrap_or(0);
    let seen = revision_in_use(data).max(retired);

    let replaced = async {
        let old = local_copy::read_history(&member).ok();
        let seen = old.as_ref().map_or(seen, |old| old.version.revision.max(seen));

        // Until the two copies have been compared, assume that the old copy has writes that the database lacks.
        let kept = has_copy
            .then(|| set_aside::move_aside(&member, database.datastore(), CopyVerdict::Ahead(0)))
            .transpose()?;
        catch_up(config, data, &database).await?;
        let new = local_copy::read_history(&member)?;

        let verdict = kept.map(|kept| local_copy::judge_replaced(&member, &kept, old.as_ref())).transpose()?;
        let verdict = verdict.unwrap_or(CopyVerdict::Damaged);
        match verdict {
            CopyVerdict::Unrelated => report.notes.push(RESTART_WATCHERS_WARNING.into()),
            CopyVerdict::Contained if seen <= new.version.revision => {}
            _ => {
                let bump = RevisionBump::choose(config.revision_bump(), seen.max(new.version.revision), clock::now());
                report.notes.push(bump_revision(&member, &database, bump).await?);
            }
        }

        if verdict == CopyVerdict::Unrelated || !has_copy {
            // The next start must use the token to get the cluster's certificates.
            set_aside::discard(&member)?;
            database.datastore().mark().map(|mark| durable::remove_file(&member.join(mark))).transpose()?;
        }
        Ok(if verdict == CopyVerdict::Unrelated { CopyVerdict::Ahead(0) } else { verdict })
    };

    if let CopyVerdict::Ahead(writes) = modify_copy(data, replaced).await? {
        report.notes.push(format!("this server's data has {} that the database does not have", lacking(writes)));
    }

    if let Some(old) = retired::list(data).into_iter().next()
        && has_copy
    {
        report.old = Some(old.path);
    }
    Ok(report)
}

/// Bumps the revision for all servers if that is possible, and returns a note for the operator.
async fn bump_revision(
    member: &Path,
    database: &DatabaseHandle,
    bump: RevisionBump,
) -> Result<String, SharedAccessError> {
    if bump.is_none() {
        return Ok(RESTART_WATCHERS_WARNING.into());
    }
    let outdated = servers::running_earlier_versions(&mut *database.clone().tables()).await?;
    if !outdated.is_empty() {
        let outdated = outdated.join(", ");
        return Ok(format!("an earlier version of quorate is running on {outdated}, so {RESTART_WATCHERS_WARNING}"));
    }
    let engine = open_copy(member, database).await?;
    let revision = engine.bump_revision(bump).await;
    engine.stop().await;
    Ok(format!("the revision was bumped to {}, so that watchers list their keys again", revision?))
}
