//! The parts of the cluster's state that the API reads without an operation: organizations, API keys, regions and nodes.

use atoll_api::access::Caller;
use atoll_api::cluster_domain::DomainName;
use atoll_api::ids::{OrganizationId, RegionName, RegionOrdinal, UserId};
use atoll_api::tokens::TokenHash;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    ApiKeyRecord, ClusterState, DomainRecord, NodeRecord, OrganizationRecord, RegionRecord, UserRecord,
};
use atoll_ops::callers::{is_login, may_administer};
use futures_util::future::BoxFuture;

use super::region_hosts::{self, RegionalDomain};

/// Non-blocking reads from this node's replica, which may be slightly stale.
pub trait ClusterFacts: Send + Sync + 'static {
    /// Waits for changes made through other nodes, unless the cluster has lost quorum.
    fn refresh(&self) -> BoxFuture<'_, ()>;
    /// Returns the organizations visible to the caller: all of them for an administrator, the key's own for
    /// an API key, and the user's memberships for a login.
    fn organizations(&self, caller: &Caller) -> Vec<(OrganizationId, OrganizationRecord)>;
    fn user(&self, user_id: UserId) -> Option<UserRecord>;
    /// Returns the number of snapshots that the organization owns.
    fn snapshot_count(&self, organization_id: OrganizationId) -> usize;
    fn api_key(&self, key_hash: TokenHash) -> Option<ApiKeyRecord>;
    fn regions(&self) -> Vec<(RegionName, RegionRecord)>;
    fn nodes(&self) -> Vec<NodeRecord>;
    /// Returns the cluster's CA certificate as PEM, or `None` while the replica is empty.
    fn ca_certificate(&self) -> Option<String>;
    fn domains(&self, organization_id: OrganizationId) -> Vec<(String, DomainRecord)>;
    /// Returns the cluster's domain and its SSH port, if URLs and SSH commands use them.
    fn active_domain(&self) -> Option<(DomainName, u16)>;
    /// Returns the active domain if the cluster has several regions.
    fn multi_region_domain(&self) -> Option<RegionalDomain>;
    /// Returns the host for SSH commands to a region's sandboxes, if it differs from the cluster's.
    fn region_ssh_host(&self, region: RegionOrdinal) -> Option<String>;
    fn may_administer(&self, caller: &Caller) -> bool;
}

impl ClusterFacts for ClusterGroup {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.catch_up())
    }

    fn organizations(&self, caller: &Caller) -> Vec<(OrganizationId, OrganizationRecord)> {
        self.read(|state| ClusterFacts::organizations(state, caller))
    }

    fn user(&self, user_id: UserId) -> Option<UserRecord> {
        self.read(|state| ClusterFacts::user(state, user_id))
    }

    fn snapshot_count(&self, organization_id: OrganizationId) -> usize {
        self.read(|state| ClusterFacts::snapshot_count(state, organization_id))
    }

    fn api_key(&self, key_hash: TokenHash) -> Option<ApiKeyRecord> {
        self.read(|state| ClusterFacts::api_key(state, key_hash))
    }

    fn regions(&self) -> Vec<(RegionName, RegionRecord)> {
        self.read(ClusterFacts::regions)
    }

    fn nodes(&self) -> Vec<NodeRecord> {
        self.read(ClusterFacts::nodes)
    }

    fn ca_certificate(&self) -> Option<String> {
        self.read(ClusterFacts::ca_certificate)
    }

    fn domains(&self, organization_id: OrganizationId) -> Vec<(String, DomainRecord)> {
        self.read(|state| ClusterFacts::domains(state, organization_id))
    }

    fn active_domain(&self) -> Option<(DomainName, u16)> {
        self.read(<ClusterState as ClusterFacts>::active_domain)
    }

    fn multi_region_domain(&self) -> Option<RegionalDomain> {
        self.read(region_hosts::domain)
    }

    fn region_ssh_host(&self, region: RegionOrdinal) -> Option<String> {
        self.read(|state| region_hosts::ssh_host(state, region))
    }

    fn may_administer(&self, caller: &Caller) -> bool {
        self.read(|state| may_administer(state, caller))
    }
}

impl ClusterFacts for ClusterState {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn organizations(&self, caller: &Caller) -> Vec<(OrganizationId, OrganizationRecord)> {
        let is_admin = may_administer(self, caller);
        let is_visible = |id: &OrganizationId| match is_login(caller) {
            true => self.member_permissions(*id, caller.user_id).is_some(),
            false => *id == caller.organization_id,
        };
        let visible = self.organizations.iter().filter(|(id, _)| is_admin || is_visible(id));
        visible.map(|(id, organization)| (*id, organization.clone())).collect()
    }

    fn user(&self, user_id: UserId) -> Option<UserRecord> {
        self.users.get(&user_id).cloned()
    }

    fn snapshot_count(&self, organization_id: OrganizationId) -> usize {
        self.own_snapshots.get(&organization_id).map_or(0, |own| own.len())
    }

    fn api_key(&self, key_hash: TokenHash) -> Option<ApiKeyRecord> {
        self.api_keys.get(&key_hash).cloned()
    }

    fn regions(&self) -> Vec<(RegionName, RegionRecord)> {
        self.regions.iter().map(|(name, region)| (name.clone(), region.clone())).collect()
    }

    fn nodes(&self) -> Vec<NodeRecord> {
        self.nodes.values().cloned().collect()
    }

    fn ca_certificate(&self) -> Option<String> {
        self.identity.as_ref().map(|identity| identity.ca_certificate_pem.clone())
    }

    fn domains(&self, organization_id: OrganizationId) -> Vec<(String, DomainRecord)> {
        let own = self.domains.iter().filter(|(_, domain)| domain.organization_id == organization_id);
        own.map(|(name, domain)| (name.clone(), domain.clone())).collect()
    }

    fn active_domain(&self) -> Option<(DomainName, u16)> {
        ClusterState::active_domain(self).map(|settings| (settings.name.clone(), settings.ssh_port))
    }

    fn multi_region_domain(&self) -> Option<RegionalDomain> {
        region_hosts::domain(self)
    }

    fn region_ssh_host(&self, region: RegionOrdinal) -> Option<String> {
        region_hosts::ssh_host(self, region)
    }

    fn may_administer(&self, caller: &Caller) -> bool {
        may_administer(self, caller)
    }
}
