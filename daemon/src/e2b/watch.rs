//! Directory watching, as a stream (`WatchDir`) or by polling (`CreateWatcher` and `GetWatcherEvents`).

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use futures_util::stream::{StreamExt, TryStreamExt, iter, try_unfold};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::caller::Caller;
use super::connect::{Messages, StreamOptions, message};
use super::entry::Entry;
use super::{E2bState, Reply};
use crate::files::staged::is_temporary;
use crate::files::watch::{Change, ChangeKind, Watcher, api_error};
use crate::http::errors::{ApiError, JsonBody};

const POLLED_WATCHERS_MAX: usize = 64;
/// A polled watcher stops reading at this many undelivered events. Further events wait in the kernel's queue.
const BUFFERED_EVENTS_MAX: usize = 4096;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WatchRequest {
    path: String,
    recursive: bool,
    include_entry: bool,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct WatcherRef {
    watcher_id: String,
}

#[derive(Serialize)]
struct Event {
    name: String,
    r#type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<Entry>,
}

impl Event {
    fn new(kind: ChangeKind, name: &str) -> Event {
        Event {
            name: name.to_owned(),
            r#type: format!("EVENT_TYPE_{}", kind.name().to_ascii_uppercase()),
            entry: None,
        }
    }
}

struct EventSource {
    caller: Caller,
    root: PathBuf,
    watcher: Watcher,
    include_entry: bool,
    /// Whether the last change was the first half of the rename that commits an upload.
    is_committing: bool,
}

impl EventSource {
    async fn start(caller: Caller, request: WatchRequest) -> Reply<EventSource> {
        let root = caller.resolve(&request.path)?;
        let watcher = Watcher::start(caller.workers().await?, root.clone(), request.recursive).await;
        let watcher = watcher.map_err(|error| api_error(&error, &root.to_string_lossy()))?;
        Ok(EventSource { caller, root, watcher, include_entry: request.include_entry, is_committing: false })
    }

    /// Returns a batch of events, or `None` if no change is pending.
    async fn try_next(&mut self) -> Reply<Option<Vec<Event>>> {
        let Some(batch) = self.watcher.try_next().await? else { return Ok(None) };
        if batch.overflows > 0 {
            return Err(ApiError::too_many(
                "the event queue overflowed; start a new watch and read it more often",
            ));
        }
        let mut events = self.translate(batch.changes);
        if !self.include_entry {
            return Ok(Some(events));
        }
        let (root, accounts, workers) =
            (self.root.clone(), self.caller.state.sandbox.accounts(), self.caller.workers().await?);
        let described = workers.run(move || {
            for event in &mut events {
                event.entry = Entry::read(&root.join(&event.name), &accounts).ok();
            }
            events
        });
        Ok(Some(described.await))
    }

    /// Hides the temporary files of uploads and reports the events of envd's uploads, which E2B programs wait for.
    fn translate(&mut self, changes: Vec<Change>) -> Vec<Event> {
        let mut events = Vec::new();
        for Change { kind, name, is_found_file, .. } in changes {
            if is_temporary(&name) {
                self.is_committing |= kind == ChangeKind::Rename;
                continue;
            }
            events.push(Event::new(kind, &name));
            if is_found_file {
                events.push(Event::new(ChangeKind::Write, &name));
            } else if kind == ChangeKind::Create && std::mem::take(&mut self.is_committing) {
                events.extend([ChangeKind::Chmod, ChangeKind::Write].map(|kind| Event::new(kind, &name)));
            }
        }
        events
    }

    async fn fill(&mut self, buffer: &mut Vec<Event>) -> Reply<()> {
        while buffer.len() < BUFFERED_EVENTS_MAX
            && let Some(events) = self.try_next().await?
        {
            buffer.extend(events);
        }
        Ok(())
    }
}

fn watch_failed(error: io::Error) -> ApiError {
    ApiError::internal(format!("could not read file system events: {error}"))
}

pub async fn stream(caller: Caller, options: StreamOptions, body: Body) -> Reply<Response> {
    let source = EventSource::start(caller, Messages::single(body).await?).await?;
    let batches = try_unfold(source, |mut source| async move {
        loop {
            if let Some(events) = source.try_next().await? {
                return Ok::<_, ApiError>(Some((iter(events).map(Ok::<_, ApiError>), source)));
            }
            source.watcher.ready().await.map_err(watch_failed)?;
        }
    });
    let messages = batches.try_flatten().map_ok(|event| message(&json!({ "filesystem": event })));
    Ok(options.respond(
        message(&json!({ "start": {} })),
        message(&json!({ "keepalive": {} })),
        messages.boxed(),
    ))
}

type Poll = oneshot::Sender<Reply<Vec<Event>>>;

/// Handles to the tasks of polled watchers, by ID. Dropping a handle ends its task.
#[derive(Default)]
pub struct PolledWatchers(Mutex<HashMap<String, mpsc::Sender<Poll>>>);

impl PolledWatchers {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, mpsc::Sender<Poll>>> {
        self.0.lock()
    }
}

/// Also reads between polls, so that a recursive watch covers new directories promptly.
async fn serve_polls(mut source: EventSource, mut polls: mpsc::Receiver<Poll>) {
    let (mut buffer, mut status) = (Vec::new(), Ok(()));
    loop {
        let poll = tokio::select! {
            Ok(()) = source.watcher.ready(), if status.is_ok() && buffer.len() < BUFFERED_EVENTS_MAX => None,
            poll = polls.recv() => match poll {
                None => return,
                poll => poll,
            },
        };
        if status.is_ok() {
            status = source.fill(&mut buffer).await;
        }
        let Some(poll) = poll else { continue };
        // The events that came before a failure are delivered first.
        let events = if buffer.is_empty() { status.clone() } else { Ok(()) };
        if let Err(Ok(undelivered)) = poll.send(events.map(|()| std::mem::take(&mut buffer))) {
            buffer = undelivered;
        }
    }
}

pub async fn create(caller: Caller, JsonBody(request): JsonBody<WatchRequest>) -> Reply<Json<WatcherRef>> {
    let state = caller.state.clone();
    let source = EventSource::start(caller, request).await?;
    let mut watchers = state.e2b.watchers.lock();
    if watchers.len() >= POLLED_WATCHERS_MAX {
        return Err(ApiError::too_many(format!(
            "a sandbox can have at most {POLLED_WATCHERS_MAX} watchers; stop one first"
        )));
    }
    let (handle, polls) = mpsc::channel(1);
    let watcher_id = uuid::Uuid::new_v4().to_string();
    watchers.insert(watcher_id.clone(), handle);
    tokio::spawn(serve_polls(source, polls));
    Ok(Json(WatcherRef { watcher_id }))
}

pub async fn poll(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<WatcherRef>,
) -> Reply<Json<Value>> {
    let handle = state.e2b.watchers.lock().get(&request.watcher_id).cloned().ok_or_else(unknown_watcher)?;
    let (reply, events) = oneshot::channel();
    handle.send(reply).await.map_err(|_| unknown_watcher())?;
    let events = events.await.map_err(|_| unknown_watcher())??;
    Ok(Json(json!({ "events": events })))
}

pub async fn remove(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<WatcherRef>,
) -> Reply<Json<Value>> {
    state.e2b.watchers.lock().remove(&request.watcher_id).ok_or_else(unknown_watcher)?;
    Ok(Json(json!({})))
}

fn unknown_watcher() -> ApiError {
    ApiError::not_found("no such watcher; it was stopped, or the sandbox restarted")
}
