//! Looks for surviving servers before a backup is restored. `quorate_plan::restore::survivors` decides what their
//! answers mean. It changes nothing.
//!
//! Both sides authenticate with the cluster's CAs, which a server without data takes from the backup. The token is
//! never used, so an address that now belongs to someone else learns nothing and cannot block the restore.

use quorate_api::client::{ClientTls, ControlCredentials, RemoteError};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::shell::quote;
use quorate_base::text::escape_control;
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::binary;
use quorate_etcd::cluster::record_file;
use quorate_pki::CaBundle;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::command::listed;
use quorate_plan::rejoin::{SurveyAnswer, SurveyRequest};
use quorate_plan::reset_check;
use quorate_plan::restore::intent::RestoreObstacle;
use quorate_plan::restore::survivors::{self, BackupPosition};
use std::sync::Arc;

use crate::identity::CaSelection;
use crate::operation::RecoveryOperation;
use crate::revision::database_revision;
use crate::shared_database::DatabaseInspector;
use crate::source::SourceSnapshot;
pub use crate::stored_values::PublishedServer;
use crate::survey::{self, ClusterSurvey};

#[derive(Debug, thiserror::Error)]
#[error("{0} is a server of this cluster whose CAs are newer than the backups; nothing was changed")]
struct NewerCas(ServerUrl);

diagnostic! { NewerCas {
    Self(url) => NewerDataElsewhere(
        "check the cluster's status on {}. To restore the backup anyway, name it, or stop that server first",
        quote(&url.host)
    ),
}}

/// What is known about the data that the cluster is to continue with.
#[derive(Clone, Copy, Debug)]
pub struct RestoredData<'a> {
    pub position: BackupPosition<'a>,
    /// True if quorate has chosen the data. Otherwise, only a server with a quorum counts as a survivor.
    pub is_newest: bool,
    /// The CAs that are sealed in the backup, if the token opens them.
    pub cas: Option<&'a CaBundle>,
    /// The cluster's servers at the time.
    pub servers: &'a [PublishedServer],
}

/// What the other servers have answered.
#[derive(Default)]
struct SurveyResult {
    /// The control URL and the answer of each server that has responded.
    answers: Vec<(String, SurveyAnswer)>,
    /// A server that has rejected the CAs as outdated.
    rejected_by: Option<ServerUrl>,
    /// False if this server has no CAs that the backup's cluster could accept.
    has_credentials: bool,
}

impl SurveyResult {
    fn is_silent(&self, url: &ServerUrl) -> bool {
        !self.answers.iter().any(|(answered, _)| *answered == url.to_string())
    }
}

/// Asks the servers at `urls` and the former servers in `record`, with this server's CAs and with the backup's CAs.
async fn ask(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    backup: RestoredData<'_>,
    urls: &[ServerUrl],
) -> Result<SurveyResult, AppError> {
    let mut result = SurveyResult::default();
    // Right after a reset or restore, a server that has followed it may only be recorded as a former server.
    let mut former = survey::former_servers(record);
    former.retain(|url| !urls.contains(url));
    if urls.is_empty() && former.is_empty() {
        return Ok(result);
    }

    let cluster_id = backup.position.cluster_id.unwrap_or(&record.cluster_id);
    let request = SurveyRequest {
        member_id: record.member_id.clone(),
        cluster_id: cluster_id.to_owned(),
        with_last_entry: true,
        control_url: None,
    };

    // This server's CAs may be newer than the backup's CAs, be damaged, or belong to another cluster.
    let own_cas = CaBundle::load(data).ok().filter(|own| backup.cas.is_none_or(|cas| cas.server != own.server));
    let own_tls = own_cas.and_then(|cas| ClientTls::temporary_launcher(&cas, data).ok());
    let backup_tls = backup.cas.map(|cas| ClientTls::temporary_launcher(cas, data)).transpose()?;
    let is_foreign = record.was_healthy()
        && record.cluster_id != cluster_id
        && !record.lives.iter().any(|life| life.cluster_id == cluster_id);
    result.has_credentials = backup_tls.is_some() || (own_tls.is_some() && !is_foreign);

    for tls in own_tls.into_iter().chain(backup_tls) {
        let credentials = ControlCredentials::Launcher(tls);
        let mut survey = ClusterSurvey::new(config);
        survey.query_with(&credentials, urls, &former, &request, |_| false).await;
        if survey.is_incomplete {
            survey.query_with(&credentials, urls, &former, &request, |_| false).await;
        }

        let answer_at = |url: &ServerUrl| Some((url.to_string(), survey.answer_at(url)?.clone()));
        result.answers.extend(urls.iter().chain(&former).filter_map(answer_at));
        if let Some(RemoteError::CasReplaced { url }) = survey.newer_cas {
            result.rejected_by = Some(url);
        }
    }

    Ok(result)
}

