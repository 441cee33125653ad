//! Pushes sandbox status changes to waiting clients, over one WebSocket per client:
//!
//! - The client gets a ticket from `POST /events/{region}/ticket` with its API key.
//! - It opens `GET /events/{region}` with the ticket. Any region's socket serves all regions.
//! - It sends `{"type":"subscribe","ids":[{"id":…}]}`.
//! - The server replies with `{"type":"snapshot","id":…,"status":…}`, then sends an event on each change.
//!
//! Updates for a sandbox are never sent out of order, so all frames carry the same version. Clients
//! resubscribe when they receive no update, so failed lookups are simply dropped.

use std::collections::{HashMap, HashSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::{Caller, Issuer};
use atoll_api::ids::{OrganizationId, RequestId, SandboxId, UserId};
use atoll_common::clock::now_ms;
use atoll_ops::{Control, OpError, SandboxReference, SandboxView, TypedOp, regional as ops};
use axum::Json;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::response::Response;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http::HeaderMap;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until, timeout};

use super::model::EventTicket;
use super::{present, waiting};
use crate::RestState;
use crate::common::auth::{ClientBaseUrl, Requester};
use crate::common::base_url::BaseUrl;
use crate::common::errors::ApiError;
use crate::common::present as v1_view;
use crate::common::sdk_compat::SdkCompat;
use crate::events::socket_io::{Event, RECHECK_INTERVAL};

const PROTOCOL: &str = "daytona.events.v1";
const TICKET_PREFIX: &str = "daytona.ticket.";
const TICKET_TTL_MS: u64 = 30_000;
/// The client must then reconnect with a new ticket, which revalidates its key.
const MAX_SOCKET_AGE: Duration = Duration::from_secs(2 * 60);
/// How long a socket without subscriptions stays open. Clients reconnect when needed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
const FRAME_BYTES_MAX: usize = 64 * 1024;
const SUBSCRIPTIONS_MAX: usize = 10_000;
/// Longer than any sandbox id or name.
const ID_BYTES_MAX: usize = 1024;
const PING_INTERVAL: Duration = Duration::from_secs(30);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_LOOKUPS: usize = 16;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a subscription is polled. A client that is still waiting resubscribes within this time. Polling
/// is needed because events cover only this region and may be lost.
const POLL_WINDOW: Duration = Duration::from_secs(20);

/// Issues a short-lived ticket for the sandbox event WebSocket, for clients that cannot send an API key in
/// the handshake.
#[utoipa::path(
    post, path = "/events/{region}/ticket", operation_id = "createEventTicket", tag = "sandboxes", security(("bearer" = [])),
    params(("region" = String, Path, description = "any")),
    responses((status = 200, body = EventTicket), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn ticket(State(state): State<RestState>, requester: Requester) -> Json<EventTicket> {
    let now_ms = now_ms();
    let expires_at_ms = requester.cap_expiry(now_ms + TICKET_TTL_MS);
    Json(EventTicket {
        ticket: state.issuer.ticket(requester.caller.organization_id, expires_at_ms, requester.issuer()),
        expires_in_ms: expires_at_ms.saturating_sub(now_ms),
        subprotocol: PROTOCOL,
    })
}

pub(crate) async fn listen(
    State(state): State<RestState>,
    ClientBaseUrl(base_url): ClientBaseUrl,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let upgrade = upgrade.map_err(|rejection| ApiError::Invalid(rejection.body_text()))?;
    let verified = extract_ticket(&headers).and_then(|ticket| state.issuer.verify_ticket(ticket, now_ms()));
    let (organization_id, issuer) = verified.ok_or(ApiError::Unauthorized(
        "a ticket of POST /events/{region}/ticket is required, at most 30 s old: Sec-WebSocket-Protocol: daytona.ticket.…",
    ))?;
    if is_revoked(&state, issuer).await {
        return Err(ApiError::Unauthorized("the API key or member that requested the ticket was revoked"));
    }
    let permit = state
        .listeners
        .try_acquire(organization_id)
        .ok_or_else(|| ApiError::Unavailable("too many clients listen for events".to_owned()))?;
    let upgrade =
        upgrade.protocols([PROTOCOL]).max_message_size(FRAME_BYTES_MAX).max_frame_size(FRAME_BYTES_MAX);
    Ok(upgrade.on_upgrade(async move |socket| {
        let mut listener = Listener {
            lookups: LookupQueue {
                control: state.control.clone(),
                caller: read_only_caller(organization_id),
                request_id: RequestId::from_random(rand::random()),
                base_url,
                waiting: VecDeque::new(),
                queued_refreshes: HashSet::new(),
                in_flight: FuturesUnordered::new(),
                last_seq: 0,
            },
            socket,
            state,
            issuer,
            subscriptions: HashMap::new(),
        };
        let Err(ended) = listener.listen().await;
        tracing::debug!(?ended, "event socket closed");
        if let Some((code, reason)) = ended.close_frame() {
            let close = Message::Close(Some(CloseFrame { code, reason: reason.into() }));
            let _ = timeout(SEND_TIMEOUT, listener.socket.send(close)).await;
        }
        drop(permit);
    }))
}

async fn is_revoked(state: &RestState, issuer: Option<Issuer>) -> bool {
    match issuer {
        Some(issuer) => !state.directory.issuer_may(issuer, &[]).await,
        None => false,
    }
}

fn extract_ticket(headers: &HeaderMap) -> Option<&str> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).find_map(|protocol| protocol.trim().strip_prefix(TICKET_PREFIX))
}

