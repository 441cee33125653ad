//! Organizations, which own sandboxes, keys, snapshots and other resources and are isolated from each other.

use std::collections::BTreeSet;

use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{OrganizationId, RegionName};
use atoll_api::isolation::Isolation;
use serde::{Deserialize, Serialize};

use super::{ApiKeyRecord, ApplyResult, ClusterRejection, ClusterState, OrganizationRecord};

/// Excludes personal organizations.
pub const ORGANIZATIONS_MAX: usize = 1_000;

/// A suspended organization cannot create or start anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    pub at_ms: u64,
    pub reason: String,
    /// `None` lasts until an administrator lifts the suspension.
    pub until_ms: Option<u64>,
    /// Grace period before the organization's sandboxes are stopped.
    pub grace_hours: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrganizationSettings {
    /// The destination for sandbox metrics.
    pub collector: Option<Collector>,
    /// Minimum isolation for new sandboxes and builds.
    pub isolation: Isolation,
    /// Public keys of SSH CAs in OpenSSH format. User certificates signed by them grant access to the
    /// organization's sandboxes.
    pub ssh_authorities: BTreeSet<String>,
    /// Domains, including their subdomains, that members may route to sandboxes.
    pub domains: BTreeSet<String>,
    /// Applies to every sandbox, in addition to the sandbox's own rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_policy: Option<Box<EgressPolicy>>,
}

impl OrganizationSettings {
    pub fn is_default(&self) -> bool {
        *self == OrganizationSettings::default()
    }
}

/// An OpenTelemetry collector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collector {
    pub endpoint: String,
    /// A data key sealed with the cluster secret. A secret rotation reseals all such keys in one command, so
    /// they must be small.
    pub sealed_key: Vec<u8>,
    /// The request headers, sealed with the data key.
    pub sealed_headers: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrganizationChange {
    DefaultRegion(Option<RegionName>),
    Suspension(Option<Suspension>),
    DefaultQueueMinutes(Option<u32>),
    Collector(Option<Collector>),
    Isolation(Isolation),
    SshAuthorities(BTreeSet<String>),
    Domains(BTreeSet<String>),
    EgressPolicy(Option<Box<EgressPolicy>>),
    /// Rejected if the current policy is neither `expected` nor `policy`.
    SwapEgressPolicy {
        expected: Box<EgressPolicy>,
        policy: Box<EgressPolicy>,
    },
}

