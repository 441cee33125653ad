//! Connects to this node's sandboxes, records their activity and gates their replies. Every connection passes through
//! here, whichever node and listener accepted it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use atoll_api::access::{Target, WEB_TERMINAL_PORT};
use atoll_api::ids::{Generation, SandboxId};
use atoll_daemon_client::{Limits, Request};
use atoll_mesh::dial::{ByteStream, DIAL_DEADLINE_MS, IdleTimer};
use atoll_reconciler::{RunnerDialError, RunnerHandle};
use atoll_runtime::Incarnation;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::owner::reply_gate::{ReplyGate, Writes};
use crate::routing::activity::Activity;
use crate::routing::gated_stream::GatedStream;

/// Minimum interval between activity updates for one connection.
const TOUCH_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter than the dial deadline, so that the client learns that the port is closed.
const SERVICE_PORT_TIMEOUT: Duration = Duration::from_millis(DIAL_DEADLINE_MS - 1_000);
const SERVICE_PORT_LIMITS: Limits = Limits { timeout: SERVICE_PORT_TIMEOUT, body_bytes_max: 4096 };

#[derive(Clone)]
pub struct LocalSandboxes {
    pub runner: RunnerHandle,
    pub activity: Arc<Activity>,
    /// `None` if the runtime takes no restore points.
    pub gate: Option<Arc<ReplyGate>>,
}

impl LocalSandboxes {
    pub async fn dial(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        target: Target,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, RunnerDialError> {
        let mut dialled = self.runner.dial(sandbox_id, generation, target).await;
        if let Target::Port(port) = target
            && matches!(dialled, Err(RunnerDialError::PortClosed))
            && Box::pin(self.wait_for_service(sandbox_id, generation, port)).await
        {
            dialled = self.runner.dial(sandbox_id, generation, target).await;
        }
        let mut stream: ByteStream = Box::new(dialled?);
        if let Some(gate) = &self.gate {
            let writes = match target {
                Target::Daemon | Target::Port(WEB_TERMINAL_PORT) => Writes::All,
                Target::Port(_) => Writes::Synced,
            };
            let passage = gate.passage(Incarnation { sandbox_id, generation }, writes);
            stream = Box::new(GatedStream::new(stream, passage.ok_or(RunnerDialError::NotHere)?));
        }
        if idle_timer == IdleTimer::Ignore {
            return Ok(stream);
        }
        if !self.activity.admit(sandbox_id).await {
            drop(stream);
            return Box::pin(self.dial(sandbox_id, generation, target, idle_timer)).await;
        }
        let activity = self.activity.clone();
        Ok(Box::new(TrackedStream { stream, sandbox_id, activity, touched_at: Instant::now() }))
    }

    /// Waits for a service to open `port`, and returns whether it did. The daemon refuses immediately if no
    /// service has that port. Only the daemon knows the services that are declared in files.
    async fn wait_for_service(&self, sandbox_id: SandboxId, generation: Generation, port: u16) -> bool {
        let opened = async {
            let daemon = self.runner.dial(sandbox_id, generation, Target::Daemon).await.ok()?;
            Request::get(&format!("/service-ports/{port}"), SERVICE_PORT_LIMITS)
                .text(Box::new(daemon))
                .await
                .ok()
        };
        matches!(tokio::time::timeout(SERVICE_PORT_TIMEOUT, opened).await, Ok(Some(_)))
    }
}

/// A stream that records sandbox activity whenever bytes are transferred.
struct TrackedStream {
    stream: ByteStream,
    sandbox_id: SandboxId,
    activity: Arc<Activity>,
    touched_at: Instant,
}

impl TrackedStream {
    fn touch(&mut self) {
        if self.touched_at.elapsed() >= TOUCH_INTERVAL {
            self.touched_at = Instant::now();
            self.activity.touch(self.sandbox_id);
        }
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.touch();
        }
        polled
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        if matches!(polled, Poll::Ready(Ok(1..))) {
            self.touch();
        }
        polled
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