/// Returns a caller without permissions. Any key may read sandbox status.
fn read_only_caller(organization_id: OrganizationId) -> Caller {
    let permissions = Some([].into());
    Caller { organization_id, user_id: UserId(uuid::Uuid::nil()), key_name: "events".to_owned(), permissions }
}

/// Why a socket was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseReason {
    ClientClosed,
    TooSlow,
    Idle,
    Expired,
    Shutdown,
}

impl CloseReason {
    fn close_frame(self) -> Option<(u16, &'static str)> {
        match self {
            CloseReason::ClientClosed => None,
            CloseReason::TooSlow => Some((close_code::AGAIN, "too slow")),
            CloseReason::Idle => Some((close_code::NORMAL, "no active subscriptions")),
            CloseReason::Expired => Some((close_code::AWAY, "reconnect with a new ticket")),
            CloseReason::Shutdown => Some((close_code::AWAY, "the node is stopping")),
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum ClientMessage {
    Subscribe {
        ids: Vec<SubscribeTarget>,
    },
    Unsubscribe {
        ids: Vec<String>,
    },
    Ping,
    #[serde(other)]
    Other,
}

#[derive(Debug, Deserialize)]
struct SubscribeTarget {
    id: String,
    /// Whether the client has previously seen this sandbox.
    #[serde(default)]
    known: bool,
}

#[derive(Debug)]
struct Subscription {
    sandbox_id: SandboxId,
    renewed_at: Instant,
    update: StatusUpdate,
    /// The sequence number of the latest lookup applied.
    seq: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct StatusUpdate {
    status: &'static str,
    error: Option<String>,
}

impl StatusUpdate {
    fn from_view(view: &SandboxView, base_url: &BaseUrl) -> StatusUpdate {
        let status = present::status(view);
        let has_failed = matches!(status, "failed" | "lost");
        // Reuse the v1 error reason.
        let error = has_failed
            .then(|| {
                v1_view::sandbox_for(view.clone(), &Caller::anonymous(), base_url, SdkCompat::LATEST)
                    .error_reason
            })
            .flatten();
        StatusUpdate { status, error }
    }

    fn deleted() -> StatusUpdate {
        StatusUpdate { status: "deleted", error: None }
    }

    fn frame(&self, kind: &str, id: &str) -> Value {
        json!({ "type": kind, "id": id, "status": self.status, "error": self.error, "version": 0 })
    }
}

/// Looks up sandboxes for one client with bounded concurrency.
struct LookupQueue {
    control: Arc<dyn Control>,
    caller: Caller,
    request_id: RequestId,
    base_url: BaseUrl,
    waiting: VecDeque<LookupReason>,
    /// The sandboxes that have a refresh in `waiting`.
    queued_refreshes: HashSet<SandboxId>,
    in_flight: FuturesUnordered<BoxFuture<'static, LookupResult>>,
    last_seq: u64,
}

#[derive(Debug)]
enum LookupReason {
    Subscribe(SubscribeTarget),
    Refresh(SandboxId),
}

struct LookupResult {
    reason: LookupReason,
    /// The start order. A later lookup never sees older state, but may finish first.
    seq: u64,
    /// `None` if the lookup timed out.
    result: Option<Result<(SandboxId, StatusUpdate), OpError>>,
}

impl LookupQueue {
    /// Queues a refresh unless one is already queued, since that refresh will see the latest state.
    fn refresh(&mut self, sandbox_id: SandboxId) {
        if self.queued_refreshes.insert(sandbox_id) {
            self.add(LookupReason::Refresh(sandbox_id));
        }
    }

    fn add(&mut self, reason: LookupReason) {
        self.waiting.push_back(reason);
        self.start_queued();
    }

    fn start_queued(&mut self) {
        while self.in_flight.len() < MAX_CONCURRENT_LOOKUPS
            && let Some(reason) = self.waiting.pop_front()
        {
            if let LookupReason::Refresh(sandbox_id) = &reason {
                self.queued_refreshes.remove(sandbox_id);
            }
            self.last_seq += 1;
            self.in_flight.push(self.lookup(reason, self.last_seq));
        }
    }

    fn lookup(&self, reason: LookupReason, seq: u64) -> BoxFuture<'static, LookupResult> {
        let sandbox = match &reason {
            LookupReason::Subscribe(target) => SandboxReference::parse(&target.id),
            LookupReason::Refresh(sandbox_id) => (*sandbox_id).into(),
        };
        let (control, caller, base_url) = (self.control.clone(), self.caller.clone(), self.base_url.clone());
        let request_id = self.request_id.clone();
        Box::pin(async move {
            let response = control.perform(&caller, &request_id, ops::Get { sandbox }.into());
            let view = timeout(LOOKUP_TIMEOUT, response)
                .await
                .ok()
                .map(|response| response.and_then(ops::Get::read));
            let result = view
                .map(|view| view.map(|view| (view.sandbox_id, StatusUpdate::from_view(&view, &base_url))));
            LookupResult { reason, seq, result }
        })
    }

    /// Returns the next finished lookup, or stays pending if there is none. Cancel-safe.
    async fn next(&mut self) -> LookupResult {
        match self.in_flight.next().await {
            Some(finished) => {
                self.start_queued();
                finished
            }
            None => std::future::pending().await,
        }
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }
}

struct Listener {
    socket: WebSocket,
    state: RestState,
    issuer: Option<Issuer>,
    lookups: LookupQueue,
    /// Keyed by the ID or name that the client used.
    subscriptions: HashMap<String, Subscription>,
}

impl Listener {
    async fn listen(&mut self) -> Result<Infallible, CloseReason> {
        let shutdown = self.state.shutdown.clone();
        let expires_at = Instant::now() + MAX_SOCKET_AGE;
        let mut ping = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut recheck = interval_at(Instant::now() + RECHECK_INTERVAL, RECHECK_INTERVAL);
        // Hold a receiver only while needed. Any receiver makes the node publish changes, which costs more
        // than an idle socket.
        let mut events: Option<broadcast::Receiver<Event>> = None;
        let mut next_poll = Instant::now();
        let mut used_at = Instant::now();
        loop {
            if !self.subscriptions.is_empty() || !self.lookups.is_idle() {
                used_at = Instant::now();
                events.get_or_insert_with(|| self.state.events.subscribe());
            } else {
                events = None;
            }
            let next_event = async {
                match &mut events {
                    Some(events) => events.recv().await,
                    None => std::future::pending().await,
                }
            };
            let needs_polling = self.subscriptions.values().any(Subscription::needs_polling);
            tokio::select! {
                message = self.socket.recv() => match message {
                    Some(Ok(Message::Text(text))) => self.handle_message(&text).await?,
                    Some(Ok(Message::Binary(_) | Message::Ping(_) | Message::Pong(_))) => {}
                    Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(CloseReason::ClientClosed),
                },
                finished = self.lookups.next() => self.handle_lookup(finished).await?,
                event = next_event => match event {
                    Ok(event) => {
                        let sandbox_id = event.sandbox_id();
                        if self.subscriptions.values().any(|subscription| Some(subscription.sandbox_id) == sandbox_id) {
                            sandbox_id.into_iter().for_each(|sandbox_id| self.lookups.refresh(sandbox_id));
                        }
                    }
                    Err(RecvError::Lagged(_)) => next_poll = Instant::now(),
                    Err(RecvError::Closed) => return Err(CloseReason::Shutdown),
                },
                () = sleep_until(next_poll), if needs_polling => {
                    let polled = self.subscriptions.values().filter(|subscription| subscription.needs_polling());
                    polled.for_each(|subscription| self.lookups.refresh(subscription.sandbox_id));
                    next_poll = Instant::now() + waiting::poll_interval(self.subscriptions.len());
                }
                _ = recheck.tick() => {
                    if is_revoked(&self.state, self.issuer).await {
                        return Err(CloseReason::Expired);
                    }
                }
                _ = ping.tick() => {
                    if used_at.elapsed() > IDLE_TIMEOUT {
                        return Err(CloseReason::Idle);
                    }
                    self.send(&json!({ "type": "ping" })).await?;
                }
                () = sleep_until(expires_at) => return Err(CloseReason::Expired),
                () = shutdown.cancelled() => return Err(CloseReason::Shutdown),
            }
        }
    }

    async fn handle_message(&mut self, text: &str) -> Result<(), CloseReason> {
        match serde_json::from_str(text) {
            Ok(ClientMessage::Subscribe { ids }) => {
                for target in ids {
                    let others = if self.subscriptions.contains_key(&target.id) {
                        0
                    } else {
                        self.subscriptions.len()
                    };
                    if target.id.len() > ID_BYTES_MAX
                        || others + self.lookups.waiting.len() >= SUBSCRIPTIONS_MAX
                    {
                        self.send_error(Some(&target.id), "LIMIT").await?;
                    } else {
                        self.lookups.add(LookupReason::Subscribe(target));
                    }
                }
                Ok(())
            }
            Ok(ClientMessage::Unsubscribe { ids }) => {
                for id in ids {
                    self.subscriptions.remove(&id);
                }
                Ok(())
            }
            Ok(ClientMessage::Ping) => self.send(&json!({ "type": "pong" })).await,
            Ok(ClientMessage::Other) => Ok(()),
            Err(_) => self.send_error(None, "MALFORMED").await,
        }
    }

    async fn handle_lookup(&mut self, finished: LookupResult) -> Result<(), CloseReason> {
        let LookupResult { reason, seq, result } = finished;
        match (reason, result) {
            (LookupReason::Subscribe(SubscribeTarget { id, .. }), Some(Ok((sandbox_id, update)))) => {
                let (update, seq) = newest(self.subscriptions.get(&id), update, seq);
                self.send(&update.frame("snapshot", &id)).await?;
                let renewed_at = Instant::now();
                self.subscriptions.insert(id, Subscription { sandbox_id, renewed_at, update, seq });
            }
            // The client has seen the sandbox before, so it was deleted.
            (
                LookupReason::Subscribe(SubscribeTarget { id, known: true }),
                Some(Err(OpError::NotFound(_))),
            ) => {
                self.send(&StatusUpdate::deleted().frame("snapshot", &id)).await?;
            }
            (
                LookupReason::Subscribe(SubscribeTarget { id, known: false }),
                Some(Err(OpError::NotFound(_))),
            ) => {
                self.send_error(Some(&id), "NOT_FOUND").await?;
            }
            (LookupReason::Refresh(sandbox_id), Some(Ok((_, update)))) => {
                self.send_if_changed(sandbox_id, &update, seq).await?
            }
            (LookupReason::Refresh(sandbox_id), Some(Err(OpError::NotFound(_)))) => {
                self.send_if_changed(sandbox_id, &StatusUpdate::deleted(), seq).await?;
            }
            (_, Some(Err(_)) | None) => {}
        }
        Ok(())
    }

    async fn send_if_changed(
        &mut self,
        sandbox_id: SandboxId,
        update: &StatusUpdate,
        seq: u64,
    ) -> Result<(), CloseReason> {
        let mut frames = Vec::new();
        for (id, subscription) in
            self.subscriptions.iter_mut().filter(|(_, subscription)| subscription.sandbox_id == sandbox_id)
        {
            if subscription.seq < seq && subscription.update != *update {
                frames.push(update.frame("event", id));
                // Clients restart their resubscribe timer on every update.
                subscription.renewed_at = Instant::now();
                subscription.update = update.clone();
            }
            subscription.seq = subscription.seq.max(seq);
        }
        for frame in frames {
            self.send(&frame).await?;
        }
        Ok(())
    }

    async fn send_error(&mut self, id: Option<&str>, code: &str) -> Result<(), CloseReason> {
        self.send(&json!({ "type": "error", "id": id, "code": code, "was_known": false })).await
    }

    async fn send(&mut self, frame: &Value) -> Result<(), CloseReason> {
        match timeout(SEND_TIMEOUT, self.socket.send(Message::Text(frame.to_string().into()))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(CloseReason::ClientClosed),
            Err(_) => Err(CloseReason::TooSlow),
        }
    }
}

/// Picks the newer status, so that a slow lookup cannot overwrite the result of a later one.
fn newest(subscription: Option<&Subscription>, update: StatusUpdate, seq: u64) -> (StatusUpdate, u64) {
    match subscription {
        Some(subscription) if subscription.seq > seq => (subscription.update.clone(), subscription.seq),
        _ => (update, seq),
    }
}

impl Subscription {
    /// Returns whether to keep polling. Deletion is a final status.
    fn needs_polling(&self) -> bool {
        self.renewed_at.elapsed() < POLL_WINDOW && self.update.status != "deleted"
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    #[test]
    fn stale_lookup_does_not_overwrite_newer_status() {
        let update = |status| StatusUpdate { status, error: None };
        let subscription = Subscription {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]),
            renewed_at: Instant::now(),
            update: update("running"),
            seq: 7,
        };

        assert_eq!(newest(Some(&subscription), update("booting"), 5), (update("running"), 7));
        assert_eq!(newest(Some(&subscription), update("stopping"), 8), (update("stopping"), 8));
        assert_eq!(newest(None, update("booting"), 5), (update("booting"), 5));
    }
}
