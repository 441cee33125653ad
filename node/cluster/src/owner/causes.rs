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
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::region::RegionCommand;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, write_message};
use atoll_ops::OP_DEADLINE_MS;
use atoll_reconciler::Causes;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, debug, info_span};

const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
const CAUSE_BYTES_MAX: usize = 1024;

#[derive(Debug, Serialize, Deserialize)]
struct Cause {
    sandbox_id: SandboxId,
    trace: TraceParent,
}

/// Hold this guard until the sandbox is created. Contains `None` if the request is not traced.
#[must_use]
pub struct Told(#[expect(dead_code, reason = "aborts the task on drop")] Option<AbortOnDropHandle<()>>);

/// Sends the current trace context, in the background, to the node on which `command` places a sandbox.
pub fn tell(cluster: &ClusterGroup, link: &Arc<dyn Link>, node_id: NodeId, command: &RegionCommand) -> Told {
    let sandbox_id = match command {
        RegionCommand::CreateSandbox { sandbox_id, .. } | RegionCommand::ForkSandbox { sandbox_id, .. } => {
            *sandbox_id
        }
        _ => return Told(None),
    };
    let Some(trace) = traces::current() else { return Told(None) };
    if !cluster.supports(Feature::Traces) {
        return Told(None);
    }
    let link = link.clone();
    let telling = async move {
        let told = async {
            let mut stream = link.open(node_id, StreamHeader::Cause, CONNECT_DEADLINE).await?;
            write_message(&mut stream, &Cause { sandbox_id, trace }).await?;
            anyhow::Ok(stream)
        };
        match told.await {
            // The owner keeps the trace context for as long as the stream is open.
            Ok(_open) => std::future::pending().await,
            Err(error) => debug!(%node_id, %error, "cannot send the trace context to the owner"),
        }
    };
    Told(Some(AbortOnDropHandle::new(tokio::spawn(telling))))
}

pub async fn serve_cause(causes: &Causes, mut stream: ByteStream) -> anyhow::Result<()> {
    let Cause { sandbox_id, trace } = read_message(&mut stream, CAUSE_BYTES_MAX).await?;
    let span = traces::continued(
        Some(trace),
        || info_span!(target: SPANS, "make sandbox", "otel.kind" = "server", "atoll.sandbox.id" = %sandbox_id),
    );
    let noted = causes.note(sandbox_id, span.clone());
    let made = async {
        let _noted = noted;
        let _ended = stream.read_u8().await;
    };
    let _ = tokio::time::timeout(Duration::from_millis(OP_DEADLINE_MS), made.instrument(span)).await;
    Ok(())
}
