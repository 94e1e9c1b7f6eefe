//! Checks whether a client of an open URL could read CAs that were sealed with a weak token.
//!
//! A token rotation replaces the bootstrap record, but the old record stays in etcd's history until it is compacted.
//! Each server therefore searches the history itself, which needs no local state and also covers restored data. An old
//! record is harmless if it is marked as sealed with a strong token, or if the current, strong token opens it.

use std::sync::Arc;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::secret::Secret;
use quorate_etcd::client::EtcdClient;
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::strength::PasswordStrength;
use quorate_plan::client_access::SealExposure;

use crate::context::ServerContext;

/// The maximum number of reads in one search. A search needs one read for each record. Until the first record is
/// stored, it also needs one for each revision. The history beyond this limit is assumed to contain a weak seal.
const MAX_READS: usize = 4096;

/// The history is searched again whenever one of these values changes.
#[derive(PartialEq)]
struct SearchInputs {
    password: Secret,
    seal: Option<Arc<SealedCaBundle>>,
    /// A restore replaces the history, and always restarts the child.
    child_pid: Option<i32>,
}

#[derive(Clone, Copy)]
enum Finding {
    Safe,
    WeakToken,
    /// A weak seal may be readable for as long as this revision has not been compacted.
    WeakSealAt(i64),
}

/// Remembers the result of the last search, so that most checks need no request to etcd.
#[derive(Default)]
pub(super) struct SealHistory {
    last: Option<(SearchInputs, Finding)>,
    client: Option<EtcdClient>,
}

impl SealHistory {
    /// Returns whether the current token, or a seal in the history, is weak.
    pub(super) async fn check(&mut self, context: &ServerContext) -> SealExposure {
        match self.update(context).await {
            Ok(Finding::Safe) => SealExposure::None,
            Ok(Finding::WeakToken) => SealExposure::WeakToken,
            Ok(Finding::WeakSealAt(_)) => SealExposure::InHistory,
            Err(error) => SealExposure::Unknown(error.to_report().message),
        }
    }

    async fn update(&mut self, context: &ServerContext) -> Result<Finding, AppError> {
        let seal = context.seal.borrow().clone();
        let child_pid = context.child.borrow().pid;
        let inputs = SearchInputs { password: context.token.password(), seal, child_pid };

        let known = self.last.as_ref().filter(|(last, _)| *last == inputs).map(|(_, finding)| *finding);
        if let Some(finding @ (Finding::Safe | Finding::WeakToken)) = known {
            return Ok(finding);
        }

        let password = inputs.password.clone();
        if known.is_none() && blocking(move || PasswordStrength::of(&password).is_weak()).await? {
            self.last = Some((inputs, Finding::WeakToken));
            return Ok(Finding::WeakToken);
        }

        let mut client = match self.client.take() {
            Some(client) => client,
            None => context.etcd().await?,
        };
        let finding = match known {
            Some(Finding::WeakSealAt(revision))
                if client.own_values_at(BOOTSTRAP_KEY_PREFIX, revision).await?.is_some() =>
            {
                Finding::WeakSealAt(revision)
            }
            _ => search(&mut client, &inputs).await?,
        };

        // Keep the connection only while waiting for a compaction.
        self.client = matches!(finding, Finding::WeakSealAt(_)).then_some(client);
        self.last = Some((inputs, finding));
        Ok(finding)
    }
}

/// Reads the bootstrap records from the newest revision back to the compact revision. The current token must be strong.
async fn search(client: &mut EtcdClient, inputs: &SearchInputs) -> Result<Finding, AppError> {
    // As in etcd, revision 0 means the newest revision.
    let mut revision = 0;
    // The oldest write of a record that has been read so far.
    let mut oldest_write = None;
    for _ in 0..MAX_READS {
        let Some(found) = client.own_values_at(BOOTSTRAP_KEY_PREFIX, revision).await? else { return Ok(Finding::Safe) };
        if found.is_truncated {
            return Ok(Finding::WeakSealAt(found.revision));
        }

        for record in found.values.iter().filter_map(|value| BootstrapRecord::unverified(value)) {
            if record.has_strong_token || inputs.seal.as_deref() == Some(&record.seal) {
                continue;
            }
            let password = inputs.password.clone();
            if blocking(move || record.seal.open(password.reveal())).await?.is_err() {
                return Ok(Finding::WeakSealAt(found.revision));
            }
        }

        // quorate deletes all other records when it writes a record, so no record was added after the last write.
        let change = match (found.last_written, oldest_write) {
            (Some(written), _) => *oldest_write.insert(written),
            // Skip the revisions without a record, such as the history of an etcd from before quorate.
            (None, Some(written)) => {
                let changes = client.own_changes_before(BOOTSTRAP_KEY_PREFIX, written).await?;
                changes.into_iter().rfind(|change| *change <= found.revision).unwrap_or(0)
            }
            // A watch would never end without a later write, so check whether the first record has arrived.
            (None, None) => {
                oldest_write = client.own_values_at(BOOTSTRAP_KEY_PREFIX, 0).await?.and_then(|now| now.last_written);
                found.revision
            }
        };

        revision = change - 1;
        if revision < 1 {
            return Ok(Finding::Safe);
        }
    }
    Ok(Finding::WeakSealAt(revision))
}
