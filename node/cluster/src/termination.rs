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
        true => {
            RegionCommand::Terminate { sandbox_id, desired, reason, message, expected_version: None, now_ms }
        }
        false => RegionCommand::SetDesired { sandbox_id, desired, now_ms, reason: message },
    }
}

/// Makes a command from [`terminate`] conditional on the sandbox's `desired_version`, once every node supports that.
pub fn if_unchanged(
    cluster: &ClusterGroup,
    desired_version: u64,
    mut command: RegionCommand,
) -> RegionCommand {
    if let RegionCommand::Terminate { expected_version, .. } = &mut command {
        *expected_version = cluster.supports(Feature::ConditionalStops).then_some(desired_version);
    }
    command
}
