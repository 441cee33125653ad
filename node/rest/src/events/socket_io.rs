//! Pushes changes of sandboxes and snapshots to SDKs that listen: Socket.IO 5 over Engine.IO 4, by WebSocket only.
//!
//!   client                       server
//!     │ ◀── 0{sid,pingInterval,…} ─ │   Engine.IO open
//!     │ ── 40{"token":"dtn_…"} ───▶ │   connect: the key or login is looked up
//!     │ ◀── 40{"sid":…} or 44{…} ── │
//!     │ ◀── 42["sandbox.…",{…}] ─── │   events of the key's organization
//!     │ ◀── 2 ──────────── 3 ─────▶ │   ping and pong

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api_rest::{SandboxState, SnapshotState};
use atoll_consensus::state::cluster::SnapshotRecord;
use atoll_mesh::dial::DirectoryError;
use atoll_ops::SandboxView;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use serde_json::{Value, json};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use crate::RestState;
use crate::common::auth::{self, BearerCredential, ClientBaseUrl};
use crate::common::base_url::BaseUrl;
use crate::common::errors::ApiError;
use crate::common::input::QueryParams;
use crate::common::present;
use crate::common::sdk_compat::SdkCompat;

const PING_INTERVAL_MS: u64 = 25_000;
/// How often the credential of an open socket is checked.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const PONG_TIMEOUT_MS: u64 = 20_000;
const CONNECT_TIMEOUT_MS: u64 = 10_000;
const SEND_TIMEOUT_MS: u64 = 5_000;
/// Clients only ever send a token and pongs.
const MESSAGE_BYTES_MAX: usize = 20 * 1024;

/// A change that listeners are notified of.
#[derive(Debug, Clone)]
pub enum Event {
    Sandbox(SandboxEvent),
    Snapshot(SnapshotEvent),
}

/// A change of a snapshot, with the snapshot's name.
#[derive(Debug, Clone)]
pub enum SnapshotEvent {
    Created(Arc<(String, SnapshotRecord)>),
    StateChanged { old: SnapshotState, snapshot: Arc<(String, SnapshotRecord)> },
    Removed(Arc<(String, SnapshotRecord)>),
}

#[derive(Debug, Clone)]
pub enum SandboxEvent {
    Created(Arc<SandboxView>),
    StateChanged { old: SandboxState, sandbox: Arc<SandboxView> },
}

impl Event {
    pub(crate) fn sandbox_id(&self) -> Option<SandboxId> {
        match self {
            Event::Sandbox(event) => Some(event.view().sandbox_id),
            Event::Snapshot(_) => None,
        }
    }

    fn is_visible_to(&self, organization_id: OrganizationId) -> bool {
        match self {
            Event::Sandbox(event) => event.view().record.organization_id == organization_id,
            // Shared snapshots are visible to every organization.
            Event::Snapshot(event) => {
                event.snapshot().1.organization_id.is_none_or(|owner| owner == organization_id)
            }
        }
    }
}

impl SnapshotEvent {
    fn snapshot(&self) -> &(String, SnapshotRecord) {
        match self {
            SnapshotEvent::Created(snapshot)
            | SnapshotEvent::StateChanged { snapshot, .. }
            | SnapshotEvent::Removed(snapshot) => snapshot,
        }
    }
}

impl SandboxEvent {
    pub(crate) fn view(&self) -> &SandboxView {
        match self {
            SandboxEvent::Created(view) | SandboxEvent::StateChanged { sandbox: view, .. } => view,
        }
    }
}

pub(crate) async fn listen(
    State(state): State<RestState>,
    ClientBaseUrl(base_url): ClientBaseUrl,
    queries: QueryParams,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    if queries.text("EIO")? != Some("4") {
        return Err(ApiError::Invalid("only Engine.IO 4 is supported: EIO=4".to_owned()));
    }
    if queries.text("transport")? != Some("websocket") {
        return Err(ApiError::Invalid("only WebSocket is supported: transport=websocket".to_owned()));
    }
    let organization = queries.text("organizationId")?.map(str::to_owned);
    let upgrade = upgrade.map_err(|rejection| ApiError::Invalid(rejection.body_text()))?;
    let upgrade = upgrade.max_message_size(MESSAGE_BYTES_MAX).max_frame_size(MESSAGE_BYTES_MAX);
    Ok(upgrade.on_upgrade(move |socket| async move {
        let shutdown = state.shutdown.clone();
        let ended = tokio::select! {
            ended = (Listener { socket, state, base_url, organization }).run() => ended,
            () = shutdown.cancelled() => DisconnectReason::Shutdown,
        };
        tracing::debug!(?ended, "event listener disconnected");
    }))
}

/// Why a listener was disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DisconnectReason {
    /// The client closed or lost the connection.
    ClientClosed,
    /// The credential was invalid or has been revoked, or the client requested another namespace.
    Unauthorized,
    /// The client was too slow to connect, read, reply to a ping or keep up with events.
    TooSlow,
    Shutdown,
}

