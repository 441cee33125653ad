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

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, RequestId, SandboxId, UserId};
use atoll_common::clock::now_ms;
use atoll_ops::{Ask, Control, OpError, SandboxReference, SandboxView, regional as ask};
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
use crate::common::auth::{Requester, Through};
use crate::common::base_url::BaseUrl;
use crate::common::errors::ApiError;
use crate::common::present as first;
use crate::common::vocabulary::Vocabulary;
use crate::events::socket_io::Event;

const PROTOCOL: &str = "daytona.events.v1";
const TICKET_PREFIX: &str = "daytona.ticket.";
const TICKET_LIVES_MS: u64 = 30_000;
/// The client must then reconnect with a new ticket, which revalidates its key.
const SOCKET_LIVES: Duration = Duration::from_secs(2 * 60);
/// How long a socket without subscriptions stays open. Clients reconnect when needed.
const IDLE_MAX: Duration = Duration::from_secs(45);
const FRAME_BYTES_MAX: usize = 64 * 1024;
const SUBSCRIPTIONS_MAX: usize = 10_000;
/// Longer than any sandbox id or name.
const ID_BYTES_MAX: usize = 1024;
const PING_EVERY: Duration = Duration::from_secs(30);
const SEND_DEADLINE: Duration = Duration::from_secs(5);
const LOOKS_AT_ONCE: usize = 16;
const LOOK_DEADLINE: Duration = Duration::from_secs(5);
/// How long a subscription is polled. A client that is still waiting resubscribes within this time. Polling
/// is needed because events cover only this region and may be lost.
const WAITED_FOR: Duration = Duration::from_secs(20);

/// Issues a short-lived ticket for the sandbox event WebSocket, for clients that cannot send an API key in
/// the handshake.
#[utoipa::path(
    post, path = "/events/{region}/ticket", operation_id = "createEventTicket", tag = "sandboxes", security(("bearer" = [])),
    params(("region" = String, Path, description = "any")),
    responses((status = 200, body = EventTicket), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn ticket(State(state): State<RestState>, requester: Requester) -> Json<EventTicket> {
    Json(EventTicket {
        ticket: state.issuer.ticket(requester.caller.organization_id, now_ms() + TICKET_LIVES_MS),
        expires_in_ms: TICKET_LIVES_MS,
        subprotocol: PROTOCOL,
    })
}

pub(crate) async fn listen(
    State(state): State<RestState>,
    Through(base_url): Through,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let upgrade = upgrade.map_err(|rejection| ApiError::Invalid(rejection.body_text()))?;
    let organization_id = ticket_of(&headers).and_then(|ticket| state.issuer.admitted(ticket, now_ms()));
    let organization_id = organization_id.ok_or(ApiError::Unauthorized(
        "a ticket of POST /events/{region}/ticket is required, at most 30 s old: Sec-WebSocket-Protocol: daytona.ticket.…",
    ))?;
    let permit = state
        .listeners
        .try_acquire(organization_id)
        .ok_or_else(|| ApiError::Unavailable("too many clients listen for events".to_owned()))?;
    let upgrade =
        upgrade.protocols([PROTOCOL]).max_message_size(FRAME_BYTES_MAX).max_frame_size(FRAME_BYTES_MAX);
    Ok(upgrade.on_upgrade(async move |socket| {
        let mut listener = Listener {
            looks: LookupQueue {
                control: state.control.clone(),
                caller: reader_of(organization_id),
                request_id: RequestId::from_random(rand::random()),
                base_url,
                waiting: VecDeque::new(),
                again: HashSet::new(),
                now: FuturesUnordered::new(),
                begun: 0,
            },
            socket,
            state,
            subscriptions: HashMap::new(),
        };
        let Err(ended) = listener.listen().await;
        tracing::debug!(?ended, "event socket closed");
        if let Some((code, reason)) = ended.close() {
            let close = Message::Close(Some(CloseFrame { code, reason: reason.into() }));
            let _ = timeout(SEND_DEADLINE, listener.socket.send(close)).await;
        }
        drop(permit);
    }))
}

fn ticket_of(headers: &HeaderMap) -> Option<&str> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).find_map(|protocol| protocol.trim().strip_prefix(TICKET_PREFIX))
}

