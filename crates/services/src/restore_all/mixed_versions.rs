//! Rejects a restore that servers of version 0.1.0 cannot take part in, before any server builds data.
//!
//! Those servers ignore the `drop_leases` and `skip_hash_check` fields of a prepare request. They would keep the leases
//! and so build different data from the upgraded servers, and they would reject a file without a hash.

use std::path::Path;

use quorate_api::restore_all::RestoreRequest;
use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_recovery::build::DroppedLeases;
use quorate_snapshot::file;

use crate::restore_all::error::RestoreAllError;

/// The properties of a snapshot that version 0.1.0 handles differently.
#[derive(Clone, Copy, Debug)]
struct SnapshotTraits {
    has_hash: bool,
    leases: u64,
}

/// Checks that the participants in `outdated`, which run version 0.1.0, can restore the snapshot at `path` as
/// requested. The snapshot is only read if there are any such participants.
pub(super) async fn check(
    outdated: Vec<String>,
    request: &RestoreRequest,
    path: &Path,
    job: &JobControl,
) -> Result<(), AppError> {
    if outdated.is_empty() {
        return Ok(());
    }
    let path = path.to_path_buf();
    let job = job.clone();
    let read = move || -> Result<SnapshotTraits, AppError> {
        let snapshot = file::open(&path)?;
        Ok(SnapshotTraits {
            has_hash: snapshot.trailer.is_some(),
            leases: DroppedLeases::find(&snapshot, &job)?.leases,
        })
    };
    Ok(check_supported_by_outdated(outdated, request, blocking(read).await??)?)
}

fn check_supported_by_outdated(
    nodes: Vec<String>,
    request: &RestoreRequest,
    snapshot: SnapshotTraits,
) -> Result<(), RestoreAllError> {
    if request.skip_hash_check && !snapshot.has_hash {
        Err(RestoreAllError::OutdatedNeedHash { nodes })
    } else if !request.keep_leases && snapshot.leases > 0 {
        Err(RestoreAllError::OutdatedKeepLeases { nodes, leases: snapshot.leases })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::error::{Diagnostic as _, ErrorCode};
    use quorate_plan::rejoin::SurveyAnswer;

    use super::*;

    #[test]
    fn restore_is_rejected_only_if_outdated_servers_would_fail_it() {
        for (keep_leases, skip_hash_check, has_hash, leases, expected) in [
            (false, false, true, 0, None),
            (false, false, true, 1, Some(ErrorCode::RestoreCheckFailed)),
            (true, false, true, 1, None),
            (true, true, true, 1, None),
            (true, true, false, 0, Some(ErrorCode::SnapshotUnhashed)),
        ] {
            let request = RestoreRequest { keep_leases, skip_hash_check, ..RestoreRequest::default() };
            let decision =
                check_supported_by_outdated(vec!["old".into()], &request, SnapshotTraits { has_hash, leases });
            assert_eq!(decision.err().map(|refusal| refusal.code()), expected, "{request:?}, {leases} leases");
        }
    }

    #[test]
    fn version_is_recognised_from_the_fields_that_releases_send() {
        let mut answer = serde_json::json!({
            "node": "n", "member_name": "n-1", "epoch": 1, "cluster_id": "c", "lives": [], "has_quorum": true, "is_member": true,
            "removal": null, "applied": 5, "last_entry": null, "free": 1, "maintenance_until": null,
        });
        let is_outdated = |answer: &serde_json::Value| {
            serde_json::from_value::<SurveyAnswer>(answer.clone()).unwrap().is_from_version_0_1()
        };
        assert!(is_outdated(&answer));
        answer["clock"] = 1_800_000_000.into();
        assert!(!is_outdated(&answer));
    }
}
