//! Cluster-wide operations on nodes, join tokens, push access and warm pools. Any node can execute them.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::egress::{EgressPolicy, PolicyUpdate, Rule, RuleSetName, RuleSets, RulesUpdate};
use atoll_api::ids::{NodeId, OrganizationId, RegionName, SandboxId, UserId, WarmPoolId};
use atoll_api::isolation::Isolation;
use atoll_api::permissions::Permissions;
use atoll_api_rest::{
    ClusterCredential, ClusterDiagnostics, ClusterDomain, ClusterDomainSettings, ClusterSetting,
    ReplicationStatus,
};
use atoll_consensus::state::cluster::{ApiKeyRecord, OrganizationRecord, Suspension};
use atoll_consensus::state::region::Quota;

use crate::{
    Backup, ClusterView, DrainStep, IssuedJoinToken, NewApiKey, Password, PushGrant, QuotaChange,
    RotationTarget, WarmPoolView, WarmPools,
};

operations! {
    ClusterOp in Cluster {
        ClusterStatus {} -> ClusterView,
        /// Measures the clocks, certificates and links of all nodes. Administrators only.
        DiagnoseCluster {} -> ClusterDiagnostics,
        /// Creates a join token. Administrators only.
        CreateJoinToken { ttl_s: u64, uses: u32 } -> IssuedJoinToken,
        /// Lists everything that can administer or join the cluster, and all stored secrets. Administrators only.
        ListClusterCredentials {} -> Vec<ClusterCredential>,
        /// Revokes a join token, or an administrator key of any organization. Administrators only.
        RevokeClusterCredential { id: uuid::Uuid } -> (),
        /// Removes a node. Administrators only.
        RemoveNode { node_id: NodeId, force: bool } -> (),
        /// Removes a region that has no nodes. Administrators only.
        RemoveRegion { name: RegionName } -> (),
        /// Reports whether the cluster's domain works. Administrators only.
        CheckClusterDomain {} -> ClusterDomain,
        /// Enables the cluster's domain, or replaces its settings. Administrators only.
        EnableClusterDomain { settings: Box<ClusterDomainSettings> } -> (),
        /// Disables the cluster's domain, if it has one. Administrators only.
        DisableClusterDomain {} -> (),
        /// Sets the default level of new sandboxes and builds, which is also the minimum unless one is given. Administrators only.
        SetDefaultIsolation { isolation: Isolation, minimum: Option<Isolation> } -> (),
        /// Lists the settings that the cluster can store. Administrators only.
        GetClusterConfig {} -> Vec<ClusterSetting>,
        /// Changes the cluster-wide settings. Any value may be a secret. Administrators only.
        UpdateClusterConfig { set: BTreeMap<String, Password>, unset: Vec<String> } -> (),
        /// Cordons or uncordons a node, and returns once its region has applied the change. Administrators
        /// only.
        CordonNode { node_id: NodeId, cordoned: bool } -> (),
        /// Pins or unpins the command version. While it is pinned, nodes can be rolled back to the current
        /// release. Administrators only.
        HoldVersion { held: bool } -> (),
        /// Moves the next running sandbox off a cordoned node. Administrators only.
        DrainNode { node_id: NodeId, dry_run: bool, #[serde(default)] strict: bool } -> DrainStep,
        /// Reports under-replicated objects. With `leaving`, reports the objects that depend on that node,
        /// and `evacuate` starts copying them. Administrators only.
        CheckReplication { leaving: Option<NodeId>, evacuate: bool } -> ReplicationStatus,
        /// Rotates a cluster credential. A CA rotation is only started; see `ClusterView::ca_awaits`.
        /// Administrators only.
        Rotate { what: RotationTarget } -> (),
        /// Changes the quota for organizations that have none of their own, and returns the result.
        /// Administrators only.
        DefaultQuota { change: QuotaChange } -> Quota,
        /// Returns a backup of the replicated state. With `partial`, it omits unreachable regions instead of
        /// failing. With `checkpoint`, it requests a restore point of each unsaved disk, and with `changes`, of each
        /// disk that has changed. Administrators only.
        BackUp { partial: bool, checkpoint: bool, changes: bool } -> Backup,
        /// Returns the backup schedule without its secrets. Administrators only.
        GetBackupSchedule {} -> atoll_api_rest::BackupSchedule,
        /// Replaces the backup schedule, which starts a backup. `None` removes it. Administrators only.
        ScheduleBackups { request: Option<Box<atoll_api_rest::SetBackupSchedule>> } -> (),
        /// Creates a short-lived API key for pushing images to the caller's organization.
        GrantPush {} -> PushGrant,
        /// Lists the unexpired keys of the caller's organization, excluding push credentials.
        ListApiKeys {} -> Vec<ApiKeyRecord>,
        /// Creates an organization. Administrators only.
        CreateOrganization { name: String, default_region: Option<RegionName> } -> (OrganizationId, OrganizationRecord),
        /// Creates a user with a personal organization and an API key. Administrators only.
        CreateUser { name: String, email: String } -> NewApiKey,
        /// Deletes an organization and all its resources. Administrators only.
        DeleteOrganization { organization_id: OrganizationId } -> (),
        /// Sets the region for sandboxes that do not specify one. Requires owner rights.
        SetDefaultRegion { organization_id: OrganizationId, region: RegionName } -> (),
        /// Sets how long create requests wait for capacity by default. `None` means no waiting. Requires
        /// owner rights.
        SetDefaultQueue { organization_id: OrganizationId, minutes: Option<u32> } -> (),
        /// Sets the metrics collector. `None` disables the export. Requires owner rights.
        SetCollector { organization_id: OrganizationId, endpoint: Option<String>, headers: BTreeMap<String, Password> } -> (),
        /// Sets an organization's minimum isolation level. Administrators only.
        RequireIsolation { organization_id: OrganizationId, isolation: Isolation } -> (),
        /// Replaces the trusted SSH certificate authorities. Requires owner rights.
        SetSshAuthorities { organization_id: OrganizationId, keys: BTreeSet<String> } -> (),
        /// Replaces the egress policy that applies to all of the organization's sandboxes.
        SetOrganizationEgressPolicy { organization_id: OrganizationId, policy: EgressPolicy } -> (),
        /// Changes parts of the organization's egress policy atomically, and returns the result. Requires owner rights.
        UpdateOrganizationEgressPolicy { organization_id: OrganizationId, update: PolicyUpdate } -> EgressPolicy,
        /// Lists the egress rule sets of the caller's organization.
        ListRuleSets {} -> RuleSets,
        /// Changes a rule set atomically, and returns its rules. An update that replaces all rules creates a missing set.
        /// Requires owner rights.
        UpdateRuleSet { name: RuleSetName, update: RulesUpdate } -> Vec<Rule>,
        /// Deletes a rule set, which cuts off the sandboxes that include it. Requires owner rights.
        DeleteRuleSet { name: RuleSetName } -> (),
        /// Replaces the domains assigned to an organization. Administrators only.
        GiveDomains { organization_id: OrganizationId, domains: BTreeSet<String> } -> (),
        /// Routes a domain to a sandbox, which must belong to the caller's organization.
        PointDomain { name: String, sandbox_id: SandboxId, port: u16 } -> (),
        /// Deletes a custom domain and its certificate.
        DeleteDomain { name: String } -> (),
        /// Suspends an organization. `None` lifts the suspension. Administrators only.
        Suspend { organization_id: OrganizationId, suspension: Option<Suspension> } -> (),
        /// Creates a key with at most the caller's permissions. Only administrators can create a key for an
        /// organization they are not a member of, and that key belongs to a new user.
        CreateApiKey {
            organization_id: Option<OrganizationId>,
            name: String,
            permissions: Permissions,
            may_administer: bool,
            expires_at_ms: Option<u64>,
        } -> NewApiKey,
        /// Deletes an API key. `user_id` defaults to the caller.
        DeleteApiKey { user_id: Option<UserId>, name: String } -> (),
        /// Lists the warm pools of the caller's organization.
        ListWarmPools {} -> WarmPools,
        /// `snapshot` is an id or a name. `target` defaults to the region of the node that receives the request.
        CreateWarmPool { snapshot: String, size: u32, target: Option<RegionName> } -> WarmPoolView,
        ResizeWarmPool { pool_id: WarmPoolId, size: u32 } -> WarmPoolView,
        DeleteWarmPool { pool_id: WarmPoolId } -> (),
    }
}
