//! Connects a WebSocket to a terminal. A JSON size message resizes the terminal, and any other message is
//! input. Output is sent as text.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, close_code};
use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;

use crate::child::tty::Size;
use crate::exec::pty::{Attached, PtyExit, PtyState, Terminal, routes};
use crate::http::errors::ApiError;
use crate::http::websocket::close;
use crate::utf8::Decoder;

/// Maximum size of a client message.
pub const INPUT_BYTES_MAX: usize = 64 * 1024;
/// A browser that reads nothing for this long is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Resize {
    rows: u16,
    cols: u16,
}

/// Deletes the terminal and kills its processes when the page disconnects.
struct TerminalGuard {
    state: Arc<PtyState>,
    terminal: Arc<Terminal>,
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        // The shell may already have exited.
        let _ = self.state.terminals.delete(&self.terminal.id);
    }
}

pub async fn serve(socket: WebSocket, state: Arc<PtyState>) {
    let id = format!("web-terminal-{}", uuid::Uuid::new_v4().simple());
    let open = async {
        let terminal = routes::create_default(&state, id).await?;
        let opened = TerminalGuard { state: state.clone(), terminal };
        let attached = state.terminals.attach(&opened.terminal, &state.sandbox.launcher).await?;
        Ok::<_, ApiError>((opened, attached))
    };
    match open.await {
        Ok((opened, attached)) => forward(socket, &opened.terminal, attached).await,
        Err(error) => close(socket, close_code::ERROR, error.to_string()).await,
    }
}

async fn forward(socket: WebSocket, terminal: &Terminal, attached: Attached) {
    let Attached { mut output, was_slow, mut exited, input } = attached;
    let (mut sink, mut stream) = socket.split();
    let read_loop = async {
        while let Some(Ok(message)) = stream.next().await {
            let bytes = match message {
                Message::Text(text) => match serde_json::from_str(&text) {
                    Ok(Resize { rows, cols }) => {
                        let _ = terminal.resize(Size::clamped(cols, rows));
                        continue;
                    }
                    Err(_) => text.into(),
                },
                Message::Binary(bytes) => bytes,
                Message::Ping(_) | Message::Pong(_) => continue,
                Message::Close(_) => break,
            };
            if input.send(bytes).await.is_err() {
                // The terminal is closing. The write loop reports that to the client.
                std::future::pending::<()>().await;
            }
        }
    };
    let write_loop = async {
        let mut decoder = Decoder::default();
        while let Some(chunk) = output.recv().await {
            let text = decoder.decode(&chunk);
            if text.is_empty() {
                continue;
            }
            match tokio::time::timeout(SEND_TIMEOUT, sink.send(Message::Text(text.into()))).await {
                Ok(Ok(())) if !was_slow.load(Ordering::Relaxed) => {}
                Ok(Err(_)) => return None,
                Ok(Ok(())) | Err(_) => return Some((close_code::POLICY, "slow consumer".to_owned())),
            }
        }
        if was_slow.load(Ordering::Relaxed) {
            return Some((close_code::POLICY, "slow consumer".to_owned()));
        }
        let exit = exited.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone())?;
        Some((close_code::NORMAL, close_reason(&exit)))
    };
    let end = tokio::select! {
        end = write_loop => end,
        () = read_loop => None,
    };
    if let (Some((code, reason)), Ok(socket)) = (end, stream.reunite(sink)) {
        close(socket, code, reason).await;
    }
}

fn close_reason(exit: &PtyExit) -> String {
    match exit.code {
        0 => "the shell has ended".to_owned(),
        code => format!("the shell has ended with code {code}"),
    }
}