struct Listener {
    socket: WebSocket,
    state: RestState,
    base_url: BaseUrl,
    /// The organization selected by a logged-in user.
    organization: Option<String>,
}

impl Listener {
    async fn run(mut self) -> DisconnectReason {
        match self.listen().await {
            Err(ended) => ended,
            Ok(never) => match never {},
        }
    }

    async fn listen(&mut self) -> Result<std::convert::Infallible, DisconnectReason> {
        self.send(open_packet()).await?;
        let deadline = Duration::from_millis(CONNECT_TIMEOUT_MS);
        let (credential, mut caller) =
            timeout(deadline, self.connect()).await.map_err(|_| DisconnectReason::TooSlow)??;
        let Some(_permit) = self.state.listeners.try_acquire(caller.organization_id) else {
            return self.reject("", "too many clients listen for events").await;
        };
        // Subscribe before acknowledging, so that the client misses no later events.
        let mut events = self.state.events.subscribe();
        let _subscription = self.state.subscribers.register(caller.organization_id);
        self.send(format!("40{}", json!({ "sid": session_id() }))).await?;

        let ping_interval = Duration::from_millis(PING_INTERVAL_MS);
        let mut ping = interval_at(Instant::now() + ping_interval, ping_interval);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut recheck = interval_at(Instant::now() + RECHECK_INTERVAL, RECHECK_INTERVAL);
        let mut pong_due: Option<Instant> = None;
        loop {
            let pong_timeout = async {
                match pong_due {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                event = events.recv() => self.send_event(&caller, event).await?,
                packet = receive(&mut self.socket) => match packet? {
                    Packet::Pong => pong_due = None,
                    Packet::Disconnect => return Err(DisconnectReason::ClientClosed),
                    Packet::Connect { .. } | Packet::ForeignNamespace(_) | Packet::Other => {}
                },
                _ = recheck.tick() => self.revalidate(&credential, &mut caller).await?,
                _ = ping.tick() => {
                    self.send("2".to_owned()).await?;
                    pong_due.get_or_insert(Instant::now() + Duration::from_millis(PONG_TIMEOUT_MS));
                }
                () = pong_timeout => return Err(DisconnectReason::TooSlow),
            }
        }
    }

    /// Waits for a connect packet and authenticates its key.
    async fn connect(&mut self) -> Result<(BearerCredential, Caller), DisconnectReason> {
        loop {
            match receive(&mut self.socket).await? {
                Packet::Connect { token } => {
                    match BearerCredential::parse(&token, self.organization.as_deref()) {
                        Ok(credential) => match auth::authenticate(&self.state, &credential).await {
                            Ok(caller) => return Ok((credential, caller)),
                            Err(error) => return self.reject("", &error.to_string()).await,
                        },
                        Err(error) => return self.reject("", &error.to_string()).await,
                    }
                }
                Packet::ForeignNamespace(namespace) => {
                    return self.reject(&format!("{namespace},"), "Invalid namespace").await;
                }
                Packet::Disconnect => return Err(DisconnectReason::ClientClosed),
                Packet::Pong | Packet::Other => {}
            }
        }
    }

    async fn reject<T>(&mut self, namespace: &str, message: &str) -> Result<T, DisconnectReason> {
        self.send(format!("44{namespace}{}", json!({ "message": message }))).await?;
        Err(DisconnectReason::Unauthorized)
    }

    /// Updates the caller's permissions. Fails if the key was deleted or the login is no longer valid. Succeeds if the
    /// directory is unreachable.
    async fn revalidate(
        &mut self,
        credential: &BearerCredential,
        caller: &mut Caller,
    ) -> Result<(), DisconnectReason> {
        let current = match credential {
            BearerCredential::Key(key) => self.state.directory.api_key(key).await,
            BearerCredential::Login(login) => self.state.directory.login(login).await,
        };
        match current {
            Ok(current) => *caller = current,
            Err(DirectoryError::Unreachable(_)) => {}
            Err(_) => return Err(DisconnectReason::Unauthorized),
        }
        Ok(())
    }

    async fn send_event(
        &mut self,
        caller: &Caller,
        event: Result<Event, RecvError>,
    ) -> Result<(), DisconnectReason> {
        let event = match event {
            Ok(event) => event,
            // The client missed events. Its SDK reconnects and polls once to catch up.
            Err(RecvError::Lagged(_)) => return Err(DisconnectReason::TooSlow),
            Err(RecvError::Closed) => return Err(DisconnectReason::Shutdown),
        };
        if !event.is_visible_to(caller.organization_id) {
            return Ok(());
        }
        for packet in event_packets(event, caller, &self.base_url) {
            self.send(packet).await?;
        }
        Ok(())
    }

    async fn send(&mut self, text: String) -> Result<(), DisconnectReason> {
        let deadline = Duration::from_millis(SEND_TIMEOUT_MS);
        match timeout(deadline, self.socket.send(Message::Text(text.into()))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(DisconnectReason::ClientClosed),
            Err(_) => Err(DisconnectReason::TooSlow),
        }
    }
}

async fn receive(socket: &mut WebSocket) -> Result<Packet, DisconnectReason> {
    match socket.recv().await {
        Some(Ok(Message::Text(text))) => Ok(Packet::parse(&text)),
        Some(Ok(Message::Close(_)) | Err(_)) | None => Err(DisconnectReason::ClientClosed),
        Some(Ok(Message::Binary(_) | Message::Ping(_) | Message::Pong(_))) => Ok(Packet::Other),
    }
}

/// A packet from a client. The first digit is Engine.IO's, the second Socket.IO's.
#[derive(Debug, PartialEq, Eq)]
enum Packet {
    /// `token` is empty if the client sent none.
    Connect {
        token: String,
    },
    ForeignNamespace(String),
    Pong,
    Disconnect,
    Other,
}

impl Packet {
    fn parse(text: &str) -> Packet {
        if let Some(connect) = text.strip_prefix("40") {
            return match connect.split_once(',') {
                Some((namespace, _)) if namespace.starts_with('/') && namespace != "/" => {
                    Packet::ForeignNamespace(namespace.to_owned())
                }
                None if connect.starts_with('/') && connect != "/" => {
                    Packet::ForeignNamespace(connect.to_owned())
                }
                Some(("/", auth)) => Packet::connect(auth),
                _ => Packet::connect(connect),
            };
        }
        match text {
            "1" => Packet::Disconnect,
            text if text.starts_with("41") => Packet::Disconnect,
            "3" => Packet::Pong,
            _ => Packet::Other,
        }
    }

