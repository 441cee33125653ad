//! On-demand checkpoints, for users who do not want to wait for the next scheduled one.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_consensus::state::region::SandboxRecord;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::Incarnation;
use serde::{Deserialize, Serialize};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct CheckpointRequest {
    sandbox_id: SandboxId,
    generation: Generation,
    /// The mark of the last checkpoint.
    mark: Option<u64>,
}

pub struct CheckpointTrigger {
    pub runner: RunnerHandle,
    pub link: Arc<dyn Link>,
}

impl CheckpointTrigger {
    /// Requests a checkpoint. Returns `true` if one is in progress, or `false` if the last checkpoint is
    /// current. The error is a message for the user.
    pub async fn trigger(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Result<bool, String> {
        let placement = record.placement;
        let mark = record.storage.checkpoint.as_ref().and_then(|checkpoint| checkpoint.mark);
        let request = CheckpointRequest { sandbox_id, generation: placement.generation, mark };
        if placement.node_id == self.link.local_node() {
            return self.trigger_local(request).await;
        }
        self.trigger_remote(placement.node_id, request).await
    }

    async fn trigger_remote(&self, node_id: NodeId, request: CheckpointRequest) -> Result<bool, String> {
        let result: Result<Result<bool, String>, _> =
            call(self.link.as_ref(), node_id, StreamHeader::Checkpoint, &request, REQUEST_TIMEOUT).await;
        result.unwrap_or_else(|error| Err(format!("its node was not reached: {error}")))
    }

    pub async fn serve(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let request: CheckpointRequest = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        Ok(respond(&mut stream, &self.trigger_local(request).await).await?)
    }

    async fn trigger_local(
        &self,
        CheckpointRequest { sandbox_id, generation, mark }: CheckpointRequest,
    ) -> Result<bool, String> {
        let incarnation = Incarnation { sandbox_id, generation };
        self.runner.save(incarnation, mark).await.map_err(|error| error.to_string())
    }
}
