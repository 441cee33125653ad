//! On-demand checkpoints, for users who do not want to wait for the next scheduled one.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_consensus::state::region::SandboxRecord;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, answer, call, read_message};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::Incarnation;
use serde::{Deserialize, Serialize};

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const QUESTION_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Question {
    sandbox_id: SandboxId,
    generation: Generation,
    /// The mark of the last checkpoint.
    mark: Option<u64>,
}

pub struct Saving {
    pub runner: RunnerHandle,
    pub link: Arc<dyn Link>,
}

impl Saving {
    /// Requests a checkpoint. Returns `true` if one is in progress, or `false` if the last checkpoint is
    /// current. The error is a message for the user.
    pub async fn begin(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Result<bool, String> {
        let placement = record.placement;
        let mark =
            record.storage.checkpoint.as_ref().map(|checkpoint| checkpoint.mark).filter(|mark| *mark > 0);
        let question = Question { sandbox_id, generation: placement.generation, mark };
        if placement.node_id == self.link.local_node() {
            return self.here(question).await;
        }
        self.there(placement.node_id, question).await
    }

    async fn there(&self, node_id: NodeId, question: Question) -> Result<bool, String> {
        let asked: Result<Result<bool, String>, _> =
            call(self.link.as_ref(), node_id, StreamHeader::Checkpoint, &question, ANSWER_WITHIN).await;
        asked.unwrap_or_else(|error| Err(format!("its node was not reached: {error}")))
    }

    pub async fn serve(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let question: Question = read_message(&mut stream, QUESTION_BYTES_MAX).await?;
        Ok(answer(&mut stream, &self.here(question).await).await?)
    }

    async fn here(&self, Question { sandbox_id, generation, mark }: Question) -> Result<bool, String> {
        let incarnation = Incarnation { sandbox_id, generation };
        self.runner.save(incarnation, mark).await.map_err(|error| error.to_string())
    }
}