    fn connect(auth: &str) -> Packet {
        let auth: Value = serde_json::from_str(auth).unwrap_or_default();
        Packet::Connect { token: auth["token"].as_str().unwrap_or_default().to_owned() }
    }
}

fn open_packet() -> String {
    let open = json!({
        "sid": session_id(),
        "upgrades": [],
        "pingInterval": PING_INTERVAL_MS,
        "pingTimeout": PONG_TIMEOUT_MS,
        "maxPayload": MESSAGE_BYTES_MAX,
    });
    format!("0{open}")
}

fn event_packets(event: Event, caller: &Caller, base_url: &BaseUrl) -> Vec<String> {
    let packets = match event {
        Event::Sandbox(event) => sandbox_packets(event, caller, base_url),
        Event::Snapshot(event) => vec![snapshot_packet(event)],
    };
    packets.into_iter().map(|packet| format!("42{packet}")).collect()
}

fn sandbox_packets(event: SandboxEvent, caller: &Caller, base_url: &BaseUrl) -> Vec<Value> {
    let sandbox = present::sandbox_for(event.view().clone(), caller, base_url, SdkCompat::LATEST);
    let full_sandbox = || json!(["sandbox.created", sandbox]);
    match event {
        SandboxEvent::Created(_) => vec![full_sandbox()],
        SandboxEvent::StateChanged { old, .. } => {
            let changed = json!(["sandbox.state.updated", { "oldState": old, "newState": sandbox.state, "sandbox": sandbox }]);
            // SDKs read only the state from a change, and would raise "error reason: None" at once. They read the
            // reason only from the event with the whole sandbox, so that is sent first.
            match sandbox.error_reason {
                Some(_) => vec![full_sandbox(), changed],
                None => vec![changed],
            }
        }
    }
}

fn snapshot_packet(event: SnapshotEvent) -> Value {
    let (name, record) = event.snapshot().clone();
    let snapshot = present::snapshot(name, record, SdkCompat::LATEST);
    match event {
        SnapshotEvent::Created(_) => json!(["snapshot.created", snapshot]),
        SnapshotEvent::StateChanged { old, .. } => {
            json!(["snapshot.state.updated", { "oldState": old, "newState": snapshot.state, "snapshot": snapshot }])
        }
        SnapshotEvent::Removed(_) => json!(["snapshot.removed", snapshot]),
    }
}

/// Returns a random session ID. It appears only in the client's logs and is never looked up.
fn session_id() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_packets() {
        let connect = |token: &str| Packet::Connect { token: token.to_owned() };
        for (text, packet) in [
            (r#"40{"token":"dtn_x"}"#, connect("dtn_x")),
            (r#"40/,{"token":"dtn_x"}"#, connect("dtn_x")),
            ("40", connect("")),
            ("40{", connect("")),
            ("40[1,2]", connect("")),
            (r#"40{"token":5}"#, connect("")),
            (r#"40/admin,{"token":"a"}"#, Packet::ForeignNamespace("/admin".to_owned())),
            ("40/admin", Packet::ForeignNamespace("/admin".to_owned())),
            ("3", Packet::Pong),
            ("1", Packet::Disconnect),
            ("41", Packet::Disconnect),
            (r#"42["x"]"#, Packet::Other),
            ("", Packet::Other),
            ("é", Packet::Other),
        ] {
            assert_eq!(Packet::parse(text), packet, "{text}");
        }
    }
}
