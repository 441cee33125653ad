//! Asks a node to wait for the files that its sandboxes have written to bucket mounts.

use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_runtime::PendingUploads;
pub use atoll_runtime::UploadScope;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::Owner;
use super::moves::LocalMover;

/// The time for a response, in addition to the requested wait.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_REQUEST_BYTES: usize = 64 * 1024;

/// The volumes whose buckets lack files, each with a description for the user, or the reason why that is unknown.
pub type Backlogs = Result<Vec<(SandboxId, String)>, String>;

#[derive(Serialize, Deserialize)]
struct Request {
    scope: UploadScope,
    timeout: Duration,
}

/// Waits for the uploads of a node, which may be this one. Requires [`atoll_consensus::ClusterGroup::is_upgraded`].
pub fn wait_for_uploads(
    link: &dyn Link,
    node_id: NodeId,
    scope: UploadScope,
    timeout: Duration,
) -> BoxFuture<'_, Backlogs> {
    Box::pin(async move {
        let request = Request { scope, timeout };
        let response = call(link, node_id, StreamHeader::BucketUploads, &request, timeout + RESPONSE_TIMEOUT);
        response.await.unwrap_or_else(|error| Err(error.to_string()))
    })
}

pub fn serve_bucket_uploads(local: &LocalMover, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let Request { scope, timeout } = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        let backlogs = match local.get() {
            Some(mover) => mover.owner.wait_for_uploads(scope, timeout).await,
            None => Err("the node is still starting".to_owned()),
        };
        Ok(respond(&mut stream, &backlogs).await?)
    })
}

impl Owner {
    /// Ignores deleted volumes, so that deleting a volume gives up its pending uploads.
    pub(super) async fn wait_for_uploads(&self, scope: UploadScope, timeout: Duration) -> Backlogs {
        if self.cluster.read(|state| state.buckets.is_empty()) {
            return Ok(Vec::new());
        }
        let pending =
            self.runner.wait_for_uploads(scope, timeout).await.map_err(|error| error.to_string())?;
        Ok(self.cluster.read(|state| {
            let node = state.nodes.get(&self.me).map_or("its node", |node| &node.name);
            let of_volume = |pending: &PendingUploads| {
                Some((pending.volume, describe(pending, &state.buckets.get(&pending.volume)?.name, node)))
            };
            pending.iter().filter_map(of_volume).collect()
        }))
    }
}

fn describe(pending: &PendingUploads, name: &str, node: &str) -> String {
    let files =
        if pending.files == 1 { "1 file is".to_owned() } else { format!("{} files are", pending.files) };
    let cause =
        pending.last_error.as_ref().map(|error| format!(" (last error: {error})")).unwrap_or_default();
    let outlook = match pending.is_retrying {
        true => "the upload continues",
        false => "the upload continues when a sandbox on that node mounts the volume",
    };
    format!("volume {name}: {files} only on {node} and not yet in the bucket{cause}; {outlook}")
}
