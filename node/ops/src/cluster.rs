//! Operations on the cluster itself: nodes, join tokens, push access, warm pools. Any node can carry them out.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, OrganizationId, RegionName, SandboxId, UserId, WarmPoolId};
use atoll_api::isolation::Isolation;
use atoll_api::permissions::Permissions;
use atoll_api_rest::ReplicationStatus;
use atoll_consensus::state::cluster::{ApiKeyRecord, OrganizationRecord, Suspension};
use atoll_consensus::state::region::Quota;

use crate::{
    Backup, ClusterView, DrainStep, Invitation, NewApiKey, Password, PushGrant, QuotaChange, Rotated,
    WarmPoolView, WarmPools,
};

operations! {
    ClusterOp in Cluster {
        ClusterStatus {} -> ClusterView,
        /// For administrators.
        CreateJoinToken { ttl_s: u64, uses: u32 } -> Invitation,
        /// For administrators.
        RemoveNode { node_id: NodeId } -> (),
        /// For administrators. Answered when the node's region has taken it over.
        CordonNode { node_id: NodeId, cordoned: bool } -> (),
        /// For administrators. Held, the cluster uses nothing that its nodes do not know now, so that they can go back to this release.
        HoldVersion { held: bool } -> (),
        /// For administrators. Moves the next running sandbox of a cordoned node to another one.
        DrainNode { node_id: NodeId, dry_run: bool } -> DrainStep,
        /// For administrators. With `leaving`, reports the objects that depend on that node, and `evacuate` starts to copy them.
        CheckReplication { leaving: Option<NodeId>, evacuate: bool } -> ReplicationStatus,
        /// For administrators. Of the CA, only the beginning: see `ClusterView::ca_awaits`.
        Rotate { what: Rotated } -> (),
        /// For administrators. Of organizations without a quota of their own. Returns what it is then.
        DefaultQuota { change: QuotaChange } -> Quota,
        /// For administrators.
        BackUp {} -> Backup,
        /// Creates a short-lived API key of the caller's organization, to push images with.
        GrantPush {} -> PushGrant,
        /// Those of the caller's organization that are valid, without those made for pushes.
        ListApiKeys {} -> Vec<ApiKeyRecord>,
        /// For administrators.
        CreateOrganization { name: String, default_region: Option<RegionName> } -> (OrganizationId, OrganizationRecord),
        /// For administrators. With an organization of their own, as after a first login, and a key to it.
        CreateUser { name: String, email: String } -> NewApiKey,
        /// For administrators. With everything that it has.
        DeleteOrganization { organization_id: OrganizationId } -> (),
        /// For owners. The region that its sandboxes are made in if they name none.
        SetDefaultRegion { organization_id: OrganizationId, region: RegionName } -> (),
        /// For owners. How long its creates wait for room that do not say; `None`: not at all.
        SetDefaultQueue { organization_id: OrganizationId, minutes: Option<u32> } -> (),
        /// For owners. `None`: metrics are sent nowhere.
        SetCollector { organization_id: OrganizationId, endpoint: Option<String>, headers: BTreeMap<String, Password> } -> (),
        /// For administrators.
        RequireIsolation { organization_id: OrganizationId, isolation: Isolation } -> (),
        /// For owners. Replaces all.
        SetSshAuthorities { organization_id: OrganizationId, keys: BTreeSet<String> } -> (),
        /// For administrators. Replaces all.
        GiveDomains { organization_id: OrganizationId, domains: BTreeSet<String> } -> (),
        /// The sandbox must be of the caller's organization.
        PointDomain { name: String, sandbox_id: SandboxId, port: u16 } -> (),
        /// With its certificate.
        DeleteDomain { name: String } -> (),
        /// For administrators. `None` ends it.
        Suspend { organization_id: OrganizationId, suspension: Option<Suspension> } -> (),
        /// The new key may do no more than the caller. One for an organization that the caller is no member of is a new user's, and for administrators to make.
        CreateApiKey {
            organization_id: Option<OrganizationId>,
            name: String,
            permissions: Permissions,
            may_administer: bool,
            expires_at_ms: Option<u64>,
        } -> NewApiKey,
        /// `None`: the caller's own.
        DeleteApiKey { user_id: Option<UserId>, name: String } -> (),
        /// Those of the caller's organization.
        ListWarmPools {} -> WarmPools,
        /// `snapshot` is an id or a name. `target` defaults to the region of the node that receives the request.
        CreateWarmPool { snapshot: String, size: u32, target: Option<RegionName> } -> WarmPoolView,
        ResizeWarmPool { pool_id: WarmPoolId, size: u32 } -> WarmPoolView,
        DeleteWarmPool { pool_id: WarmPoolId } -> (),
    }
}
