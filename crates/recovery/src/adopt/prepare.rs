//! Carries out a confirmed plan. The previous service keeps running, and keeps its data.
//!
//! Every step can be repeated. The adoption record only says that the member is prepared once everything that a start
//! needs is on disk.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::future::BoxFuture;
use quorate_adoption::AdoptionRefusal;
use quorate_adoption::members::{ObservedMember, UnmanagedMark};
use quorate_adoption::record::{AdoptionRecord, AdoptionState, VERSION};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, DirHandle, FileAccess, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _};
use quorate_base::error::AppError;
use quorate_base::job::JobControl;
use quorate_base::{clock, faults};
use quorate_config::adopted;
use quorate_etcd::binary::stop_timeout;
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::{agreement_file, record_file};
use quorate_etcd::external::ExternalSource;
use quorate_etcd::settings::ListenAddresses;
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::{PEER_CA, PkiError, SERVER_CA};
use quorate_plan::cluster_record::{ClusterRecord, ServerRecord};
use quorate_plan::history::served::ServedTimelines;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_snapshot::catalog::served;
use quorate_snapshot::save::request::SaveRequest;

use crate::adopt::planning::{PEER_FILES, PlannedAdoption, check_server};
use crate::adopt::trust::CaOrigin;
use crate::adopt::{cluster, data, network, trust};
use crate::data_lock::lock_data;

/// Returns the hashes of the server CA and the peer CA.
pub(super) fn authority_hashes(data: &DataDir) -> Result<[String; 2], PkiError> {
    let hash = |name| quorate_pki::token::hash_of(&data.certificate(name).certificate);
    Ok([hash(SERVER_CA)?, hash(PEER_CA)?])
}

