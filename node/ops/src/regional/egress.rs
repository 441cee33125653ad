//! Operations on a sandbox's egress policy and log.

use atoll_api::egress::{EgressLog, EgressPolicy};

use crate::{SandboxReference, SandboxView};

regional_operations! {
    EgressOp in Egress {
        /// Replaces the egress policy. The allow lists are unchanged.
        SetEgressPolicy { sandbox: SandboxReference, policy: EgressPolicy } -> SandboxView,
        /// Reads the events after the given time. The sandbox's owner executes this operation.
        ReadEgressLog { sandbox: SandboxReference, after_us: u64 } -> EgressLog,
    }
}
