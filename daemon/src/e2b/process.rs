//! The `process.Process` service: commands and terminals.

mod child;
mod fanout;
mod messages;
mod table;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::post;
use axum::{Json, Router};
use futures_util::StreamExt;
use serde_json::{Value, json};

use super::caller::Caller;
use super::connect::{self, Messages, StreamOptions};
use super::{E2bState, Reply};
use crate::http::errors::{ApiError, JsonBody};
use child::Child;
use fanout::Events;
use messages::{InputEvent, InputRequest, ProcessRequest, SignalRequest, StartRequest, UpdateRequest, event};
pub use table::ProcessTable;

pub fn router() -> Router<Arc<E2bState>> {
    Router::new()
        .route("/Start", post(start))
        .route("/Connect", post(attach))
        .route("/List", post(list))
        .route("/SendInput", post(send_input))
        .route("/StreamInput", post(stream_input))
        .route("/CloseStdin", post(close_stdin))
        .route("/SendSignal", post(send_signal))
        .route("/Update", post(update))
}

/// Starts a process, which survives a disconnect but is killed at the call's deadline.
async fn start(caller: Caller, options: StreamOptions, body: Body) -> Reply<Response> {
    let request: StartRequest = Messages::single(body).await?;
    let state = caller.state.clone();
    let _reservation = caller.state.e2b.processes.reserve().await?;
    let (child, output) = Child::spawn(&caller, request).await?;
    let response = respond(&state, options, child.pid(), child.events.subscribe()?);
    state.e2b.processes.insert(child.clone());
    tokio::spawn(async move {
        let end = child.supervise(output, options.deadline).await;
        state.e2b.processes.finish(&child, end);
    });
    Ok(response)
}

async fn attach(State(state): State<Arc<E2bState>>, options: StreamOptions, body: Body) -> Reply<Response> {
    let request: ProcessRequest = Messages::single(body).await?;
    let (pid, events) = state.e2b.processes.subscribe(&request.process)?;
    Ok(respond(&state, options, pid, events))
}

fn respond(state: &E2bState, options: StreamOptions, pid: i32, events: Events) -> Response {
    let waiter = state.waiters.add();
    let events = events.inspect(move |_| {
        let _held_by_the_stream = &waiter;
    });
    options.respond(event("start", json!({ "pid": pid })), event("keepalive", json!({})), events.boxed())
}

async fn list(State(state): State<Arc<E2bState>>) -> Json<Value> {
    let describe =
        |child: Arc<Child>| json!({ "pid": child.pid(), "tag": child.tag, "config": child.config });
    let processes: Vec<_> = state.e2b.processes.running().into_iter().map(describe).collect();
    Json(json!({ "processes": processes }))
}

async fn send_input(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<InputRequest>,
) -> Reply<Json<Value>> {
    state.e2b.processes.get(&request.process)?.write(request.input).await?;
    Ok(Json(json!({})))
}

async fn stream_input(State(state): State<Arc<E2bState>>, body: Body) -> Reply<Response> {
    let (mut messages, mut child) = (Messages::new(body), None);
    while let Some(event) = messages.next().await? {
        match event {
            InputEvent::Start { process } => child = Some(state.e2b.processes.get(&process)?),
            InputEvent::Data { input } => {
                let child = child.as_ref().ok_or_else(|| ApiError::bad_request("send start before data"))?;
                child.write(input).await?;
            }
            InputEvent::Keepalive {} => {}
        }
    }
    Ok(connect::response([connect::message(&json!({})), connect::end_stream(None)].concat().into()))
}

async fn close_stdin(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<ProcessRequest>,
) -> Reply<Json<Value>> {
    state.e2b.processes.get(&request.process)?.close_stdin().await?;
    Ok(Json(json!({})))
}

async fn send_signal(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<SignalRequest>,
) -> Reply<Json<Value>> {
    state.e2b.processes.get(&request.process)?.signal(request.signal.into()).await;
    Ok(Json(json!({})))
}

async fn update(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<UpdateRequest>,
) -> Reply<Json<Value>> {
    let child = state.e2b.processes.get(&request.process)?;
    if let Some(pty) = request.pty {
        child.resize(pty.size())?;
    }
    Ok(Json(json!({})))
}
