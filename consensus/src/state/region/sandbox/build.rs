//! Sandboxes that wait for their image to be built from a Dockerfile. The catalogue tracks the build, and the
//! region's state tracks the waiting sandboxes.
//!
//! ```text
//!  CreateUnbuilt ─▶ Pending, no image ── ReportBuild ─┬ Built ──▶ Pending; the owner starts it
//!                                                     └ Failed ─▶ Failed permanently
//! ```

use atoll_api::ids::{ImageRef, SandboxId, SnapshotId};
use atoll_api::sandbox::{Phase, SandboxSpec};
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::scheduling::queue::InitialPlacement;
use crate::state::region::{Disk, NewSandbox, RegionRejection, RegionState, SandboxRecord};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildOutcome {
    /// `user` and `entrypoint` are the image's defaults, used if the create request omitted them.
    Built {
        image: ImageRef,
        user: String,
        entrypoint: Vec<String>,
    },
    Failed {
        reason: String,
    },
}

impl RegionState {
    pub(crate) fn create_unbuilt(
        &mut self,
        sandbox_id: SandboxId,
        snapshot_id: SnapshotId,
        sandbox: NewSandbox,
        initial: InitialPlacement,
        now_ms: u64,
    ) -> ApplyResult {
        if let Some(record) = self.sandboxes.get(&sandbox_id) {
            let is_duplicate =
                record.origin.build == Some(snapshot_id) && record.matches_build_request(sandbox);
            return if is_duplicate { Ok(()) } else { Err(RegionRejection::IdTaken) };
        }
        let spec = SandboxSpec { image: ImageRef::default(), ..sandbox.spec };
        self.create_sandbox(sandbox_id, None, NewSandbox { spec, ..sandbox }, initial, now_ms)?;
        self.update_record(sandbox_id, |record| {
            record.origin.build = Some(snapshot_id);
            record.storage.disk = Disk::Awaited;
        });
        Ok(())
    }

    pub(crate) fn report_build(
        &mut self,
        sandbox_id: SandboxId,
        snapshot_id: SnapshotId,
        outcome: BuildOutcome,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        if record.origin.build != Some(snapshot_id) {
            return Err(RegionRejection::OtherBuild);
        }
        if !record.is_disk_awaited() || record.will_have_no_disk() {
            return Ok(());
        }
        self.update_record(sandbox_id, |record| {
            match outcome {
                BuildOutcome::Built { image, user, entrypoint } => {
                    record.storage.disk = Disk::Image;
                    record.spec.image = image;
                    if record.spec.user.is_empty() {
                        record.spec.user = user;
                    }
                    if record.spec.entrypoint.is_empty() {
                        record.spec.entrypoint = entrypoint;
                    }
                }
                BuildOutcome::Failed { reason } => record.phase = Phase::Failed { reason },
            }
            record.touch(now_ms);
        });
        Ok(())
    }

    /// Returns the node's sandboxes that are still waiting for a build.
    pub fn unbuilt(
        &self,
        node_id: atoll_api::ids::NodeId,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord, SnapshotId)> {
        let from_builds =
            self.index.by_node.get(&node_id).into_iter().flat_map(|on_node| &on_node.from_builds);
        let waiting = from_builds
            .filter_map(|sandbox_id| Some((*sandbox_id, self.sandboxes.get(sandbox_id)?)))
            .filter(|(_, record)| record.is_disk_awaited() && !matches!(record.phase, Phase::Failed { .. }));
        waiting.filter_map(|(sandbox_id, record)| Some((sandbox_id, record, record.origin.build?)))
    }
}

impl SandboxRecord {
    /// Returns whether the record matches this create request, ignoring fields filled in by the build.
    fn matches_build_request(&self, sandbox: NewSandbox) -> bool {
        let requested = sandbox.spec;
        let spec = SandboxSpec {
            image: self.spec.image.clone(),
            user: if requested.user.is_empty() { self.spec.user.clone() } else { requested.user },
            entrypoint: if requested.entrypoint.is_empty() {
                self.spec.entrypoint.clone()
            } else {
                requested.entrypoint
            },
            ..requested
        };
        self.matches_request(&NewSandbox { spec, ..sandbox })
    }
}
