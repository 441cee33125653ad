//! One client's WebSocket to a terminal. Control messages are text frames and terminal data is binary.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, close_code};
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use serde_json::json;

use super::{Attached, PtyExit};
use crate::http::websocket::close;

/// A client that reads nothing for this long is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Large messages are split, because the input queue is bounded by its number of entries.
const INPUT_CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitControl {
    /// The client supports an exit message before the close frame.
    Message,
    CloseOnly,
}

/// Sends an error message and closes the socket.
pub async fn reject(mut socket: WebSocket, error: String) {
    let control = json!({ "type": "control", "status": "error", "error": error });
    let _ = tokio::time::timeout(SEND_TIMEOUT, socket.send(Message::Text(control.to_string().into()))).await;
    close(socket, close_code::POLICY, error).await;
}

pub async fn serve(socket: WebSocket, attached: Attached, exit_control: ExitControl) {
    let Attached { mut output, was_slow, mut exited, input } = attached;
    let (mut sink, mut stream) = socket.split();
    // Read and write concurrently, so that input and pings are handled while output is blocked.
    let read_loop = async {
        while let Some(Ok(message)) = stream.next().await {
            let bytes = match message {
                Message::Binary(bytes) => bytes,
                Message::Text(text) => text.into(),
                Message::Ping(_) | Message::Pong(_) => continue,
                Message::Close(_) => break,
            };
            for chunk in bytes.chunks(INPUT_CHUNK_BYTES) {
                if input.send(Bytes::copy_from_slice(chunk)).await.is_err() {
                    // The terminal is closing. The write loop reports that to the client.
                    std::future::pending::<()>().await;
                }
            }
        }
    };
    let write_loop = async {
        let connected = json!({ "type": "control", "status": "connected" }).to_string();
        sink.send(Message::Text(connected.into())).await?;
        while let Some(chunk) = output.recv().await {
            match tokio::time::timeout(SEND_TIMEOUT, sink.send(Message::Binary(chunk))).await {
                Ok(sent) => sent?,
                Err(_) => was_slow.store(true, Ordering::Relaxed),
            }
            if was_slow.load(Ordering::Relaxed) {
                return Ok(None);
            }
        }
        if was_slow.load(Ordering::Relaxed) {
            return Ok(None);
        }
        // The output channel closes only after the exit status is set.
        let exit = exited.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        if let (ExitControl::Message, Some(exit)) = (exit_control, &exit) {
            let mut control = json!({ "type": "control", "status": "exited", "exitCode": exit.code });
            if let Some(reason) = &exit.reason {
                control["exitReason"] = json!(reason);
            }
            sink.send(Message::Text(control.to_string().into())).await?;
        }
        Ok::<_, axum::Error>(exit)
    };
    let result = tokio::select! {
        result = write_loop => result,
        () = read_loop => return,
    };
    let Ok(socket) = stream.reunite(sink) else { return };
    match result {
        Ok(Some(exit)) => close(socket, exit_close_code(&exit), exit_reason(&exit)).await,
        Ok(None) => close(socket, close_code::POLICY, "slow consumer".into()).await,
        Err(_) => {}
    }
}

fn exit_close_code(exit: &PtyExit) -> u16 {
    if exit.code == 0 { close_code::NORMAL } else { close_code::ERROR }
}

fn exit_reason(exit: &PtyExit) -> String {
    let mut reason = json!({ "exitCode": exit.code });
    if let Some(text) = &exit.reason {
        reason["exitReason"] = json!(text);
    }
    reason.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_reason_is_json() {
        let exit = PtyExit { code: 137, reason: Some("SIGKILL".into()) };

        assert_eq!(exit_reason(&exit), r#"{"exitCode":137,"exitReason":"SIGKILL"}"#);
        assert_eq!(exit_close_code(&exit), 1011);
        assert_eq!(exit_reason(&PtyExit { code: 0, reason: None }), r#"{"exitCode":0}"#);
    }
}
