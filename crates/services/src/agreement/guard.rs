//! Keeps one member from speaking for the cluster. The archive asks here before it records a member's changes, and
//! before it concludes that the cluster has gone back or has been copied.
//!
//! A single member, an external etcd and an SQL datastore always pass.

use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::diagnostic;
use quorate_etcd::client::MemberHealth;
use quorate_plan::agreement::Verdict;

use crate::agreement::revisions::{self, voters_of};
use crate::agreement::state::AgreementState;
use crate::context::ServerContext;

/// How long after its start a server waits for a quorum to confirm its revision. If it still cannot reach the other
/// members' client URLs by then, a rollback must not go unrecorded forever.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a caller waits for the hashes before it has to try again.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a comparison of the hashes is reused.
const HASH_TTL: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
pub(crate) enum NotConfirmed {
    #[error("this member's data differs from another member's data")]
    OwnDiffers,
    #[error("another member's data differs, so it may have written the backups that differ from this member")]
    OtherDiffers,
    #[error("too few members have responded to confirm this member's data")]
    Unanswered,
}

diagnostic!(NotConfirmed => ArchiveBehind("check the members: quorate status"));

/// Returns the local member's status if there are other voters to compare it with.
fn comparable_facts(context: &ServerContext) -> Option<MemberHealth> {
    let is_own_etcd = context.external.is_none() && context.binary.datastore.is_etcd();
    context.facts().ok().filter(|facts| is_own_etcd && voters_of(facts).len() > 1)
}

/// Checks whether other voters may have written some of this cluster's backups.
pub(crate) fn has_other_voters(context: &ServerContext) -> bool {
    comparable_facts(context).is_some()
}

/// Fails if this member is known to be wrong, or if another member contradicts it and no quorum confirms it.
pub(crate) async fn require_uncontradicted(context: &ServerContext) -> Result<(), NotConfirmed> {
    poll_own(context).await.map(drop)
}

/// Fails unless a quorum shares this member's revision and its hash, and every member that differs has been marked.
pub(crate) async fn require_confirmed(context: &ServerContext) -> Result<(), NotConfirmed> {
    let Some((facts, revisions)) = poll_own(context).await? else { return Ok(()) };
    check_verdict(context, &facts, &revisions)?;

    // One damaged value also makes the backups differ from a member, although the revisions agree.
    let hashes = recent_hashes(context).await.ok_or(NotConfirmed::Unanswered)?;
    check_verdict(context, &facts, &hashes)
}

fn check_verdict(context: &ServerContext, facts: &MemberHealth, verdict: &Verdict) -> Result<(), NotConfirmed> {
    if matches!(verdict, Verdict::Split(_)) || verdict.difference_of(&facts.member_id).is_some() {
        return Err(NotConfirmed::OwnDiffers);
    }

    let marks = context.agreement.marks();
    if !verdict.outliers().all(|(id, _)| marks.iter().any(|mark| mark.is_about(&facts.cluster_id, id))) {
        return Err(NotConfirmed::OtherDiffers);
    }

    let is_starting = clock::now().duration_since(context.started).is_ok_and(|age| age < CONFIRMATION_TIMEOUT);
    if is_starting && !verdict.confirms(&facts.member_id) { Err(NotConfirmed::Unanswered) } else { Ok(()) }
}

/// Returns a recent verdict on the hashes. The monitor computes it, so that a caller's timeout does not waste the work.
async fn recent_hashes(context: &ServerContext) -> Option<Verdict> {
    let recent = |state: &AgreementState| {
        let (verdict, at) = state.last_hashes.as_ref()?;
        let ttl = if *verdict == Verdict::Unknown { HASH_TIMEOUT } else { HASH_TTL };
        (at.elapsed() < ttl).then(|| verdict.clone())
    };

    let mut state = context.agreement.state.subscribe();
    context.agreement.update(|state| state.wants_hashes |= recent(state).is_none());
    let found = tokio::time::timeout(HASH_TIMEOUT, state.wait_for(|state| recent(state).is_some())).await;
    recent(&*found.ok()?.ok()?)
}

async fn poll_own(context: &ServerContext) -> Result<Option<(MemberHealth, Verdict)>, NotConfirmed> {
    let mut polled = None;
    if let Some(facts) = comparable_facts(context) {
        let verdict = Box::pin(revisions::poll(context, &facts)).await;
        polled = Some((facts, verdict));
    }

    if context.agreement.is_in_doubt() || matches!(polled, Some((_, Verdict::Split(_)))) {
        return Err(NotConfirmed::OwnDiffers);
    }
    Ok(polled)
}
