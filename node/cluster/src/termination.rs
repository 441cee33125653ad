//! Builds the command for a stop or delete that no client has requested.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Desired;
use atoll_api::termination::TerminationReason;
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::region::RegionCommand;

/// Omits `reason` until every node supports it. Locks the cluster's state.
pub fn terminate(
    cluster: &ClusterGroup,
    sandbox_id: SandboxId,
    desired: Desired,
    reason: TerminationReason,
    message: Option<String>,
) -> RegionCommand {
    let now_ms = now_ms();
    match cluster.supports(Feature::TerminationReasons) {
        true => RegionCommand::Terminate { sandbox_id, desired, reason, message, now_ms },
        false => RegionCommand::SetDesired { sandbox_id, desired, now_ms, reason: message },
    }
}
