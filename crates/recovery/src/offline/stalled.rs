//! Detects a restore of all servers that cannot be decided, because most of its participants do not respond. It only
//! reads their state, and never votes.

use std::time::Duration;

use quorate_api::client::post_to_all;
use quorate_api::endpoints;
use quorate_api::restore_all::VoteRequest;
use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_config::Config;
use quorate_plan::membership::quorum;
use quorate_plan::restore_vote::VoteMessage;

use crate::journal::RecoveryJournal;
use crate::retired;
use crate::vote::VoteRecord;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct StalledRestore {
    /// The participants that have not reported their vote.
    pub silent: Vec<String>,
    /// The ID of the cluster that the restore would create.
    pub cluster_id: Option<String>,
    /// The revision of the previous data, if that data has been moved aside.
    pub previous_revision: Option<i64>,
}

/// Returns the restore that this server takes part in, if it is undecided and the responding servers cannot decide it.
pub(super) async fn find(config: &Config, data: &DataDir) -> Result<Option<StalledRestore>, AppError> {
    let Some(record) = VoteRecord::read(data)?.filter(|record| record.voter.decided.is_none()) else { return Ok(None) };
    let others = record.participants.into_iter().filter(|(node, _)| *node != config.node_name);
    let request = VoteRequest { operation: record.operation, message: VoteMessage::Report };
    let answers = post_to_all(data, others, endpoints::VOTE, &request, config.peer_timeout(REQUEST_TIMEOUT)).await?;
    let voters = || answers.values().flatten();
    if voters().count() + 1 >= quorum(record.members) || voters().any(|answer| answer.voter.decided.is_some()) {
        return Ok(None);
    }
    let journal = RecoveryJournal::read(data)?;
    let old = journal.as_ref().and_then(|journal| journal.old.as_ref());
    let previous = retired::list(data).into_iter().find(|found| Some(&found.path) == old);
    Ok(Some(StalledRestore {
        silent: answers.into_iter().filter(|(_, answer)| answer.is_err()).map(|(node, _)| node).collect(),
        previous_revision: previous.map(|found| found.revision.unwrap_or(0)),
        cluster_id: journal.map(|journal| journal.after.cluster_id),
    }))
}