/// Warns of the servers that may still be running, although the survey has not found them.
fn second_cluster_note(
    config: &Config,
    record: &ClusterRecord,
    urls: &[ServerUrl],
    result: &SurveyResult,
) -> Option<String> {
    // The plan already lists the silent servers that the record names.
    let is_recorded =
        |url: &ServerUrl| record.other_control_urls().any(|known| known.parse().ok().as_ref() == Some(url));
    let unknown: Vec<String> =
        urls.iter().filter(|url| result.is_silent(url) && !is_recorded(url)).map(ToString::to_string).collect();

    let finding = if let Some(url) = result.rejected_by.as_ref().filter(|url| result.is_silent(url)) {
        format!("{url} is running with newer CAs than the backup. If it has a quorum")
    } else if !unknown.is_empty() && !result.has_credentials {
        format!(
            "the servers at {} were not asked, because that needs the cluster's token. If a member is still running \
             there",
            unknown.join(", ")
        )
    } else if !unknown.is_empty() {
        format!("no member of this cluster was found at {}. If a member is still running there", unknown.join(", "))
    } else if urls.is_empty() && config.cluster_init && !record.was_healthy() {
        "the backup names no other servers. If any have joined since and are still running".to_owned()
    } else {
        return None;
    };
    Some(format!("{finding}, this restore creates a second cluster"))
}

/// Names the other servers on a shared database that have not reported how far their local copy reaches.
fn unknown_copies_note(
    config: &Config,
    record: &ClusterRecord,
    published: &[PublishedServer],
    result: &SurveyResult,
) -> Option<String> {
    let has_reported =
        |node: &String| result.answers.iter().any(|(_, answer)| answer.node == *node && answer.revision.is_some());
    let mut nodes = reset_check::other_nodes(record);
    nodes.extend(published.iter().map(|server| escape_control(&server.node)));
    nodes.retain(|node| !node.is_empty() && *node != config.node_name && !has_reported(node));
    nodes.sort();
    nodes.dedup();
    (!nodes.is_empty()).then(|| {
        format!(
            "the local copy on {} may have newer writes, but could not be checked. If it still exists, compare the \
             plan of `quorate restore` there first",
            listed(&nodes.iter().map(String::as_str).collect::<Vec<_>>())
        )
    })
}

/// Fails if a server that is not in `excluded` has survived. Returns notes for the plan.
pub async fn check(config: &Config, backup: RestoredData<'_>, excluded: &[String]) -> Result<Vec<String>, AppError> {
    let data = &config.data();
    let is_shared = binary::datastore(config, data).is_shared();
    // The servers that are serving from this database follow whatever it contains, so they form no second cluster.
    let is_database_in_use = is_shared && DatabaseInspector::open_existing(config, data).await.is_some();
    if is_database_in_use && !backup.is_newest {
        return Ok(Vec::new());
    }

    let record = record_file::load(data)?.unwrap_or_default();
    let mut urls = survey::other_servers(config, Some(&record));
    let published = backup.servers.iter().map(|server| &server.control_url);
    urls.extend(published.filter(|url| !config.may_have_published(url)).cloned());
    urls.sort();
    urls.dedup();

    let result = ask(config, data, &record, backup, &urls).await?;
    if let Some(url) = result.rejected_by.as_ref().filter(|url| backup.is_newest && result.is_silent(url)) {
        return Err(NewerCas(url.clone()).into());
    }

    let mut notes = Vec::from_iter(if is_shared {
        unknown_copies_note(config, &record, backup.servers, &result)
    } else {
        second_cluster_note(config, &record, &urls, &result)
    });

    let mut answers = result.answers;
    // A load balancer's URL can lead back to this server.
    answers.retain(|(_, answer)| answer.member_name.is_empty() || answer.member_name != record.member_name);
    answers.retain(|(_, answer)| if answer.has_quorum { !is_database_in_use } else { backup.is_newest });
    for node in survivors::check(backup.position, &answers, excluded)? {
        notes.push(format!("{node} is excluded although it is running, so any newer writes on it are not restored"));
    }
    Ok(notes)
}

/// Runs [`check`] before this server's local copy refills a shared database.
pub(crate) async fn check_other_copies(config: &Config, excluded: &[String]) -> Result<Vec<String>, AppError> {
    let data = &config.data();
    let cluster_id = crate::record_in_use::load(data)?.unwrap_or_default().cluster_id;
    // Unlike a backup, this copy is as good as another copy at the same revision.
    let position =
        BackupPosition { cluster_id: Some(&cluster_id), revision: database_revision(data).saturating_add(1) };
    Box::pin(check(config, RestoredData { position, is_newest: true, cas: None, servers: &[] }, excluded)).await
}

impl RecoveryOperation<'_> {
    /// Runs [`check`] for `snapshot`, which has this `revision`, if the options ask for that.
    pub(crate) async fn check_survivors(
        &self,
        snapshot: &Arc<SourceSnapshot>,
        revision: i64,
        cas: &CaSelection,
    ) -> Result<Vec<String>, AppError> {
        if !self.options.intent.stops_at(RestoreObstacle::SecondCluster) {
            return Ok(Vec::new());
        }

        let servers = snapshot.values().await?.published_servers();
        let cluster_id = self.provenance.point.as_ref().map(|point| point.timeline.cluster_id.as_str());
        let backup = RestoredData {
            // A time after the end of the archive asks for the newest state too.
            is_newest: self.options.intent.stops_at(RestoreObstacle::SurvivingServer) || self.provenance.is_past_end,
            position: BackupPosition { cluster_id, revision },
            cas: cas.of_snapshot.as_ref(),
            servers: &servers,
        };

        Box::pin(check(self.config, backup, &self.options.excluded)).await.map_err(|failure| {
            // Only `quorate restore` has the flags that the refusals suggest.
            if self.options.intent.is_planned() || failure.exit() != AppExitCode::Refused {
                return failure;
            }
            let plan = self.config.invocation.recover();
            let next = format!("see how to keep that data: {plan} --dry-run. To restore anyway, add --force");
            failure.to_report().with_next(next).into()
        })
    }
}
