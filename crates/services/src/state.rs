//! Bundles the services of a running server for the launcher and the routes of the control API.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_config::HeartbeatUrl;
use quorate_pki::CertificateExpiry;
use quorate_plan::health::{RescueSnapshot, StorageFacts};
use tokio::sync::watch;

use crate::client_certs::ClientCertService;
use crate::client_urls::ClientUrlService;
use crate::cluster::reset_watch::IncarnationState;
use crate::cluster::service::ClusterService;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::disk_sample::DiskSampler;
use crate::disruption::DisruptionService;
use crate::exit_notes::ExitNotes;
use crate::history::HistoryService;
use crate::incidents::IncidentService;
use crate::keys::service::KeyService;
use crate::maintenance::MaintenanceService;
use crate::maintenance_mode::MaintenanceModeService;
use crate::members::MembersService;
use crate::restore_all::service::RestoreService;
use crate::rolling::RollingService;
use crate::settings::SettingsService;
use crate::snapshots::service::SnapshotService;
use crate::space::service::SpaceService;
use crate::token::TokenService;

/// Handles to all services of a running server, and receivers for the state that its tasks publish.
#[derive(Debug)]
pub struct ServerState {
    pub context: Arc<ServerContext>,
    pub snapshots: Arc<SnapshotService>,
    pub keys: KeyService,
    /// Compacts and defragments the database.
    pub maintenance: Arc<MaintenanceService>,
    pub space: Arc<SpaceService>,
    pub cluster: Arc<ClusterService>,
    /// The latest poll of all servers.
    pub view: Arc<ViewService>,
    pub members: Arc<MembersService>,
    pub tokens: Arc<TokenService>,
    /// This server's part in a restore of all servers.
    pub restore: Arc<RestoreService>,
    pub disruption: Arc<DisruptionService>,
    /// The cluster's maintenance mode.
    pub maintenance_mode: Arc<MaintenanceModeService>,
    pub rolling: Arc<RollingService>,
    /// The latest observations of etcd's files and of the disks.
    pub storage: watch::Receiver<StorageFacts>,
    /// Whether this server is in the current incarnation of its cluster.
    pub incarnation: watch::Receiver<IncarnationState>,
    pub recent_exits: Mutex<ExitNotes>,
    /// The snapshot that was saved because etcd's files were deleted, if that has happened.
    pub rescued: watch::Receiver<Option<RescueSnapshot>>,
    /// Reads the parts of the status that come from the disk.
    pub disk_sampler: DiskSampler,
    /// The expiry dates of this server's certificates.
    pub certificates: watch::Receiver<Vec<CertificateExpiry>>,
    /// The client certificates of programs on this host.
    pub client_certs: Arc<ClientCertService>,
    /// The name and the expiry of each exported certificate that another server has reissued.
    pub superseded_certs: Mutex<Vec<(String, String)>>,
    /// Whether the URLs for clients without a certificate are being served.
    pub client_urls: Arc<ClientUrlService>,
    /// The settings that the dashboard can edit.
    pub settings: Arc<SettingsService>,
    /// The samples for the dashboard's charts.
    pub history: Arc<HistoryService>,
    /// The evidence about elections and stalls.
    pub incidents: Arc<IncidentService>,
    /// The value of `heartbeat-url`, which a reload can change.
    pub heartbeat_url: watch::Sender<Option<HeartbeatUrl>>,
    /// Tracks the streamed responses that are in progress. Each of them holds a receiver of this channel.
    pub answers: watch::Sender<()>,
}