/// Returns a caller without permissions. Any key may read sandbox status.
fn reader_of(organization_id: OrganizationId) -> Caller {
    let permissions = Some([].into());
    Caller { organization_id, user_id: UserId(uuid::Uuid::nil()), key_name: "events".to_owned(), permissions }
}

/// Why a socket was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ended {
    Left,
    TooSlow,
    Idle,
    Old,
    Closing,
}

impl Ended {
    fn close(self) -> Option<(u16, &'static str)> {
        match self {
            Ended::Left => None,
            Ended::TooSlow => Some((close_code::AGAIN, "too slow")),
            Ended::Idle => Some((close_code::NORMAL, "no active subscriptions")),
            Ended::Old => Some((close_code::AWAY, "reconnect with a new ticket")),
            Ended::Closing => Some((close_code::AWAY, "the node is stopping")),
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum ClientMessage {
    Subscribe {
        ids: Vec<Wanted>,
    },
    Unsubscribe {
        ids: Vec<String>,
    },
    Ping,
    #[serde(other)]
    Other,
}

#[derive(Debug, Deserialize)]
struct Wanted {
    id: String,
    /// Whether the client has previously seen this sandbox.
    #[serde(default)]
    known: bool,
}

#[derive(Debug)]
struct Subscription {
    sandbox_id: SandboxId,
    asked_at: Instant,
    told: Told,
    /// The sequence number of the latest lookup applied.
    number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Told {
    status: &'static str,
    error: Option<String>,
}

impl Told {
    fn of(view: &SandboxView, base_url: &BaseUrl) -> Told {
        let status = present::status(view);
        let is_broken = matches!(status, "failed" | "lost");
        // Reuse the v1 error reason.
        let error = is_broken
            .then(|| first::sandbox(view.clone(), base_url, Vocabulary::WHOLE).error_reason)
            .flatten();
        Told { status, error }
    }

    fn deleted() -> Told {
        Told { status: "deleted", error: None }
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
    again: HashSet<SandboxId>,
    now: FuturesUnordered<BoxFuture<'static, LookupResult>>,
    begun: u64,
}

#[derive(Debug)]
enum LookupReason {
    Subscribe(Wanted),
    Again(SandboxId),
}

struct LookupResult {
    why: LookupReason,
    /// The start order. A later lookup never sees older state, but may finish first.
    number: u64,
    /// `None` if the lookup timed out.
    found: Option<Result<(SandboxId, Told), OpError>>,
}

impl LookupQueue {
    /// Queues a refresh unless one is already queued, since that refresh will see the latest state.
    fn again(&mut self, sandbox_id: SandboxId) {
        if self.again.insert(sandbox_id) {
            self.add(LookupReason::Again(sandbox_id));
        }
    }

    fn add(&mut self, why: LookupReason) {
        self.waiting.push_back(why);
        self.begin();
    }

    fn begin(&mut self) {
        while self.now.len() < LOOKS_AT_ONCE
            && let Some(why) = self.waiting.pop_front()
        {
            if let LookupReason::Again(sandbox_id) = &why {
                self.again.remove(sandbox_id);
            }
            self.begun += 1;
            self.now.push(self.look(why, self.begun));
        }
    }

    fn look(&self, why: LookupReason, number: u64) -> BoxFuture<'static, LookupResult> {
        let sandbox = match &why {
            LookupReason::Subscribe(wanted) => SandboxReference::parse(&wanted.id),
            LookupReason::Again(sandbox_id) => (*sandbox_id).into(),
        };
        let (control, caller, base_url) = (self.control.clone(), self.caller.clone(), self.base_url.clone());
        let request_id = self.request_id.clone();
        Box::pin(async move {
            let answer = control.perform(&caller, &request_id, ask::Get { sandbox }.into());
            let view =
                timeout(LOOK_DEADLINE, answer).await.ok().map(|answer| answer.and_then(ask::Get::read));
            let found = view.map(|view| view.map(|view| (view.sandbox_id, Told::of(&view, &base_url))));
            LookupResult { why, number, found }
        })
    }

    /// Returns the next finished lookup, or stays pending if there is none. Cancel-safe.
    async fn next(&mut self) -> LookupResult {
        match self.now.next().await {
            Some(looked) => {
                self.begin();
                looked
            }
            None => std::future::pending().await,
        }
    }

    fn is_idle(&self) -> bool {
        self.now.is_empty()
    }
}

struct Listener {
    socket: WebSocket,
    state: RestState,
    looks: LookupQueue,
    /// Keyed by the ID or name that the client used.
    subscriptions: HashMap<String, Subscription>,
}

impl Listener {
    async fn listen(&mut self) -> Result<Infallible, Ended> {
        let closing = self.state.closing.clone();
        let old = Instant::now() + SOCKET_LIVES;
        let mut ping = interval_at(Instant::now() + PING_EVERY, PING_EVERY);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Hold a receiver only while needed. Any receiver makes the node publish changes, which costs more
        // than an idle socket.
        let mut events: Option<broadcast::Receiver<Event>> = None;
        let mut look_again = Instant::now();
        let mut used_at = Instant::now();
        loop {
            if !self.subscriptions.is_empty() || !self.looks.is_idle() {
                used_at = Instant::now();
                events.get_or_insert_with(|| self.state.events.subscribe());
            } else {
                events = None;
            }
            let happened = async {
                match &mut events {
                    Some(events) => events.recv().await,
                    None => std::future::pending().await,
                }
            };
            let is_waited_for = self.subscriptions.values().any(Subscription::is_waited_for);
            tokio::select! {
                message = self.socket.recv() => match message {
                    Some(Ok(Message::Text(text))) => self.hear(&text).await?,
                    Some(Ok(Message::Binary(_) | Message::Ping(_) | Message::Pong(_))) => {}
                    Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(Ended::Left),
                },
                looked = self.looks.next() => self.tell(looked).await?,
                event = happened => match event {
                    Ok(event) => {
                        let sandbox_id = event.sandbox_id();
                        if self.subscriptions.values().any(|known| Some(known.sandbox_id) == sandbox_id) {
                            sandbox_id.into_iter().for_each(|sandbox_id| self.looks.again(sandbox_id));
                        }
                    }
                    Err(RecvError::Lagged(_)) => look_again = Instant::now(),
                    Err(RecvError::Closed) => return Err(Ended::Closing),
                },
                () = sleep_until(look_again), if is_waited_for => {
                    let waited_for = self.subscriptions.values().filter(|known| known.is_waited_for());
                    waited_for.for_each(|known| self.looks.again(known.sandbox_id));
                    look_again = Instant::now() + waiting::pause_of(self.subscriptions.len());
                }
                _ = ping.tick() => {
                    if used_at.elapsed() > IDLE_MAX {
                        return Err(Ended::Idle);
                    }
                    self.send(&json!({ "type": "ping" })).await?;
                }
                () = sleep_until(old) => return Err(Ended::Old),
                () = closing.cancelled() => return Err(Ended::Closing),
            }
        }
    }

    async fn hear(&mut self, text: &str) -> Result<(), Ended> {
        match serde_json::from_str(text) {
            Ok(ClientMessage::Subscribe { ids }) => {
                for wanted in ids {
                    let others = if self.subscriptions.contains_key(&wanted.id) {
                        0
                    } else {
                        self.subscriptions.len()
                    };
                    if wanted.id.len() > ID_BYTES_MAX
                        || others + self.looks.waiting.len() >= SUBSCRIPTIONS_MAX
                    {
                        self.refuse(Some(&wanted.id), "LIMIT").await?;
                    } else {
                        self.looks.add(LookupReason::Subscribe(wanted));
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
            Err(_) => self.refuse(None, "MALFORMED").await,
        }
    }

    async fn tell(&mut self, looked: LookupResult) -> Result<(), Ended> {
        let LookupResult { why, number, found } = looked;
        match (why, found) {
            (LookupReason::Subscribe(Wanted { id, .. }), Some(Ok((sandbox_id, told)))) => {
                let (told, number) = newest(self.subscriptions.get(&id), told, number);
                self.send(&told.frame("snapshot", &id)).await?;
                let asked_at = Instant::now();
                self.subscriptions.insert(id, Subscription { sandbox_id, asked_at, told, number });
            }
            // The client has seen the sandbox before, so it was deleted.
            (LookupReason::Subscribe(Wanted { id, known: true }), Some(Err(OpError::NotFound(_)))) => {
                self.send(&Told::deleted().frame("snapshot", &id)).await?;
            }
            (LookupReason::Subscribe(Wanted { id, known: false }), Some(Err(OpError::NotFound(_)))) => {
                self.refuse(Some(&id), "NOT_FOUND").await?;
            }
            (LookupReason::Again(sandbox_id), Some(Ok((_, told)))) => {
                self.change(sandbox_id, &told, number).await?
            }
            (LookupReason::Again(sandbox_id), Some(Err(OpError::NotFound(_)))) => {
                self.change(sandbox_id, &Told::deleted(), number).await?;
            }
            (_, Some(Err(_)) | None) => {}
        }
        Ok(())
    }

    async fn change(&mut self, sandbox_id: SandboxId, told: &Told, number: u64) -> Result<(), Ended> {
        let mut frames = Vec::new();
        for (id, known) in self.subscriptions.iter_mut().filter(|(_, known)| known.sandbox_id == sandbox_id) {
            if known.number < number && known.told != *told {
                frames.push(told.frame("event", id));
                // Clients restart their resubscribe timer on every update.
                known.asked_at = Instant::now();
                known.told = told.clone();
            }
            known.number = known.number.max(number);
        }
        for frame in frames {
            self.send(&frame).await?;
        }
        Ok(())
    }

    async fn refuse(&mut self, id: Option<&str>, code: &str) -> Result<(), Ended> {
        self.send(&json!({ "type": "error", "id": id, "code": code, "was_known": false })).await
    }

    async fn send(&mut self, frame: &Value) -> Result<(), Ended> {
        match timeout(SEND_DEADLINE, self.socket.send(Message::Text(frame.to_string().into()))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Ended::Left),
            Err(_) => Err(Ended::TooSlow),
        }
    }
}

/// Picks the newer status, so that a slow lookup cannot overwrite the result of a later one.
fn newest(known: Option<&Subscription>, told: Told, number: u64) -> (Told, u64) {
    match known {
        Some(known) if known.number > number => (known.told.clone(), known.number),
        _ => (told, number),
    }
}

impl Subscription {
    /// Returns whether to keep polling. Deletion is a final status.
    fn is_waited_for(&self) -> bool {
        self.asked_at.elapsed() < WAITED_FOR && self.told.status != "deleted"
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    #[test]
    fn a_client_that_asks_again_hears_nothing_older_than_before() {
        let told = |status| Told { status, error: None };
        let known = Subscription {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]),
            asked_at: Instant::now(),
            told: told("running"),
            number: 7,
        };

        assert_eq!(newest(Some(&known), told("booting"), 5), (told("running"), 7));
        assert_eq!(newest(Some(&known), told("stopping"), 8), (told("stopping"), 8));
        assert_eq!(newest(None, told("booting"), 5), (told("booting"), 5));
    }
}
