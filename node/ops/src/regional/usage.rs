//! Operations on resource usage and quotas.

use atoll_api::ids::{OrganizationId, RegionName, SandboxId};
use atoll_consensus::state::region::Span;

use crate::{ItemizedUse, QuotaChange, RegionUsage};

regional_operations! {
    UsageOp in Usage {
        /// Returns an organization's usage in all reachable regions. Administrators can query any
        /// organization.
        Usage { organization_id: OrganizationId } -> Vec<RegionUsage>,
        /// Internal: returns the usage in the receiver's region.
        UsageOfRegion { organization_id: OrganizationId } -> Vec<RegionUsage>,
        /// Returns the usage of one sandbox or volume over a time range, even if it was recently deleted.
        UseOfSandbox { organization_id: OrganizationId, sandbox_id: SandboxId, from_ms: u64, until_ms: u64 } -> Vec<Span>,
        /// Returns the usage per sandbox over a time range, in all reachable regions.
        UseBySandbox { organization_id: OrganizationId, from_ms: u64, until_ms: u64 } -> ItemizedUse,
        /// Internal: returns the usage per sandbox in the receiver's region.
        UseBySandboxInRegion { organization_id: OrganizationId, from_ms: u64, until_ms: u64 } -> ItemizedUse,
        /// Sets a quota in one region, or in all if `region` is `None`. Administrators only.
        SetQuota { organization_id: OrganizationId, region: Option<RegionName>, change: QuotaChange } -> Vec<RegionUsage>,
    }
}