impl OrganizationRecord {
    pub fn suspension(&self, now_ms: u64) -> Option<&Suspension> {
        self.suspension
            .as_ref()
            .filter(|suspension| suspension.until_ms.is_none_or(|until_ms| now_ms < until_ms))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the organization was deleted, or has not been replicated to this node yet")]
pub struct UnknownOrganization;

impl ClusterState {
    /// Returns the organization's policy, which is the default policy if it has set none.
    pub fn egress_policy(
        &self,
        organization_id: OrganizationId,
    ) -> Result<EgressPolicy, UnknownOrganization> {
        let organization = self.organizations.get(&organization_id).ok_or(UnknownOrganization)?;
        Ok(organization.settings.egress_policy.as_deref().cloned().unwrap_or_default())
    }

    /// Returns the weakest level that the cluster allows for new sandboxes. There is none during an upgrade, in which
    /// an administrator could not lower it.
    pub fn min_isolation(&self) -> Isolation {
        match self.is_upgraded() {
            true => self.lowered_isolation.unwrap_or(self.default_isolation),
            false => Isolation::SharedKernel,
        }
    }

    /// Returns the weakest level that both the cluster and the organization allow for new sandboxes.
    pub fn required_isolation(&self, organization_id: OrganizationId) -> Isolation {
        let of_organization = self.organizations.get(&organization_id).map(|it| it.settings.isolation);
        self.min_isolation().max(of_organization.unwrap_or_default())
    }

    /// Returns the level of the organization's builds, and of its new sandboxes that have no isolation label.
    pub fn default_isolation_for(&self, organization_id: OrganizationId) -> Isolation {
        self.required_isolation(organization_id).max(self.default_isolation)
    }

    pub(super) fn put_organization(
        &mut self,
        organization_id: OrganizationId,
        organization: OrganizationRecord,
    ) -> ApplyResult {
        if self.deleted_organizations.contains_key(&organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        self.organizations.insert(organization_id, organization);
        Ok(())
    }

    /// Creates an organization. Idempotent.
    pub(super) fn create_organization(
        &mut self,
        organization_id: OrganizationId,
        organization: OrganizationRecord,
    ) -> ApplyResult {
        if self.organizations.get(&organization_id) == Some(&organization) {
            return Ok(());
        }
        if self.deleted_organizations.contains_key(&organization_id)
            || self.organizations.contains_key(&organization_id)
        {
            return Err(ClusterRejection::NotFound);
        }
        if self.organizations.values().any(|existing| existing.name == organization.name) {
            return Err(ClusterRejection::OrganizationNameTaken(organization.name));
        }
        let personal: BTreeSet<OrganizationId> =
            self.users.values().filter_map(|user| user.personal).collect();
        if self.organizations.keys().filter(|id| !personal.contains(id)).count() >= ORGANIZATIONS_MAX {
            return Err(ClusterRejection::TooManyOrganizations(ORGANIZATIONS_MAX as u64));
        }
        self.organizations.insert(organization_id, organization);
        Ok(())
    }

    pub(super) fn update_organization(
        &mut self,
        organization_id: OrganizationId,
        change: OrganizationChange,
    ) -> ApplyResult {
        if let OrganizationChange::SwapEgressPolicy { expected, policy } = &change {
            let current = self.egress_policy(organization_id).map_err(|_| ClusterRejection::NotFound)?;
            if current != **expected && current != **policy {
                return Err(ClusterRejection::StaleSetting);
            }
        }
        if let OrganizationChange::EgressPolicy(Some(policy))
        | OrganizationChange::SwapEgressPolicy { policy, .. } = &change
        {
            self.buckets_of(organization_id).try_for_each(|(_, bucket)| bucket.check_egress(policy))?;
        }
        let organization = self.organizations.get_mut(&organization_id).ok_or(ClusterRejection::NotFound)?;
        match change {
            OrganizationChange::DefaultRegion(region) => organization.default_region = region,
            OrganizationChange::Collector(collector) => organization.settings.collector = collector,
            OrganizationChange::Isolation(isolation) => organization.settings.isolation = isolation,
            OrganizationChange::SshAuthorities(ssh_authorities) => {
                organization.settings.ssh_authorities = ssh_authorities
            }
            OrganizationChange::Domains(domains) => {
                organization.settings.domains = domains;
                self.remove_ungranted_domains();
            }
            OrganizationChange::EgressPolicy(policy) => organization.settings.egress_policy = policy,
            OrganizationChange::SwapEgressPolicy { policy, .. } => {
                organization.settings.egress_policy = policy.non_empty()
            }
            OrganizationChange::Suspension(suspension) => organization.suspension = suspension,
            OrganizationChange::DefaultQueueMinutes(minutes) => organization.default_queue_minutes = minutes,
        }
        Ok(())
    }

    /// Deletes the organization and its cluster-wide resources. Region leaders then delete its sandboxes and
    /// volumes.
    pub(super) fn delete_organization(
        &mut self,
        organization_id: OrganizationId,
        now_ms: u64,
    ) -> ApplyResult {
        if self.deleted_organizations.contains_key(&organization_id) {
            return Ok(());
        }
        if !self.organizations.contains_key(&organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let is_retained = |key: &ApiKeyRecord| key.organization_id != organization_id;
        if !self.api_keys.values().any(|key| is_retained(key) && key.is_permanent_admin()) {
            return Err(ClusterRejection::LastAdministrator);
        }
        self.organizations.remove(&organization_id);
        self.deleted_organizations.insert(organization_id, now_ms);
        self.api_keys.retain(|_, key| is_retained(key));
        self.revoke_derived_credentials();
        self.own_snapshots.remove(&organization_id);
        self.snapshot_changes.invalidate();
        self.rule_sets.remove(&organization_id);
        self.warm_pools.retain(|_, pool| pool.organization_id != organization_id);
        self.registries.retain(|_, registry| registry.organization_id != organization_id);
        self.secrets.retain(|_, secret| secret.organization_id != organization_id);
        self.buckets.retain(|_, bucket| bucket.organization_id != organization_id);
        self.remove_all_members(organization_id);
        self.remove_webhooks(organization_id);
        self.remove_ungranted_domains();
        Ok(())
    }
}
