//! Streams a command's log over a WebSocket.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, close_code};
use bytes::Bytes;
use futures_util::stream::SplitSink;
use futures_util::{SinkExt, StreamExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::Command;
use super::log::safe_prefix_len;
use super::sdk::FlowControl;
use crate::http::websocket::close;

/// A follower that reads nothing for this long is disconnected.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum size of a log frame. Some SDKs take quadratic time to parse a frame.
const FRAME_BYTES_MAX: usize = 4096;
/// Maximum unacknowledged bytes with [`FlowControl::Pings`]. aiohttp stops reading at 128 KiB.
const WINDOW_BYTES: u64 = 112 * 1024;
const PING_INTERVAL_BYTES: u64 = WINDOW_BYTES / 4;
/// aiohttp adds this to the size of each queued message.
const FRAME_OVERHEAD_BYTES: u64 = 128;

/// Streams the log from the start, and closes with code 1000 after the command's last output. Reads
/// concurrently, so that pings are handled even under heavy output.
pub async fn send_log(socket: WebSocket, command: Arc<Command>, flow_control: FlowControl) {
    let (sink, mut stream) = socket.split();
    let mut follower =
        Follower { sink, flow_control, sent: 0, pinged: 0, acknowledged: watch::Sender::new(0) };
    let acknowledged = follower.acknowledged.clone();
    let read_loop = async {
        while let Some(Ok(message)) = stream.next().await {
            if let Message::Pong(payload) = message
                && let Ok(bytes) = payload[..].try_into()
            {
                acknowledged.send_replace(u64::from_be_bytes(bytes));
            }
        }
    };
    let code = tokio::select! {
        code = follower.follow(&command) => code,
        () = read_loop => return,
    };
    if let Ok(socket) = stream.reunite(follower.sink) {
        close(socket, code, String::new()).await;
    }
}

struct Follower {
    sink: SplitSink<WebSocket, Message>,
    flow_control: FlowControl,
    /// The bytes that count toward the window.
    sent: u64,
    /// The value of `sent` in the last ping.
    pinged: u64,
    /// The value of `sent` in the last pong.
    acknowledged: watch::Sender<u64>,
}

impl Follower {
    /// Returns the close code.
    async fn follow(&mut self, command: &Command) -> u16 {
        let (mut length, mut exit_code) = (command.log.watch_length(), command.watch_exit_code());
        let mut offset = 0;
        loop {
            // Check for exit before reading the length, so that no final output is missed.
            let has_ended = exit_code.borrow_and_update().is_some();
            let end = *length.borrow_and_update();
            while offset < end {
                let Ok(chunk) = command.log.read_at(offset).await else { return close_code::ERROR };
                offset += chunk.len() as u64;
                if !matches!(timeout(FOLLOWER_TIMEOUT, self.send(chunk.into())).await, Ok(Ok(()))) {
                    return close_code::POLICY;
                }
            }
            if has_ended && *length.borrow() == offset {
                // A client whose ping fails on a closed connection discards its unread messages.
                let all_read = timeout(FOLLOWER_TIMEOUT, self.wait_until_read(self.sent)).await;
                return if matches!(all_read, Ok(Ok(()))) { close_code::NORMAL } else { close_code::POLICY };
            }
            // The channels cannot close, because `command` owns the senders.
            tokio::select! {
                _ = length.changed() => {}
                _ = exit_code.changed(), if !has_ended => {}
            }
        }
    }

    async fn send(&mut self, mut chunk: Bytes) -> Result<(), axum::Error> {
        while !chunk.is_empty() {
            let frame = chunk.split_to(safe_prefix_len(&chunk, FRAME_BYTES_MAX));
            if self.flow_control == FlowControl::Pings {
                self.sent += frame.len() as u64 + FRAME_OVERHEAD_BYTES;
            }
            self.sink.feed(Message::Binary(frame)).await?;
            if self.sent - self.pinged >= PING_INTERVAL_BYTES {
                self.ping().await?;
            }
            self.wait_until_read(self.sent.saturating_sub(WINDOW_BYTES)).await?;
        }
        self.sink.flush().await
    }

    async fn wait_until_read(&mut self, bytes: u64) -> Result<(), axum::Error> {
        if self.pinged < bytes {
            self.ping().await?;
        }
        // The channel cannot close, because `self` owns a sender.
        let _ = self.acknowledged.subscribe().wait_for(|acknowledged| *acknowledged >= bytes).await;
        Ok(())
    }

    async fn ping(&mut self) -> Result<(), axum::Error> {
        self.pinged = self.sent;
        self.sink.send(Message::Ping(self.sent.to_be_bytes().to_vec().into())).await
    }
}
