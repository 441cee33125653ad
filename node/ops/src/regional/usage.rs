//! Operations on resource usage and quotas.

use atoll_api::ids::{OrganizationId, RegionName, SandboxId};
use atoll_consensus::state::region::Span;

use crate::{ItemizedUse, QuotaChange, RegionUsage};

regional_operations! {
    UsageOp in Usage {
        /// Of an organization in every region that answers. Administrators may ask about any.
        Usage { organization_id: OrganizationId } -> Vec<RegionUsage>,
        /// The same for the receiver's region only. Sent only by nodes.
        UsageOfRegion { organization_id: OrganizationId } -> Vec<RegionUsage>,
        /// When a sandbox or volume of the organization has used something between these times, and how much. Also one that was deleted lately.
        UseOfSandbox { organization_id: OrganizationId, sandbox_id: SandboxId, from_ms: u64, until_ms: u64 } -> Vec<Span>,
        /// What each sandbox of an organization has used between these times, in every region that answers.
        UseBySandbox { organization_id: OrganizationId, from_ms: u64, until_ms: u64 } -> ItemizedUse,
        /// The same for the receiver's region only. Sent only by nodes.
        UseBySandboxInRegion { organization_id: OrganizationId, from_ms: u64, until_ms: u64 } -> ItemizedUse,
        /// For administrators. `None`: in every region.
        SetQuota { organization_id: OrganizationId, region: Option<RegionName>, change: QuotaChange } -> Vec<RegionUsage>,
    }
}
