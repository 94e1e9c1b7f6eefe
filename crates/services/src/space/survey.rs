//! Reads the whole database in the background, to name its largest prefix and to find growth that a watch cannot see.
//!
//! This only happens near the quota, or while something other than new keys is filling the database.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::log_failure;
use quorate_plan::space::forecast::is_growing;
use quorate_plan::space::outlook::GrowthCause;
use quorate_plan::space::series::{ContentsReading, SizeReading};
use tokio::time::Instant;

use crate::retry::SNAPSHOT_BACKOFF;
use crate::space::service::SpaceService;

/// The pause after a measurement is at least this many times as long as the measurement.
const PAUSE_FACTOR: u32 = 20;
/// A measurement stays valid for this many times its duration, unless the size changes by a twentieth of the quota.
const TTL_FACTOR: u32 = 100;
const MIN_TTL: Duration = Duration::from_secs(3);
/// Each measurement of an external etcd transfers its whole database.
const EXTERNAL_TTL: Duration = Duration::from_secs(86_400);

pub(super) async fn run(service: &SpaceService) {
    let mut series = service.series.subscribe();
    let mut last = None;
    let mut is_failing = false;
    let mut backoff = SNAPSHOT_BACKOFF;
    let mut settings = service.snapshots.watch_settings();

    while series.changed().await.is_ok() {
        let Some(now) = series.borrow().latest() else { continue };
        let is_current = |(then, expiry): (SizeReading, Instant)| {
            let is_unchanged = (then.revision, then.in_use) == (now.revision, now.in_use);
            is_unchanged || (then.in_use.abs_diff(now.in_use) < service.context.quota() / 20 && Instant::now() < expiry)
        };
        if (last.is_some_and(is_current) && !lacks_largest_prefix(service)) || !is_needed(service, now) {
            continue;
        }

        let began = Instant::now();
        let measured = service.measure_contents().await;
        let took = began.elapsed();

        match measured {
            Ok(None) => {}
            Ok(Some(report)) => {
                let ttl =
                    if service.context.external.is_some() { EXTERNAL_TTL } else { MIN_TTL.max(took * TTL_FACTOR) };
                last = Some((now, began + ttl));
                is_failing = false;
                backoff.reset();

                let key_bytes = report.key_bytes + report.own_key_bytes;
                let reading = ContentsReading { at_ms: now.at_ms, key_bytes, lease_bytes: report.leases.bytes };
                service.series.send_modify(|series| series.push_contents(reading));
            }
            Err(failure) => {
                *service.contents.lock() = None;
                last = None;
                if !std::mem::replace(&mut is_failing, true) {
                    log_failure!(warn, failure.to_report(), "cannot measure what fills the database");
                }
                tokio::select! {
                    () = backoff.wait() => {}
                    Ok(()) = settings.changed() => {}
                }
            }
        }

        // An operator who is looking at a nearly full database must not wait long for the first result.
        let was_near = service.is_near_quota();
        let _ =
            tokio::time::timeout(took * PAUSE_FACTOR, series.wait_for(|_| !was_near && service.is_near_quota())).await;
    }
}

fn lacks_largest_prefix(service: &SpaceService) -> bool {
    service.is_near_quota() && !service.is_measured_near_quota.load(Ordering::Relaxed)
}

fn is_needed(service: &SpaceService, now: SizeReading) -> bool {
    let outlook = service.outlook();
    let quota = service.context.quota();
    match outlook.forecast.map(|forecast| forecast.cause) {
        _ if service.is_near_quota() => true,
        Some(GrowthCause::Unknown | GrowthCause::Leases) => true,
        Some(GrowthCause::NewKeys | GrowthCause::FreePages) => false,
        Some(GrowthCause::RewrittenKeys) | None => {
            let is_filling = || now.in_use >= quota / 2 && is_growing(&service.series.borrow(), quota);
            service.context.external.is_none() && (outlook.shortened.is_some() || is_filling())
        }
    }
}
