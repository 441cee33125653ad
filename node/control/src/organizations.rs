//! Operations on organizations. Administrators create organizations and issue their first API key.

mod audit;
mod domains;
mod egress;
mod invitations;
mod itemized;
mod keys;
pub(crate) mod members;
pub(crate) mod quotas;
pub(crate) mod secrets;
mod settings;
mod users;

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, RegionName};
use atoll_common::clock::now_ms;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{ClusterCommand, OrganizationChange, OrganizationRecord, Suspension};
use atoll_ops::OpError;
use atoll_ops::cluster::CreateOrganization;
use tracing::info;
use uuid::Uuid;

use crate::cluster::ClusterHandler;
use crate::region::unavailable;
use crate::requirements::require_region;

/// Returns the region for a request that specifies none: the organization's default, or else this node's
/// region.
pub(crate) fn default_region(cluster: &ClusterGroup, home: &RegionName, caller: &Caller) -> RegionName {
    let configured = cluster.read(|state| {
        let organization = state.organizations.get(&caller.organization_id)?;
        // A cluster restored from a backup may not have all of its regions.
        organization.default_region.clone().filter(|region| state.has_nodes_in(region))
    });
    configured.unwrap_or_else(|| home.clone())
}

impl ClusterHandler {
    pub(crate) async fn create_organization(
        &self,
        caller: &Caller,
        create: CreateOrganization,
    ) -> Result<(OrganizationId, OrganizationRecord), OpError> {
        let CreateOrganization { name, default_region } = create;
        self.require_admin(caller)?;
        if let Some(region) = &default_region {
            require_region(&self.cluster, region)?;
        }
        let organization_id = OrganizationId(Uuid::new_v4());
        let organization = OrganizationRecord {
            name,
            created_by: caller.user_id,
            created_at_ms: now_ms(),
            default_region,
            suspension: None,
            default_queue_minutes: None,
            settings: Default::default(),
        };
        let create =
            ClusterCommand::CreateOrganization { organization_id, organization: organization.clone() };
        self.propose(create).await?;
        info!(%organization_id, name = organization.name, by = caller.key_name, "organization created");
        Ok((organization_id, organization))
    }

    pub(crate) async fn delete_organization(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<(), OpError> {
        self.require_admin(caller)?;
        if organization_id == caller.organization_id {
            let message =
                "your API key belongs to this organization; delete it with another organization's key";
            return Err(OpError::BadRequest(message.into()));
        }
        self.require_organization(organization_id).await?;
        self.propose(ClusterCommand::DeleteOrganization { organization_id, now_ms: now_ms() }).await?;
        info!(%organization_id, by = caller.key_name, "organization deleted");
        Ok(())
    }

    pub(crate) async fn set_default_region(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
        region: RegionName,
    ) -> Result<(), OpError> {
        self.require_owner(caller, organization_id)?;
        require_region(&self.cluster, &region)?;
        self.update_organization(organization_id, OrganizationChange::DefaultRegion(Some(region))).await
    }

    pub(crate) async fn set_default_queue(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
        minutes: Option<u32>,
    ) -> Result<(), OpError> {
        self.require_owner(caller, organization_id)?;
        self.update_organization(organization_id, OrganizationChange::DefaultQueueMinutes(minutes)).await
    }

    pub(crate) fn require_owner(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<(), OpError> {
        let is_owner = caller.organization_id == organization_id && caller.permissions.is_none();
        if is_owner { Ok(()) } else { self.require_admin(caller) }
    }

    pub(crate) async fn suspend(
        &self,
        organization_id: OrganizationId,
        suspension: Option<Suspension>,
    ) -> Result<(), OpError> {
        info!(%organization_id, ?suspension, "suspension");
        self.update_organization(organization_id, OrganizationChange::Suspension(suspension)).await
    }

    pub(crate) async fn update_organization(
        &self,
        organization_id: OrganizationId,
        change: OrganizationChange,
    ) -> Result<(), OpError> {
        self.require_organization(organization_id).await?;
        self.propose(ClusterCommand::ReviseOrganization { organization_id, change }).await
    }

    pub(crate) async fn require_organization(&self, organization_id: OrganizationId) -> Result<(), OpError> {
        let exists = || self.cluster.read(|state| state.organizations.contains_key(&organization_id));
        if exists() {
            return Ok(());
        }
        // The organization may have just been created through another node.
        self.cluster.linearize().await.map_err(unavailable)?;
        match exists() {
            true => Ok(()),
            false => Err(OpError::NotFound(format!("Organization {organization_id} not found"))),
        }
    }
}
