//! Shared WebSocket support: the connection limit, subprotocol negotiation and reliable closing.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::errors::ApiError;
use super::waiters::Waiter;
use crate::utf8::floor_char_boundary;

/// Maximum number of open WebSockets across all routes. Upgraded connections no longer count towards the HTTP
/// connection limit.
const OPEN_MAX: usize = 512;
/// Allocated per socket; the default is sixteen times larger. The buffer grows for longer messages.
const READ_BUFFER_BYTES: usize = 8 * 1024;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The protocol's limit for a close reason.
const REASON_BYTES_MAX: usize = 123;

/// Limits the number of open WebSockets.
pub struct SocketLimiter(Arc<Semaphore>);

/// Held for as long as the WebSocket is open.
pub struct SocketPermit {
    _permit: OwnedSemaphorePermit,
    _waiter: Option<Waiter>,
}

impl SocketPermit {
    /// Keeps `waiter` for as long as the WebSocket is open.
    pub fn with_waiter(self, waiter: Option<Waiter>) -> SocketPermit {
        SocketPermit { _waiter: waiter, ..self }
    }
}

impl Default for SocketLimiter {
    fn default() -> SocketLimiter {
        SocketLimiter(Arc::new(Semaphore::new(OPEN_MAX)))
    }
}

impl SocketLimiter {
    pub fn permit(&self) -> Result<SocketPermit, ApiError> {
        let permit = self.0.clone().try_acquire_owned();
        let limit_error = |_| {
            ApiError::conflict(format!(
                "this sandbox has {OPEN_MAX} WebSockets open: close one, then try again"
            ))
        };
        Ok(SocketPermit { _permit: permit.map_err(limit_error)?, _waiter: None })
    }
}

pub fn accept<F: Future<Output = ()> + Send + 'static>(
    upgrade: WebSocketUpgrade,
    permit: SocketPermit,
    message_bytes_max: usize,
    handler: impl FnOnce(WebSocket) -> F + Send + 'static,
) -> Response {
    upgrade
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(message_bytes_max)
        .max_frame_size(message_bytes_max)
        .on_upgrade(async move |socket| {
            let _permit = permit;
            handler(socket).await;
        })
}

/// Selects the first offered subprotocol. Some clients offer one only to report their version, but fail the
/// handshake if none is selected.
pub fn choose_first_protocol(upgrade: &mut WebSocketUpgrade) {
    let first = upgrade.requested_protocols().next().cloned();
    if let Some(first) = first {
        upgrade.set_selected_protocol(first);
    }
}

pub async fn close(mut socket: WebSocket, code: u16, mut reason: String) {
    reason.truncate(floor_char_boundary(&reason, REASON_BYTES_MAX));
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
        socket.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await?;
        // Wait for the client's close frame. Dropping the socket earlier may lose the last bytes.
        while let Some(Ok(_)) = socket.recv().await {}
        Ok::<_, axum::Error>(())
    })
    .await;
}
