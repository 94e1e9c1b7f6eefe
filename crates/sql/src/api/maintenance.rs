//! Implements etcd's `Maintenance` service.

use std::pin::Pin;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use quorate_base::job::blocking;
use quorate_base::version::EtcdVersion;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, async_trait};

use super::ApiServer;
use super::proto::alarm_request::AlarmAction;
use super::proto::downgrade_request::DowngradeAction;
use super::proto::maintenance_server::Maintenance;
use super::proto::{
    AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use crate::VERSION;
use crate::engine::error::EngineError;
use crate::engine::spool::SpoolReader;
use crate::engine::state::RAFT_TERM;
use crate::log::{LogLevel, log};

/// How long a client may leave its snapshot stream unread. The rest of the snapshot takes up disk space meanwhile.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a snapshot waits for the shared database. The launcher waits 5 s for the first byte.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

type SnapshotResponses = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

impl ApiServer {
    /// Streams the data as an etcd snapshot. Reading, hashing and sending run concurrently.
    async fn snapshot_stream(&self) -> Result<SnapshotResponses, Status> {
        // The snapshot should include the writes that other servers have acknowledged. During an outage, the local copy
        // is worth saving anyway.
        if !matches!(tokio::time::timeout(CATCH_UP_TIMEOUT, self.engine.read_barrier()).await, Ok(Ok(()))) {
            let revision = self.engine.header().revision;
            let message = "cannot check that the local copy is up to date, so the snapshot may lack the latest writes";
            log(LogLevel::Warn, message, &[("revision", &revision)]);
        }
        let (sender, receiver) = mpsc::channel(4);
        let sending = tokio::spawn(send_snapshot(self.engine.stream_snapshot()?, sender));
        // A stream without its checksum must end with an error.
        let failure = stream::once(sending).filter_map(|sent| {
            std::future::ready(
                sent.unwrap_or(Err(EngineError::Stopped)).err().map(|refusal| Err(Status::from(refusal))),
            )
        });
        Ok(Box::pin(ReceiverStream::new(receiver).map(Ok).chain(failure)))
    }
}

async fn send_snapshot(mut image: SpoolReader, sender: mpsc::Sender<SnapshotResponse>) -> Result<(), EngineError> {
    let mut hash = Context::new(&SHA256);
    loop {
        let read = blocking(move || {
            let chunk = image.next_chunk()?;
            if let Some(chunk) = &chunk {
                hash.update(&chunk.bytes);
            }
            Ok::<_, EngineError>((image, hash, chunk))
        });
        let chunk;
        (image, hash, chunk) = read.await.map_err(|_| EngineError::Stopped)??;
        match chunk {
            Some(chunk) => send_part(&sender, chunk.bytes.into(), chunk.remaining).await?,
            // The checksum is sent as a separate message, and is not included in `remaining_bytes`.
            None => return send_part(&sender, Bytes::copy_from_slice(hash.finish().as_ref()), 0).await,
        }
    }
}

async fn send_part(
    sender: &mpsc::Sender<SnapshotResponse>,
    blob: Bytes,
    remaining_bytes: u64,
) -> Result<(), EngineError> {
    let part = SnapshotResponse { remaining_bytes, blob, ..Default::default() };
    sender.send_timeout(part, SNAPSHOT_IDLE_TIMEOUT).await.map_err(|_| EngineError::TimedOut)
}

#[async_trait]
impl Maintenance for ApiServer {
    type SnapshotStream = SnapshotResponses;

    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        if request.get_ref().action == AlarmAction::Get as i32 {
            self.require_login(&request).await?;
        } else {
            self.require_root(&request).await?;
        }
        let AlarmRequest { action, member_id, alarm } = request.into_inner();
        let kind = AlarmType::try_from(alarm).unwrap_or(AlarmType::None);
        let one = || vec![super::proto::AlarmMember { member_id, alarm }];
        let alarms = match AlarmAction::try_from(action) {
            Ok(AlarmAction::Get) => self.engine.alarms().list(kind),
            Ok(AlarmAction::Activate) if kind == AlarmType::None => Vec::new(),
            Ok(AlarmAction::Activate) => {
                self.set_alarm(member_id, kind, true).await?;
                one()
            }
            Ok(AlarmAction::Deactivate) if self.set_alarm(member_id, kind, false).await? => one(),
            _ => Vec::new(),
        };
        Ok(Response::new(AlarmResponse { header: self.header(), alarms }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.require_login(&request).await?;

        let size = self.engine.size();
        let index = self.engine.raft_index().cast_unsigned();
        let alarms = self.engine.alarms().list(AlarmType::None);

        // This is how Go prints an `AlarmMember`.
        let error = |alarm: &super::proto::AlarmMember| {
            format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
        };
        let refusal = self.engine.write_error().map(|refusal| refusal.to_string()).into_iter();

        Ok(Response::new(StatusResponse {
            header: self.header(),
            version: VERSION.to_string(),
            db_size: saturating_i64(size.total),
            leader: self.engine.leader(),
            raft_index: index,
            raft_term: RAFT_TERM,
            raft_applied_index: index,
            errors: refusal.chain(alarms.iter().map(error)).collect(),
            db_size_in_use: saturating_i64(size.in_use),
            is_learner: false,
            storage_version: EtcdVersion::new(VERSION.major, VERSION.minor, 0).to_string(),
            db_size_quota: self.engine.quota().map_or(-1, saturating_i64),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        self.require_root(&request).await?;
        self.engine.defragment().await?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.require_root(&request).await?;
        let hash = self.engine.hash_all().await?;
        Ok(Response::new(HashResponse { header: self.header(), hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        self.require_root(&request).await?;
        let found = self.engine.hash_kv(request.get_ref().revision).await?;
        Ok(Response::new(HashKvResponse {
            header: self.header_at(found.newest),
            hash: found.hash,
            compact_revision: found.compacted,
            hash_revision: found.revision,
        }))
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<SnapshotResponses>, Status> {
        self.require_root(&request).await?;
        Ok(Response::new(self.snapshot_stream().await?))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        self.require_root(&request).await?;
        if request.get_ref().target_id != self.engine.identity().member_id {
            return Err(Status::failed_precondition("etcdserver: bad leader transferee"));
        }
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        self.require_root(&request).await?;
        if request.get_ref().action == DowngradeAction::Enable as i32 {
            return Err(Status::unimplemented(
                "quorate: an SQL datastore cannot be downgraded, because its version is \
                 determined by the installed quorate",
            ));
        }
        let version = format!("{}.{}", VERSION.major, VERSION.minor);
        Ok(Response::new(DowngradeResponse { header: self.header(), version }))
    }
}
