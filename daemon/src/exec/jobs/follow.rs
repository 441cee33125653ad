//! Streams a job's live output, as server-sent events or over a WebSocket that also accepts input.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade, close_code};
use axum::extract::{Path, State};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};

use super::routes::{cursor, frame_json, write_input};
use super::{CursorError, Encoding, Job, JobState};
use crate::http::errors::{ApiError, Params};
use crate::http::websocket::{accept, choose_first_protocol, close};

/// Maximum number of frames per message. Clients reject large messages.
const BATCH_FRAMES_MAX: usize = 64;
/// Keeps proxies from closing the connection while the process is silent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A client that reads nothing for this long is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
const INPUT_BYTES_MAX: usize = 64 * 1024;

/// Server-sent events: `log` for each frame, and `eof` at the end.
pub fn events(job: Arc<Job>, cursor: Option<u64>, encoding: Encoding) -> Response {
    let mut response = Response::new(Body::from_stream(event_stream(job, cursor, encoding)));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

fn event_stream(
    job: Arc<Job>,
    cursor: Option<u64>,
    encoding: Encoding,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    stream::unfold(Some(cursor), move |position| {
        let job = job.clone();
        async move {
            let mut changes = job.log.changes();
            let mut cursor = position?;
            loop {
                changes.borrow_and_update();
                let page = match job.log.page(cursor, BATCH_FRAMES_MAX, encoding) {
                    Ok(page) => page,
                    Err(CursorError::Expired { first_available }) => {
                        let first = first_available.to_string();
                        let message = "the output at this cursor is no longer retained";
                        let warning =
                            json!({ "message": message, "firstAvailableCursor": first, "cursor": first });
                        return Some((Ok(event("warning", &first, &warning)), Some(Some(first_available))));
                    }
                    Err(CursorError::Unknown) => {
                        let end = job.log.end().to_string();
                        let error =
                            json!({ "message": "no such cursor", "cursor": end, "code": "INVALID_CURSOR" });
                        return Some((Ok(event("error", &end, &error)), None));
                    }
                };
                let next = page.next;
                let mut text = Vec::new();
                for frame in page.frames {
                    let id = frame.cursor.to_string();
                    text.extend_from_slice(&event("log", &id, &frame_json(frame, encoding)));
                }
                if page.is_last {
                    text.extend_from_slice(&event(
                        "eof",
                        &next.to_string(),
                        &json!({ "cursor": next.to_string() }),
                    ));
                    return Some((Ok(text.into()), None));
                }
                if !text.is_empty() {
                    return Some((Ok(text.into()), Some(Some(next))));
                }
                cursor = Some(next);
                if tokio::time::timeout(KEEPALIVE_INTERVAL, changes.changed()).await.is_err() {
                    return Some((Ok(Bytes::from_static(b": still there\n\n")), Some(cursor)));
                }
            }
        }
    })
}

fn event(kind: &str, id: &str, data: &Value) -> Bytes {
    format!("event: {kind}\nid: {id}\ndata: {data}\n\n").into()
}

#[derive(Deserialize)]
pub struct AttachQuery {
    cursor: Option<String>,
}

pub async fn attach(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
    Params(query): Params<AttachQuery>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let mut upgrade =
        upgrade.map_err(|_| ApiError::bad_request("this route requires a WebSocket upgrade"))?;
    choose_first_protocol(&mut upgrade);
    let job = state.jobs.find(&id)?;
    let cursor = cursor(query.cursor.as_deref())?;
    let permit = state.sockets.permit()?;
    Ok(accept(upgrade, permit, INPUT_BYTES_MAX, move |socket| serve_socket(socket, job, cursor)))
}

/// Reads and writes concurrently, so that input and pings are handled while output is blocked.
async fn serve_socket(socket: WebSocket, job: Arc<Job>, mut cursor: Option<u64>) {
    let (mut sink, mut stream) = socket.split();
    let read_loop = async {
        while let Some(Ok(message)) = stream.next().await {
            let bytes = match message {
                Message::Binary(bytes) => bytes,
                Message::Text(text) => text.into(),
                Message::Ping(_) | Message::Pong(_) => continue,
                Message::Close(_) => break,
            };
            // If the job has finished or has no stdin, discard the input and keep sending output. Otherwise
            // wait until the process reads it.
            tokio::select! {
                _ = write_input(&job, &bytes, false) => {}
                _ = job.ended() => {}
            }
        }
    };
    let write_loop = async {
        let mut changes = job.log.changes();
        loop {
            changes.borrow_and_update();
            let page = match job.log.page(cursor, BATCH_FRAMES_MAX, Encoding::Base64) {
                Ok(page) => page,
                // The client has fallen behind, so resume from the oldest retained output.
                Err(CursorError::Expired { first_available }) => {
                    cursor = Some(first_available);
                    continue;
                }
                Err(CursorError::Unknown) => return close_code::POLICY,
            };
            let bytes: Vec<u8> = page.frames.into_iter().flat_map(|frame| frame.bytes).collect();
            cursor = Some(page.next);
            let is_caught_up = bytes.is_empty();
            if !is_caught_up {
                let sending = sink.send(Message::Binary(bytes.into()));
                if !matches!(tokio::time::timeout(SEND_TIMEOUT, sending).await, Ok(Ok(()))) {
                    return close_code::POLICY;
                }
            }
            if page.is_last {
                return close_code::NORMAL;
            }
            if is_caught_up && changes.changed().await.is_err() {
                return close_code::AWAY;
            }
        }
    };
    let code = tokio::select! {
        code = write_loop => code,
        () = read_loop => return,
    };
    if let Ok(socket) = stream.reunite(sink) {
        close(socket, code, String::new()).await;
    }
}
