//! Builds the command for a stop or delete that no client has requested.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Desired;
use atoll_api::termination::TerminationReason;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::RegionCommand;

pub fn terminate(
    sandbox_id: SandboxId,
    desired: Desired,
    reason: TerminationReason,
    message: Option<String>,
) -> RegionCommand {
    RegionCommand::Terminate {
        sandbox_id,
        desired,
        reason,
        message,
        expected_version: None,
        now_ms: now_ms(),
    }
}
