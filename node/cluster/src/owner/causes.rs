//! Makes what an owner does for a new sandbox part of the trace of the request that asked for it. The region's state has no place for traces, so
//! the node that creates the sandbox tells the owner directly, while it proposes the placement. Best effort: a word that is late or lost only makes
//! the trace shorter.
//!
//!   creator ── CreateSandbox ──▶ Raft ──▶ owner's replica ─▶ runner: create, start
//!      └────── Cause stream, open until the create is answered ──▶ owner notes the trace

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

/// Keep it until the sandbox is made. `None` if the request is not traced.
#[must_use]
pub struct Told(#[expect(dead_code, reason = "ends when dropped")] Option<AbortOnDropHandle<()>>);

/// Tells the node that a command makes the owner of a sandbox. Does not wait for it.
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
            // The owner notes the trace for as long as the stream is open.
            Ok(_open) => std::future::pending().await,
            Err(error) => debug!(%node_id, %error, "the owner does not know the trace"),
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
