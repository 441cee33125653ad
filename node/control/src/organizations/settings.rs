//! Operations on the settings of an organization.

use atoll_api::access::Caller;
use atoll_consensus::state::cluster::OrganizationChange;
use atoll_ops::{OpError, cluster as ops};

use crate::cluster::ClusterHandler;
use crate::sandboxes::telemetry;

impl ClusterHandler {
    pub(crate) async fn set_collector(&self, caller: &Caller, set: ops::SetCollector) -> Result<(), OpError> {
        let ops::SetCollector { organization_id, endpoint, headers } = set;
        self.require_owner(caller, organization_id)?;
        let Some(endpoint) = endpoint else {
            return self.update_organization(organization_id, OrganizationChange::Collector(None)).await;
        };
        let endpoint = self
            .destination_policy
            .validate_url(&endpoint)
            .map_err(|reason| OpError::BadRequest(format!("endpoint: {reason}")))?;
        let secret = self.secrets.current();
        let collector = telemetry::collector(&secret, organization_id, &endpoint, &headers)
            .map_err(OpError::BadRequest)?;
        self.update_organization(organization_id, OrganizationChange::Collector(Some(collector))).await?;
        if self.secrets.current().reveal() != secret.reveal() {
            let message = "the cluster secret was rotated concurrently; try again";
            return Err(OpError::unavailable(message, 1));
        }
        Ok(())
    }

    /// Sets the required isolation level. Restricted to administrators, because it protects other tenants
    /// from this organization.
    pub(crate) async fn require_isolation(
        &self,
        caller: &Caller,
        set: ops::RequireIsolation,
    ) -> Result<(), OpError> {
        self.require_admin(caller)?;
        self.update_organization(set.organization_id, OrganizationChange::Isolation(set.isolation)).await
    }

    pub(crate) async fn set_ssh_authorities(
        &self,
        caller: &Caller,
        set: ops::SetSshAuthorities,
    ) -> Result<(), OpError> {
        self.require_owner(caller, set.organization_id)?;
        self.update_organization(set.organization_id, OrganizationChange::SshAuthorities(set.keys)).await
    }

    /// Assigns domains to an organization. Restricted to administrators, because a domain's holder receives
    /// all its requests, including any that carry API keys.
    pub(crate) async fn assign_domains(&self, caller: &Caller, set: ops::GiveDomains) -> Result<(), OpError> {
        self.require_admin(caller)?;
        self.update_organization(set.organization_id, OrganizationChange::Domains(set.domains)).await
    }
}
