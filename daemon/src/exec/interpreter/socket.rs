//! The WebSocket of one run. The first message is the request, output frames follow, and the close code
//! reports the outcome:
//!
//! - 1000: the code ran, even if it failed or was interrupted.
//! - 1002: the first message is not a valid request.
//! - 1008: rejected because of an unknown context, a full queue or a slow client.
//! - 1011: the interpreter could not be started, or died.
//! - 4008: the run timed out.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, close_code};
use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;

use super::{InterpreterState, Language, RunEnd, RunEvent, RunRequest};
use crate::exec::request_env::checked_envs;
use crate::http::websocket::close;

/// Larger programs are rejected, and should be uploaded as files.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that reads nothing for this long is disconnected, and its run is cancelled.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

const TIMED_OUT: u16 = 4008;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    code: String,
    context_id: Option<String>,
    envs: Option<HashMap<String, String>>,
    /// Timeout in seconds. Defaults to [`DEFAULT_TIMEOUT`]; 0 disables it.
    timeout: Option<f64>,
}

struct Close {
    code: u16,
    reason: String,
}

impl Close {
    fn new(code: u16, reason: impl Into<String>) -> Close {
        Close { code, reason: reason.into() }
    }
}

impl From<RunEnd> for Close {
    fn from(end: RunEnd) -> Close {
        match end {
            RunEnd::Done => Close::new(close_code::NORMAL, ""),
            RunEnd::TimedOut => {
                Close::new(TIMED_OUT, "execution timed out and was interrupted; raise the timeout")
            }
            RunEnd::TimedOutAndKilled => {
                let reason = "execution timed out and the interpreter was killed; the context's variables are lost; raise the timeout";
                Close::new(TIMED_OUT, reason)
            }
            RunEnd::Died(reason) => Close::new(close_code::ERROR, reason),
            RunEnd::Deleted => Close::new(close_code::POLICY, "the context was deleted"),
        }
    }
}

pub async fn serve(mut socket: WebSocket, state: Arc<InterpreterState>) {
    let request = tokio::time::timeout(REQUEST_TIMEOUT, first_message(&mut socket)).await;
    let close_with = match request {
        Ok(Some(Ok(request))) => match submit(&state, request) {
            Ok(events) => return stream_events(socket, events).await,
            Err(close) => close,
        },
        Ok(Some(Err(close))) => close,
        Ok(None) => return,
        Err(_) => Close::new(close_code::POLICY, "no request was received"),
    };
    close(socket, close_with.code, close_with.reason).await;
}

/// Reads the request. Returns `None` if the client has disconnected.
async fn first_message(socket: &mut WebSocket) -> Option<Result<Request, Close>> {
    loop {
        let request = match socket.recv().await? {
            Ok(Message::Text(text)) => serde_json::from_str(&text),
            Ok(Message::Binary(bytes)) => serde_json::from_slice(&bytes),
            Ok(Message::Ping(_) | Message::Pong(_)) => continue,
            Ok(Message::Close(_)) => return None,
            // This includes oversized messages.
            Err(error) => return Some(Err(Close::new(close_code::SIZE, error.to_string()))),
        };
        return Some(
            request.map_err(|error| Close::new(close_code::PROTOCOL, format!("invalid request: {error}"))),
        );
    }
}

fn submit(
    state: &Arc<InterpreterState>,
    request: Request,
) -> Result<tokio::sync::mpsc::Receiver<RunEvent>, Close> {
    let reject = |error: &dyn std::fmt::Display| Close::new(close_code::POLICY, error.to_string());
    let envs = checked_envs(request.envs).map_err(|error| reject(&error))?;
    let timeout = match request.timeout {
        None => Some(DEFAULT_TIMEOUT),
        Some(0.0) => None,
        Some(seconds) if seconds > 0.0 && seconds <= f64::from(u32::MAX) => {
            Some(Duration::from_secs_f64(seconds))
        }
        Some(_) => return Err(reject(&"timeout must be a number of seconds")),
    };
    let params = RunRequest { code: request.code, envs, cwd: None, timeout, report_results: false };
    let events =
        state.interpreters.submit(&state.sandbox, Language::default(), request.context_id.as_deref(), params);
    events.map_err(|error| reject(&error))
}

/// Streams a run's events to the client. Reads concurrently, to respond to pings and detect a disconnect. A
/// disconnect drops `events`, which cancels the run.
async fn stream_events(socket: WebSocket, mut events: tokio::sync::mpsc::Receiver<RunEvent>) {
    let (mut sink, mut stream) = socket.split();
    let read_loop = async {
        while let Some(Ok(message)) = stream.next().await {
            if let Message::Close(_) = message {
                break;
            }
        }
    };
    let write_loop = async {
        loop {
            let frame = match events.recv().await {
                Some(RunEvent::Frame(frame)) => frame,
                Some(RunEvent::RunEnd(end)) => return Some(end.into()),
                None => return Some(RunEnd::Deleted.into()),
            };
            let text = serde_json::to_string(&frame).expect("a struct of strings is always JSON");
            match tokio::time::timeout(SLOW_CLIENT_TIMEOUT, sink.send(Message::Text(text.into()))).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return None,
                Err(_) => return Some(Close::new(close_code::POLICY, "slow consumer")),
            }
        }
    };
    let end = tokio::select! {
        end = write_loop => end,
        () = read_loop => None,
    };
    drop(events);
    if let (Some(end), Ok(socket)) = (end, stream.reunite(sink)) {
        close(socket, end.code, end.reason).await;
    }
}
