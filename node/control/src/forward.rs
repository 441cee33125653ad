//! Serves the operations and status requests that nodes of other regions forward to this node.

use atoll_api::trace::{SPANS, TraceParent};
use atoll_cluster::routing::forward::{ForwardRequest, ForwardResponse, MAX_FORWARD_BYTES};
use atoll_common::traces;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{read_message, respond};
use futures_util::future::BoxFuture;
use tracing::{Instrument, info_span};

use crate::plane::ControlPlane;

/// Serves one forwarded operation.
pub fn serve_forward(
    control: &ControlPlane,
    trace: Option<TraceParent>,
    mut stream: ByteStream,
) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let ForwardRequest { caller, op } = read_message(&mut stream, MAX_FORWARD_BYTES).await?;
        let span = traces::continued(
            trace,
            || info_span!(target: SPANS, "verb", "otel.name" = op.name(), "otel.kind" = "server"),
        );
        let outcome: ForwardResponse = control.perform_forwarded(&caller, op).instrument(span).await;
        Ok(respond(&mut stream, &outcome).await?)
    })
}

/// Sends the status of this node's region.
pub fn serve_status(control: &ControlPlane, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let () = read_message(&mut stream, MAX_FORWARD_BYTES).await?;
        Ok(respond(&mut stream, &control.cluster_handler.local_status()).await?)
    })
}

/// Sends the state of this node's region for a backup.
pub fn serve_backup(control: &ControlPlane, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    control.cluster_handler.serve_backup(stream)
}

/// Checks whether this node shares another node's backup directory.
pub fn serve_backup_directory(
    control: &ControlPlane,
    stream: ByteStream,
) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(control.cluster_handler.serve_backup_directory(stream))
}

/// Serves a request for a survey of replicas.
pub fn serve_replication(control: &ControlPlane, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    control.cluster_handler.serve_replication(stream)
}

/// Serves a request to lock or unlock a node for its removal.
pub fn serve_removal(control: &ControlPlane, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    control.cluster_handler.serve_removal(stream)
}

/// Responds to a ping, or sends this node's diagnostics.
pub fn serve_diagnostics(control: &ControlPlane, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(control.cluster_handler.serve_diagnostics(stream))
}
