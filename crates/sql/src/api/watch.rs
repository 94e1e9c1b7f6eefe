//! Implements etcd's `Watch` service, following `server/etcdserver/api/v3rpc/watch.go`.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message as _;
use quorate_base::random::jitter;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::ApiServer;
use super::credentials::Credentials;
use super::proto::event::EventType;
use super::proto::watch_create_request::FilterType;
use super::proto::watch_request::RequestUnion;
use super::proto::watch_server::Watch;
use super::proto::{Event, KeyValue, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::auth::AuthError;
use crate::auth::access::{CallerPermissions, KeyOperation};
use crate::engine::error::EngineError;
use crate::engine::key_range::KeyRange;
use crate::engine::watch_hub::{WatchMessage, WatchSpec, WatchStream};
use crate::engine::{change, range};

/// The responses of a watch stream.
pub type WatchResponses = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

/// How many requests that have already arrived share one query for the newest permissions.
const MAX_REQUESTS_PER_CHECK: usize = 64;
/// How many responses a client may leave unread before the server stops reading its requests.
const MAX_UNREAD_RESPONSES: usize = 10_000;
/// How often the server checks whether such a client has resumed reading.
const UNREAD_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

#[async_trait]
impl Watch for ApiServer {
    type WatchStream = WatchResponses;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<WatchResponses>, Status> {
        Ok(Response::new(self.serve_watches(Credentials::of(&request), request.into_inner())))
    }
}

impl ApiServer {
    /// Serves one watch stream. It handles `requests` in the background, and returns the responses.
    ///
    /// As in etcd, the caller's permissions are checked when a watch is created, and not again while it runs.
    pub fn serve_watches(
        &self,
        credentials: Credentials,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
    ) -> WatchResponses {
        let watches = Arc::new(self.engine.watch_hub().open());
        let asked = tokio::spawn(handle_requests(self.clone(), credentials, Box::pin(requests), watches.clone()));
        // Add jitter, so that clients that reconnect together do not all get their notifications at the same moment.
        let period = self.limits.progress_interval.mul_f64(1.0 + jitter() / 10.0);
        let mut progress = tokio::time::interval_at(Instant::now() + period, period);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let session =
            WatchSession { api: self.clone(), watches, asked, has_asked: false, ready: VecDeque::new(), progress };
        Box::pin(stream::unfold(Some(session), |session| async {
            let mut session = session?;
            match session.next().await {
                Ok(answer) => Some((Ok(answer), Some(session))),
                Err(status) => Some((Err(status), None)),
            }
        }))
    }
}

/// Handles the requests of a watch stream. A client that closes its side still gets events. A request that cannot be
/// decoded ends the stream with its error.
async fn handle_requests(
    api: ApiServer,
    credentials: Credentials,
    requests: Pin<Box<dyn Stream<Item = Result<WatchRequest, Status>> + Send>>,
    watches: Arc<WatchStream>,
) -> Result<(), Status> {
    let mut requests = requests.ready_chunks(MAX_REQUESTS_PER_CHECK);
    while let Some(arrived) = requests.next().await {
        let is_creation =
            |request: &WatchRequest| matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
        // The token may have expired since the stream was opened.
        let engine = &api.engine;
        let caller = api.identify(&credentials);
        if arrived.iter().flatten().any(is_creation) {
            engine.catch_up_for(&caller).await;
        }

        for request in arrived {
            match request?.request_union {
                Some(RequestUnion::CreateRequest(request)) => {
                    let (id, wanted) = parse_create_request(&request);
                    let require = |access: CallerPermissions<'_>| {
                        access.require_range(KeyOperation::Read, &wanted.range.start, &request.range_end)
                    };
                    match engine.authorize_locally(&caller, require) {
                        Ok(()) => watches.create(id, wanted),
                        Err(error) => watches.refuse(cancel_reason(&error)),
                    }
                }
                Some(RequestUnion::CancelRequest(request)) => watches.cancel(request.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => watches.request_progress(),
                None => {}
            }
        }

        while watches.queue_length() > MAX_UNREAD_RESPONSES {
            tokio::time::sleep(UNREAD_POLL_INTERVAL).await;
        }
    }

    Ok(())
}

/// Returns the text with which etcd refuses a watch. Go clients compare it to decide whether to log in again.
fn cancel_reason(error: &AuthError) -> &'static str {
    match error {
        AuthError::UserEmpty => "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
        AuthError::InvalidToken => "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        _ => "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
    }
}

/// Returns the requested watch ID and the settings of the watch.
fn parse_create_request(request: &WatchCreateRequest) -> (i64, WatchSpec) {
    // `\0` is the smallest key.
    let key = if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() };
    let has = |filter: FilterType| request.filters.contains(&(filter as i32));
    let wanted = WatchSpec {
        range: KeyRange::of(&key, &request.range_end).deep_copy(),
        start: request.start_revision,
        no_puts: has(FilterType::Noput),
        no_deletions: has(FilterType::Nodelete),
        previous: request.prev_kv,
        fragments: request.fragment,
        progress: request.progress_notify,
    };
    (request.watch_id, wanted)
}

/// Produces the responses of one watch stream.
struct WatchSession {
    api: ApiServer,
    watches: Arc<WatchStream>,
    /// The task that handles the client's requests.
    asked: JoinHandle<Result<(), Status>>,
    /// Whether that task has finished.
    has_asked: bool,
    /// The responses that are ready to send, such as the fragments of a large response.
    ready: VecDeque<WatchResponse>,
    progress: Interval,
}

