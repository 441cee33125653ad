//! Lists the operations that are safe to send to several nodes of a region.

use super::{AccessOp, DiskOp, ListOp, OutboxOp, RegionOp, SandboxOp, ServiceOp, UsageOp, VolumeOp};

impl RegionOp {
    /// Returns whether the operation changes nothing, and does not wait for an event.
    pub fn is_repeatable(&self) -> bool {
        match self {
            RegionOp::Sandbox(op) => matches!(
                op,
                SandboxOp::Get(_)
                    | SandboxOp::GetTermination(_)
                    | SandboxOp::GetTimeline(_)
                    | SandboxOp::Metrics(_)
                    | SandboxOp::EntrypointLogs(_)
            ),
            RegionOp::Service(ServiceOp::GetService(get)) => get.wait_s == 0,
            RegionOp::Service(op) => matches!(op, ServiceOp::ListServices(_) | ServiceOp::GetServiceLogs(_)),
            RegionOp::Access(op) => matches!(
                op,
                AccessOp::PreviewToken(_)
                    | AccessOp::SigningKey(_)
                    | AccessOp::ListSshTokens(_)
                    | AccessOp::ValidateSsh(_)
            ),
            RegionOp::List(op) => matches!(op, ListOp::List(_) | ListOp::Order(_) | ListOp::Listed(_)),
            RegionOp::Volume(op) => {
                matches!(op, VolumeOp::Volume(_) | VolumeOp::VolumesOfRegion(_) | VolumeOp::UsersOfBucket(_))
            }
            RegionOp::Usage(op) => {
                matches!(
                    op,
                    UsageOp::UsageOfRegion(_) | UsageOp::UseOfSandbox(_) | UsageOp::UseBySandboxInRegion(_)
                )
            }
            RegionOp::Outbox(op) => matches!(op, OutboxOp::MessagesOfRegion(_)),
            RegionOp::Disk(op) => matches!(op, DiskOp::Forks(_) | DiskOp::Ancestors(_)),
            _ => false,
        }
    }
}