impl PlannedAdoption {
    /// Prepares this host, and returns the path of the snapshot. If the plan has an obstacle, this only does what the
    /// members need for their peer certificates, and takes no snapshot.
    pub fn prepare<'a>(
        &'a self,
        job: &'a JobControl,
        progress: impl FnMut(u64, u64) + Send + 'a,
    ) -> BoxFuture<'a, Result<Option<PathBuf>, AppError>> {
        Box::pin(async move {
            let config = &self.config;
            let data = &self.config.data();
            let identity = &self.running.identity;
            let _lock = lock_data(config, data, stop_timeout()).await?;
            check_server(config, data)?;
            data::check_exchange(data, &self.running.data_dir)?;
            let own = self.members.iter().find(|member| member.listed.id == identity.member_id);
            let own =
                own.ok_or_else(|| AdoptionRefusal::new("the member has left the cluster", "run this command again"))?;
            let mut source =
                cluster::first_serving(&self.launcher, &network::parse_urls(&own.listed.client_urls)).await?;
            let mut writer = self.launcher.writer(&source.url).await?;

            trust::install(config, data, &self.bundle)?;
            let record = self.adoption_record(data, own)?;
            // From here on, the server can neither create a cluster nor join one.
            data::write_record(data, &record, AdoptionState::AwaitingPeers)?;
            self.write_cluster_record(data)?;
            faults::point("adopt::recorded").on("write", &data.adoption())?;
            if self.plan.cas != CaOrigin::Cluster {
                trust::publish(&mut writer, data, &identity.cluster_id, self.revision).await?;
            }
            self.mark_members(&mut writer).await?;
            if self.obstacle.is_some() {
                if !self.has_peer_certificate {
                    self.write_peer_files(data)?;
                    self.move_leadership(&mut writer).await;
                }
                return Ok(None);
            }

            let snapshot = self.save_snapshot(data, &mut source, job, progress).await?;
            self.write_drop_in()?;
            faults::point("adopt::configured").on("write", &data.adoption())?;
            // Each host marks its member before it reads the other marks, so two hosts cannot both go on.
            self.mark_own(&mut writer, true).await?;
            if let Err(refusal) = cluster::wait_for_turn(&mut self.members.clone(), &identity.member_id, &writer).await
            {
                self.mark_own(&mut writer, false).await?;
                return Err(refusal);
            }
            data::write_record(data, &record, AdoptionState::Prepared)?;
            self.move_leadership(&mut writer).await;
            Ok(Some(snapshot))
        })
    }

    fn write_cluster_record(&self, data: &DataDir) -> Result<(), AppError> {
        let identity = self.running.identity.clone();
        let server = |member: &ObservedMember| {
            let is_own = member.listed.id == identity.member_id;
            // An earlier client URL would make the server look like a clone that has moved.
            let client_urls = if is_own {
                vec![ListenAddresses::client_url(&self.config)]
            } else {
                member.listed.client_urls.clone()
            };
            ServerRecord {
                name: member.listed.name.clone(),
                member_id: member.listed.id.clone(),
                is_unmanaged: !is_own && !member.is_adopted(),
                peer_urls: member.listed.peer_urls.clone(),
                client_urls,
                ..ServerRecord::default()
            }
        };

        let before = record_file::load(data)?.unwrap_or_default();
        let mut record = ClusterRecord {
            cluster_id: identity.cluster_id.clone(),
            epoch: before.epoch.max(1),
            member_id: identity.member_id.clone(),
            member_name: self.plan.member.clone(),
            etcd_version: Some(self.plan.etcd_version),
            revision: self.revision,
            ..ClusterRecord::default()
        };
        record.update_servers(self.members.iter().map(server), clock::unix_seconds(clock::now()));
        record_file::write(data, &record)?;
        agreement_file::record_copy(data)?;

        // A server that was started by mistake had decided to create a cluster before it found its ports in use.
        if data.first_start().exists() {
            served::update(data, ServedTimelines::forget_data)?;
            durable::remove_file(&data.first_start())?;
        }

        // The name file of an earlier adoption may differ, because etcd's own configuration decides the name.
        data.open_etcd()?.iter().try_for_each(|etcd| etcd.remove_file(DataDir::NAME_NAME).map(drop))?;
        Ok(())
    }

    fn adoption_record(&self, data: &DataDir, own: &ObservedMember) -> Result<AdoptionRecord, AppError> {
        // After an undo, the only member of a cluster may still be registered with TLS although it listens without.
        let scheme = if self.running.flags.peer_urls().iter().any(|url| url.is_tls) { "https://" } else { "http://" };
        let registered = own.listed.peer_urls.first().and_then(|url| url.split_once("://")).unwrap_or_default().1;
        Ok(AdoptionRecord {
            version: VERSION,
            state: self.plan.state,
            identity: self.running.identity.clone(),
            member_name: self.plan.member.clone(),
            service: self.plan.service.clone(),
            data_dir: self.running.data_dir.clone(),
            uid: self.running.uid,
            gid: self.running.gid,
            peer_url: format!("{scheme}{registered}"),
            has_peer_certificate: self.has_peer_certificate,
            etcd_version: self.plan.etcd_version,
            certificates: self.running.certificates(),
            authorities: authority_hashes(data)?,
            settings: self.settings.clone(),
        })
    }

    async fn mark_own(&self, writer: &mut EtcdClient, is_prepared: bool) -> Result<(), AppError> {
        let mark = UnmanagedMark { has_peer_certificate: self.has_peer_certificate, is_prepared };
        Ok(cluster::mark_own(writer, &self.running.identity.member_id, mark).await?)
    }

    async fn mark_members(&self, writer: &mut EtcdClient) -> Result<(), AppError> {
        for member in self.members.iter().filter(|member| !member.is_adopted() && member.mark.is_none()) {
            cluster::mark_if_new(writer, &member.listed.id).await?;
        }
        self.mark_own(writer, false).await
    }

    /// Writes a peer certificate for the running etcd into its data directory, which it can certainly read.
    fn write_peer_files(&self, data: &DataDir) -> Result<(), AppError> {
        let (certificate, key) = quorate_pki::import::issue_unmanaged_peer(data, &self.config.certificate_names())?;
        let dir = DirHandle::open_untrusted(&self.running.data_dir)?;
        let access =
            FileAccess { mode: PRIVATE_FILE_MODE, owner: Some(self.running.uid), group: Some(self.running.gid) };
        for ((_, name), text) in PEER_FILES.iter().zip([&certificate, key.reveal(), &self.bundle.peer.certificate]) {
            dir.write_file(name, text.as_bytes(), access)?;
        }
        Ok(())
    }

    async fn save_snapshot(
        &self,
        data: &DataDir,
        source: &mut ExternalSource,
        job: &JobControl,
        progress: impl FnMut(u64, u64),
    ) -> Result<PathBuf, AppError> {
        let dir = self.plan.snapshot_dir.clone();
        let names = quorate_snapshot::dir::snapshots(&dir).unwrap_or_default();
        let named = names.iter().filter_map(|path| quorate_plan::snapshot_name::taken_at(path.file_name()?.to_str()?));
        let request = SaveRequest {
            last_named: named.max().unwrap_or(0),
            dir,
            base: NamePrefix::pre_adopt(),
            node: self.config.node_name.clone(),
            packing: self.config.snapshot.packing,
            reason: "pre-adopt",
            slot: None,
            labels: BTreeMap::new(),
            lineage: Vec::new(),
            seal: Some(SealedCaBundle::of_data(data)?),
            external: None,
            timeline: None,
            machine_starts: BTreeMap::new(),
            live: None,
            job: job.clone(),
        };

        let facts = source.facts();
        let manifest = quorate_snapshot::save::save(&request, &mut source.client, &facts, progress).await?;
        Ok(request.dir.join(manifest.name))
    }

    fn write_drop_in(&self) -> Result<(), AppError> {
        let path = &self.plan.config_file;
        path.parent().iter().try_for_each(|dir| durable::create_dir_all(dir, PRIVATE_DIR_MODE))?;
        Ok(durable::write_file(path, adopted::text(&self.plan.config_lines).as_bytes(), PRIVATE_FILE_MODE)?)
    }

    /// Hands over the leadership, because a leader that is stopped can end the watches on the other members. An adopted
    /// member is preferred, so that the leadership only moves once. A failure is harmless.
    async fn move_leadership(&self, writer: &mut EtcdClient) {
        let others = self.members.iter().filter(|member| member.listed.id != self.running.identity.member_id);
        let Some(target) = others.max_by_key(|member| member.is_adopted()) else { return };
        if writer.report().await.is_ok_and(|own| own.leader_id == own.member_id) {
            let _ = writer.move_leader(target.listed.number()).await;
        }
    }
}