impl Drop for WatchSession {
    fn drop(&mut self) {
        self.asked.abort();
    }
}

impl WatchSession {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if let Some(answer) = self.ready.pop_front() {
                return Ok(answer);
            }

            if let Some(item) = self.watches.next() {
                self.handle_message(item).await?;
                continue;
            }

            if let Some(behind) = self.watches.next_unsynced() {
                match self.api.engine.read_history(&behind).await {
                    Ok(past) => {
                        let events =
                            past.changes.iter().flat_map(|change| behind.wanted.matching_events(change)).collect();
                        let revision = self.api.engine.watch_hub().revision();
                        let answer = self.build_events_response(behind.id, &behind.wanted, events, revision).await?;
                        if self.watches.advance_unsynced(&behind, past.next) && !answer.events.is_empty() {
                            self.queue_response(answer, behind.wanted.fragments);
                        }
                    }
                    Err(EngineError::Compacted) => {
                        self.watches.cancel_compacted(&behind, self.api.engine.compact_revision());
                    }
                    Err(refusal) => return Err(refusal.into()),
                }
                continue;
            }

            let mut is_stopping = self.api.is_stopping.clone();
            tokio::select! {
                () = self.watches.woken() => {}
                _ = self.progress.tick() => self.watches.notify_idle(),
                // End with this particular error, so that the client resumes its watches.
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => return Err(EngineError::Stopped.into()),
                asked = &mut self.asked, if !self.has_asked => {
                    self.has_asked = true;
                    asked.unwrap_or(Ok(()))?;
                }
            }
        }
    }

    async fn handle_message(&mut self, item: WatchMessage) -> Result<(), EngineError> {
        let answer = |watch_id, revision| WatchResponse {
            header: self.api.header_at(revision),
            watch_id,
            ..WatchResponse::default()
        };
        let answer = match item {
            WatchMessage::Created { id, revision } => WatchResponse { created: true, ..answer(id, revision) },
            WatchMessage::NotCreated { revision, reason } => {
                WatchResponse { created: true, canceled: true, cancel_reason: reason.into(), ..answer(-1, revision) }
            }
            WatchMessage::Cancelled { id, revision } => WatchResponse { canceled: true, ..answer(id, revision) },
            WatchMessage::Compacted { id, compacted } => {
                WatchResponse { canceled: true, compact_revision: compacted, ..answer(id, 0) }
            }
            WatchMessage::Progress { id, revision } => answer(id, revision),
            WatchMessage::Change { id, wanted, change, is_backlog } => {
                let rest = if is_backlog { self.watches.rest_of_backlog(id, &wanted, &change) } else { Vec::new() };
                let revision = rest.last().unwrap_or(&change).revision;
                let events =
                    std::iter::once(&change).chain(&rest).flat_map(|change| wanted.matching_events(change)).collect();
                let answer = self.build_events_response(id, &wanted, events, revision).await?;
                self.queue_response(answer, wanted.fragments);
                return Ok(());
            }
        };

        self.ready.push_back(answer);
        Ok(())
    }

    async fn build_events_response(
        &self,
        id: i64,
        wanted: &WatchSpec,
        events: Vec<&change::ChangeEvent>,
        revision: i64,
    ) -> Result<WatchResponse, EngineError> {
        let mut previous = if wanted.previous { self.api.engine.previous_values(&events).await? } else { Vec::new() };
        previous.resize(events.len(), None);
        let events =
            events.into_iter().zip(previous).map(|(event, prev_kv)| Event { prev_kv, ..to_proto(event) }).collect();
        Ok(WatchResponse { header: self.api.header_at(revision), watch_id: id, events, ..WatchResponse::default() })
    }

    /// Queues a response. If it is too large and the watch allows fragments, it is split into several messages.
    fn queue_response(&mut self, mut answer: WatchResponse, in_parts: bool) {
        let most = self.api.limits.request_bytes + super::routes::MESSAGE_OVERHEAD_BYTES;
        if !in_parts || answer.encoded_len() < most {
            return self.ready.push_back(answer);
        }
        let events = std::mem::take(&mut answer.events);
        let mut part = WatchResponse { fragment: true, ..answer };
        let mut size = part.encoded_len();
        for event in events {
            // Allow six bytes for the field's tag and length.
            let needed = event.encoded_len() + 6;
            if !part.events.is_empty() && size + needed >= most {
                let rest = WatchResponse { events: Vec::new(), ..part.clone() };
                self.ready.push_back(std::mem::replace(&mut part, rest));
                size = part.encoded_len();
            }
            size += needed;
            part.events.push(event);
        }
        self.ready.push_back(WatchResponse { fragment: false, ..part });
    }
}

/// Converts an event to its protobuf message. A deletion has only its key and revision.
fn to_proto(event: &change::ChangeEvent) -> Event {
    let key = event.key.clone();
    let (kind, kv) = if event.version.is_deletion {
        (EventType::Delete, KeyValue { key, mod_revision: event.version.revision, ..KeyValue::default() })
    } else {
        (EventType::Put, range::key_value(key, &event.version, event.value.clone()))
    };
    Event { r#type: kind as i32, kv: Some(kv), prev_kv: None }
}
