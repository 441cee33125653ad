//! Propagates the trace context of a create request to the sandbox's owner.
//!
//! The region state does not store trace context, so the creating node sends it directly on a separate stream
//! while it proposes the placement. The stream stays open until the request completes. This is best effort: a
//! late or lost message only shortens the trace.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::trace::{SPANS, TraceParent};
use atoll_common::traces;
use atoll_consensus::state::region::RegionCommand;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, write_message};
use atoll_ops::OP_TIMEOUT_MS;
use atoll_reconciler::ParentSpans;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, debug, info_span};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_MESSAGE_BYTES: usize = 1024;

#[derive(Debug, Serialize, Deserialize)]
struct TraceMessage {
    sandbox_id: SandboxId,
    trace: TraceParent,
}

/// Hold this guard until the sandbox is created. Contains `None` if the request is not traced.
#[must_use]
pub struct PropagationGuard(
    #[expect(dead_code, reason = "aborts the task on drop")] Option<AbortOnDropHandle<()>>,
);

/// Sends the current trace context, in the background, to the node on which `command` places a sandbox.
pub fn propagate(link: &Arc<dyn Link>, node_id: NodeId, command: &RegionCommand) -> PropagationGuard {
    let sandbox_id = match command {
        RegionCommand::CreateSandbox { sandbox_id, .. } | RegionCommand::ForkSandbox { sandbox_id, .. } => {
            *sandbox_id
        }
        _ => return PropagationGuard(None),
    };
    let Some(trace) = traces::current() else { return PropagationGuard(None) };
    let link = link.clone();
    let task = async move {
        let send = async {
            let mut stream = link.open(node_id, StreamHeader::Cause, CONNECT_TIMEOUT).await?;
            write_message(&mut stream, &TraceMessage { sandbox_id, trace }).await?;
            anyhow::Ok(stream)
        };
        match send.await {
            // The owner keeps the trace context for as long as the stream is open.
            Ok(_open) => std::future::pending().await,
            Err(error) => debug!(%node_id, %error, "cannot send the trace context to the owner"),
        }
    };
    PropagationGuard(Some(AbortOnDropHandle::new(tokio::spawn(task))))
}

pub async fn serve_trace_context(causes: &ParentSpans, mut stream: ByteStream) -> anyhow::Result<()> {
    let TraceMessage { sandbox_id, trace } = read_message(&mut stream, MAX_MESSAGE_BYTES).await?;
    let span = traces::continued(
        Some(trace),
        || info_span!(target: SPANS, "make sandbox", "otel.kind" = "server", "atoll.sandbox.id" = %sandbox_id),
    );
    let guard = causes.register(sandbox_id, span.clone());
    let closed = async {
        let _guard = guard;
        let _eof = stream.read_u8().await;
    };
    let _ = tokio::time::timeout(Duration::from_millis(OP_TIMEOUT_MS), closed.instrument(span)).await;
    Ok(())
}
