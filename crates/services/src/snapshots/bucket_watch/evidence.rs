//! Combines this server's check of the bucket with the checks that the other servers report. It sends no requests.

use std::time::Duration;

use quorate_base::{clock, faults};
use quorate_plan::archive::name::Timeline;
use quorate_plan::at_risk::check::{ReportedCheck, best_check};

use crate::cluster::view::ViewService;
use crate::snapshots::service::SnapshotService;

/// How often the bucket is checked. Listings cost money, but a loss must be noticed within five minutes.
const CHECK_INTERVAL: Duration = Duration::from_secs(270);

pub(super) fn check_interval() -> Duration {
    faults::tunable("QUORATE_TEST_BUCKET_CHECK_MS", CHECK_INTERVAL)
}

/// Returns the timeline that this server has last served, unless etcd is now serving another cluster.
pub(crate) fn served_timeline(service: &SnapshotService) -> Option<Timeline> {
    let cluster_id = service.context.facts().ok().map(|facts| facts.cluster_id);
    let timeline = service.archive.timeline().or_else(|| service.served.borrow().clone());
    timeline.filter(|timeline| cluster_id.is_none_or(|id| id == timeline.cluster_id))
}

/// Returns the check that this server relies on, if any server has recently checked the configured bucket.
pub(crate) fn current_check(service: &SnapshotService, view: &ViewService) -> Option<ReportedCheck> {
    let (settings, place) = service.bucket.state.borrow().target.clone()?;
    let timeline = served_timeline(service)?;
    if settings != service.settings().s3 {
        return None;
    }

    let is_from_uploader = service.archive.is_uploading();
    let mut all = Vec::from_iter(service.bucket.own_check().map(|check| ReportedCheck { check, is_from_uploader }));
    if let Some(view) = view.latest()
        && let Ok(view_age) = clock::now().duration_since(view.taken)
    {
        all.extend(view.statuses.values().filter_map(|status| {
            let mut check = status.bucket_check.clone()?;
            check.age_ms = check.age_ms.saturating_add(u64::try_from(view_age.as_millis()).unwrap_or(u64::MAX));
            Some(ReportedCheck { check, is_from_uploader: status.is_uploading() })
        }));
    }
    best_check(all, &place, &timeline, check_interval())
}
