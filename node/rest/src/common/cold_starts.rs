//! Warns when a start or a rollback has restored a sandbox's files but not its processes.

use atoll_api::sandbox::Phase;
use atoll_consensus::state::region::SandboxRecord;
use atoll_ops::regional::{DiskOp, RegionOp, SandboxOp};
use atoll_ops::{Op, OpResponse};

use super::auth::Requester;

pub(super) fn may_follow(op: &Op) -> bool {
    matches!(op, Op::Region(RegionOp::Sandbox(SandboxOp::Start(_)) | RegionOp::Disk(DiskOp::RollBack(_))))
}

pub(super) fn check(requester: &Requester, response: &OpResponse) {
    if let OpResponse::Sandbox(view) = response
        && view.record.phase == Phase::Running
        && let Some(reason) = &view.record.stop_reason
    {
        requester.warn(reason.clone());
    }
}

/// Explains a rollback that has left out the checkpoint's memory. Released CLIs would take an `errorReason` for a
/// failure.
pub(crate) fn check_default_rollback(requester: &Requester, record: &SandboxRecord) {
    let history = &record.storage.history;
    let checkpoint = history.rollbacks.last().and_then(|rollback| history.get(rollback.checkpoint_id));
    if record.writes_outside_its_disk() && checkpoint.is_some_and(|entry| entry.memory.is_some()) {
        let message = "only the files were rolled back, because the checkpoint's processes could overwrite newer \
                       data on the sandbox's volumes; request memory to resume them anyway";
        requester.warn(message.to_owned());
    }
}
