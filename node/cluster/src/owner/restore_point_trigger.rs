//! Asks the owner of a sandbox or volume for an immediate restore point.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{Generation, SandboxId};
use atoll_consensus::state::region::SandboxRecord;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::{Flush, Incarnation, RuntimeError};
use serde::{Deserialize, Serialize};

use super::assignments::restore_point_ms;
use super::diff_marks::DiffMarks;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct RestorePointRequest {
    sandbox_id: SandboxId,
    generation: Generation,
    /// The mark of the last restore point, if that is enough for an unchanged disk.
    mark: Option<u64>,
    restore_point_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_for_diff: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_for_reply: bool,
    #[serde(default)]
    flush: Flush,
}

impl RestorePointRequest {
    fn incarnation(&self) -> Incarnation {
        Incarnation { sandbox_id: self.sandbox_id, generation: self.generation }
    }
}

/// An owner's response to a request for a restore point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scheduled {
    /// Restore points with this time or a later one have every change made before the request.
    DueAt(u64),
    /// The restore point is saved, and the disk has not changed since.
    Unchanged,
    /// The runtime takes no restore points.
    Unsupported,
    /// The owner has not created the disk yet, or has lost it.
    NoDisk,
}

/// Why a request has failed. The messages are for the user.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("its node was not reached: {0}")]
    Unreached(String),
    #[error("{0}")]
    Refused(String),
}

/// Why a restore point is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Save,
    /// Like [`Purpose::Save`], but the request fails if a virtual machine does not flush its writes.
    FlushedSave,
    /// The restore point is only read, and stays out of the sandbox's automatic history.
    Diff,
    /// A reply waits for the restore point, which enters the automatic history only at the usual intervals.
    Reply,
}

pub struct RestorePointTrigger {
    pub runner: RunnerHandle,
    pub link: Arc<dyn Link>,
    pub diff_marks: Arc<DiffMarks>,
}

impl RestorePointTrigger {
    /// Requests a restore point, unless the disk is unchanged since [`SandboxRecord::saved_mark`].
    pub async fn request(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        saved_mark: Option<u64>,
        purpose: Purpose,
    ) -> Result<Scheduled, RequestError> {
        let owner = record.placement.node_id;
        let request = RestorePointRequest {
            sandbox_id,
            generation: record.placement.generation,
            mark: saved_mark,
            restore_point_ms: restore_point_ms(record),
            is_for_diff: purpose == Purpose::Diff,
            is_for_reply: purpose == Purpose::Reply,
            flush: match purpose {
                Purpose::FlushedSave | Purpose::Reply => Flush::Required,
                Purpose::Save | Purpose::Diff => Flush::BestEffort,
            },
        };
        let response = match owner == self.link.local_node() {
            true => self.schedule(request).await,
            false => call(self.link.as_ref(), owner, StreamHeader::RestorePoint, &request, REQUEST_TIMEOUT)
                .await
                .map_err(|error| RequestError::Unreached(error.to_string()))?,
        };
        response.map_err(RequestError::Refused)
    }

    pub async fn serve(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let request = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        Ok(respond(&mut stream, &self.schedule(request).await).await?)
    }

    async fn schedule(&self, request: RestorePointRequest) -> Result<Scheduled, String> {
        match self.runner.has_changed(request.incarnation(), request.mark, request.flush).await {
            Ok(true) => {}
            Ok(false) if request.mark.is_some() => return Ok(Scheduled::Unchanged),
            // Without a mark, any runtime with checkpoints reports changes.
            Ok(false) => return Ok(Scheduled::Unsupported),
            // The disk of an earlier restore point is gone, which the request reports as a failure.
            Err(RuntimeError::NotFound) if request.mark.is_some() => {}
            Err(RuntimeError::NotFound) => return Ok(Scheduled::NoDisk),
            Err(error) => return Err(error.to_string()),
        }
        if request.is_for_diff {
            self.diff_marks.request(request.sandbox_id);
        }
        if request.is_for_reply {
            self.diff_marks.for_reply.lock().insert(request.sandbox_id);
        }
        let due_ms = self.runner.request_checkpoint(request.incarnation(), request.restore_point_ms).await;
        due_ms.map(Scheduled::DueAt).map_err(|error| error.to_string())
    }
}
