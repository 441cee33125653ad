//! Operations on members and roles. Only owners can manage other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::{MemberRole, Permission};
use atoll_cluster::mail::Mailer;
use atoll_cluster::settings::Live;
use atoll_common::clock::now_ms;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    BUILT_IN_ROLES, BuiltInRole, ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState,
    MemberRecord, RoleRecord, built_in_role,
};
use atoll_ops::callers::{is_login, may_administer};
use atoll_ops::members::{self as ops, MemberOp};
use atoll_ops::*;
use tracing::info;
use uuid::Uuid;

use super::keys::visible_keys;
use crate::caller_key::CallerKey;
use crate::region::unavailable;

pub(crate) struct MemberHandler {
    pub(super) cluster: ClusterGroup,
    pub(super) mailer: Live<Option<Arc<Mailer>>>,
}

impl MemberHandler {
    pub(crate) fn new(cluster: ClusterGroup, mailer: Live<Option<Arc<Mailer>>>) -> MemberHandler {
        MemberHandler { cluster, mailer }
    }

    pub async fn perform(&self, caller: &Caller, op: MemberOp) -> Result<OpResponse, OpError> {
        // Make changes committed through other nodes visible (read-your-writes).
        match &op {
            MemberOp::ListMembers(_)
            | MemberOp::ListRoles(_)
            | MemberOp::ListInvitations(_)
            | MemberOp::ListOwnInvitations(_) => self.cluster.catch_up().await,
            _ => self.cluster.linearize().await.map_err(unavailable)?,
        }
        Ok(match op {
            MemberOp::ListMembers(ops::ListMembers { organization_id }) => {
                self.require_member(caller, organization_id)?;
                ops::ListMembers::reply(self.cluster.read(|state| members_of(state, organization_id)))
            }
            MemberOp::SetAccess(set) => ops::SetAccess::reply(self.set_access(caller, set).await?),
            MemberOp::LinkLogin(ops::LinkLogin { user_id }) => {
                ops::LinkLogin::reply(self.link_login(caller, user_id).await?)
            }
            MemberOp::RemoveMember(remove) => {
                ops::RemoveMember::reply(self.remove_member(caller, remove).await?)
            }
            MemberOp::ListRoles(ops::ListRoles { organization_id }) => {
                self.require_member(caller, organization_id)?;
                ops::ListRoles::reply(self.cluster.read(|state| roles_of(state, organization_id)))
            }
            MemberOp::PutRole(put) => ops::PutRole::reply(self.put_role(caller, put).await?),
            MemberOp::DeleteRole(ops::DeleteRole { organization_id, role_id }) => {
                self.require_owner(caller, organization_id)?;
                if built_in_role(role_id).is_some() {
                    return Err(OpError::BadRequest("built-in roles cannot be changed".into()));
                }
                self.propose(ClusterCommand::DeleteRole { role_id, organization_id }).await?;
                info!(%organization_id, %role_id, by = caller.key_name, "role deleted");
                ops::DeleteRole::reply(())
            }
            MemberOp::ListInvitations(ops::ListInvitations { organization_id }) => {
                self.require_member(caller, organization_id)?;
                ops::ListInvitations::reply(self.invitations_to(organization_id))
            }
            MemberOp::Invite(invite) => ops::Invite::reply(self.invite(caller, invite).await?),
            MemberOp::ReviseInvitation(revise) => {
                ops::ReviseInvitation::reply(self.update_invitation(caller, revise).await?)
            }
            MemberOp::CancelInvitation(cancel) => {
                ops::CancelInvitation::reply(self.cancel_invitation(caller, cancel).await?)
            }
            MemberOp::ListOwnInvitations(_) => ops::ListOwnInvitations::reply(self.invitations_for(caller)),
            MemberOp::AcceptInvitation(ops::AcceptInvitation { invitation_id }) => {
                ops::AcceptInvitation::reply(self.accept_invitation(caller, invitation_id).await?)
            }
            MemberOp::DeclineInvitation(ops::DeclineInvitation { invitation_id }) => {
                ops::DeclineInvitation::reply(self.decline_invitation(caller, invitation_id).await?)
            }
            MemberOp::ReadInvitation(ops::ReadInvitation { token }) => {
                ops::ReadInvitation::reply(self.invitation_by_token(&token)?)
            }
            MemberOp::RedeemInvitation(redeem) => {
                ops::RedeemInvitation::reply(self.redeem_invitation(caller, redeem).await?)
            }
        })
    }

    pub(crate) fn require_member(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<(), OpError> {
        require_member(&self.cluster, caller, organization_id)
    }

    pub(crate) fn require_owner(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<(), OpError> {
        require_owner(&self.cluster, caller, organization_id)
    }

    /// Checks that the caller may manage the user. Owners may manage every member except cluster
    /// administrators.
    fn require_can_manage(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
        user_id: UserId,
    ) -> Result<(), OpError> {
        self.require_owner(caller, organization_id)?;
        let is_protected = self.cluster.read(|state| {
            let is_admin = state.api_keys.values().any(|key| {
                key.may_administer && key.user_id == user_id && key.organization_id == organization_id
            });
            is_admin && !may_administer(state, caller)
        });
        match is_protected {
            false => Ok(()),
            true => Err(OpError::Forbidden(
                "this member is a cluster administrator, so only administrators may do that".into(),
            )),
        }
    }

    async fn set_access(&self, caller: &Caller, set: ops::SetAccess) -> Result<MemberView, OpError> {
        let ops::SetAccess { organization_id, user_id, role, role_ids } = set;
        self.require_can_manage(caller, organization_id, user_id)?;
        let now_ms = now_ms();
        let command = ClusterCommand::SetMemberAccess { organization_id, user_id, role, role_ids, now_ms };
        self.propose(command).await?;
        info!(%organization_id, %user_id, ?role, by = caller.key_name, "member's access changed");
        self.cluster.linearize().await.map_err(unavailable)?;
        let mut members = self.cluster.read(|state| members_of(state, organization_id)).into_iter();
        members.find(|member| member.user_id == user_id).ok_or_else(no_member)
    }

    async fn link_login(&self, caller: &Caller, user_id: UserId) -> Result<MemberView, OpError> {
        let key_hash = CallerKey::lookup(&self.cluster, caller).await?.hash.ok_or_else(|| {
            OpError::BadRequest("authenticate with an API key of the account that you want to link".into())
        })?;
        self.propose(ClusterCommand::LinkLogin { key_hash, user_id }).await?;
        let organization_id = caller.organization_id;
        info!(%organization_id, %user_id, previous = %caller.user_id, "account linked to a login");
        self.cluster.linearize().await.map_err(unavailable)?;
        let mut members = self.cluster.read(|state| members_of(state, organization_id)).into_iter();
        members.find(|member| member.user_id == user_id).ok_or_else(no_member)
    }

    async fn remove_member(&self, caller: &Caller, remove: ops::RemoveMember) -> Result<(), OpError> {
        let ops::RemoveMember { organization_id, user_id } = remove;
        let user_id = match user_id {
            Some(user_id) if user_id != caller.user_id => {
                self.require_can_manage(caller, organization_id, user_id)?;
                user_id
            }
            // A restricted API key must not be able to remove its user from the organization.
            _ if !is_login(caller) && !caller.has_permission(Permission::ManageApiKeys) => {
                let message = format!("the API key needs the permission {}", Permission::ManageApiKeys);
                return Err(OpError::Forbidden(message));
            }
            _ => {
                self.require_member(caller, organization_id)?;
                caller.user_id
            }
        };
        let command = ClusterCommand::RemoveMember { organization_id, user_id, now_ms: now_ms() };
        self.propose(command).await?;
        info!(%organization_id, %user_id, by = caller.key_name, "member removed");
        Ok(())
    }

    async fn put_role(&self, caller: &Caller, put: ops::PutRole) -> Result<RoleView, OpError> {
        let ops::PutRole { organization_id, role_id, name, description, permissions } = put;
        self.require_owner(caller, organization_id)?;
        let now_ms = now_ms();
        let created_at_ms = match role_id {
            None => now_ms,
            Some(role_id) if built_in_role(role_id).is_some() => {
                return Err(OpError::BadRequest("built-in roles cannot be changed".into()));
            }
            Some(role_id) => {
                let existing = |role: &&RoleRecord| role.organization_id == organization_id;
                let existing = self
                    .cluster
                    .read(|state| state.roles.get(&role_id).filter(existing).map(|role| role.created_at_ms));
                existing.ok_or_else(|| OpError::NotFound(format!("Role {role_id} not found")))?
            }
        };
        let role_id = role_id.unwrap_or_else(Uuid::new_v4);
        let role = RoleRecord {
            organization_id,
            name,
            description,
            permissions,
            created_at_ms,
            updated_at_ms: now_ms,
        };
        self.propose(ClusterCommand::PutRole { role_id, role: Box::new(role.clone()) }).await?;
        info!(%organization_id, name = role.name, by = caller.key_name, "role set");
        Ok(custom_role_view(role_id, &role))
    }

    pub(crate) async fn propose(&self, command: ClusterCommand) -> Result<(), OpError> {
        match self.cluster.propose(command).await.map_err(unavailable)? {
            ClusterOutcome::Applied => Ok(()),
            ClusterOutcome::Rejected(ClusterRejection::NotFound) => Err(no_member()),
            ClusterOutcome::Rejected(rejection @ ClusterRejection::RoleUnknown(_)) => {
                Err(OpError::BadRequest(rejection.to_string()))
            }
            ClusterOutcome::Rejected(rejection) => Err(OpError::Conflict(rejection.to_string())),
        }
    }
}

/// Checks that the caller belongs to the organization. Administrators pass for every organization.
pub(crate) fn require_member(
    cluster: &ClusterGroup,
    caller: &Caller,
    organization_id: OrganizationId,
) -> Result<(), OpError> {
    let allowed = caller.organization_id == organization_id
        || cluster.read(|state| {
            may_administer(state, caller) && state.organizations.contains_key(&organization_id)
        });
    match allowed {
        true => Ok(()),
        false => Err(OpError::Forbidden(format!(
            "Invalid authentication context: your credentials are not for organization {organization_id}"
        ))),
    }
}

/// Checks that the caller has owner rights. A restricted key never does, even if its user is an owner.
pub(crate) fn require_owner(
    cluster: &ClusterGroup,
    caller: &Caller,
    organization_id: OrganizationId,
) -> Result<(), OpError> {
    require_member(cluster, caller, organization_id)?;
    match caller.permissions.is_none() {
        true => Ok(()),
        false => Err(OpError::Forbidden("only owners of the organization may do that".into())),
    }
}

fn no_member() -> OpError {
    OpError::NotFound("the organization has no such member, role or invitation".into())
}

/// Lists an organization's members. Users who have only API keys are listed under the name of their first
/// key.
fn members_of(state: &ClusterState, organization_id: OrganizationId) -> Vec<MemberView> {
    let members = state.members.get(&organization_id);
    let view = |(user_id, member): (&UserId, &MemberRecord)| {
        let user = state.users.get(user_id)?;
        Some(MemberView {
            user_id: *user_id,
            organization_id,
            name: user.name.clone(),
            email: user.email.clone(),
            role: member.role,
            roles: roles_by_id(state, &member.role_ids),
            created_at_ms: member.created_at_ms,
            updated_at_ms: member.updated_at_ms,
        })
    };
    let mut all: BTreeMap<UserId, MemberView> =
        members.into_iter().flatten().filter_map(view).map(|member| (member.user_id, member)).collect();
    for (_, key) in visible_keys(state, organization_id) {
        if state.users.contains_key(&key.user_id) {
            continue;
        }
        let role = if key.permissions.is_none() { MemberRole::Owner } else { MemberRole::Member };
        let member = all.entry(key.user_id).or_insert_with(|| MemberView {
            user_id: key.user_id,
            organization_id,
            name: key.name,
            email: String::new(),
            role,
            roles: Vec::new(),
            created_at_ms: key.created_at_ms,
            updated_at_ms: key.created_at_ms,
        });
        if role == MemberRole::Owner {
            member.role = role;
        }
        member.updated_at_ms = key.created_at_ms;
    }
    let mut all: Vec<MemberView> = all.into_values().collect();
    all.sort_by_key(|member| (member.created_at_ms, member.user_id));
    all
}

fn roles_of(state: &ClusterState, organization_id: OrganizationId) -> Vec<RoleView> {
    let custom = state.roles.iter().filter(|(_, role)| role.organization_id == organization_id);
    let mut custom: Vec<RoleView> = custom.map(|(role_id, role)| custom_role_view(*role_id, role)).collect();
    custom.sort_by(|a, b| a.name.cmp(&b.name));
    BUILT_IN_ROLES.iter().map(built_in_role_view).chain(custom).collect()
}

pub(crate) fn roles_by_id(state: &ClusterState, role_ids: &BTreeSet<Uuid>) -> Vec<RoleView> {
    let role = |role_id: &Uuid| {
        let built_in = built_in_role(*role_id).map(built_in_role_view);
        built_in.or_else(|| state.roles.get(role_id).map(|role| custom_role_view(*role_id, role)))
    };
    role_ids.iter().filter_map(role).collect()
}

fn custom_role_view(role_id: Uuid, role: &RoleRecord) -> RoleView {
    RoleView {
        role_id,
        name: role.name.clone(),
        description: role.description.clone(),
        permissions: role.permissions.clone(),
        is_built_in: false,
        created_at_ms: role.created_at_ms,
        updated_at_ms: role.updated_at_ms,
    }
}

fn built_in_role_view(role: &BuiltInRole) -> RoleView {
    RoleView {
        role_id: role.id,
        name: role.name.to_owned(),
        description: role.description.to_owned(),
        permissions: role.permissions.iter().copied().collect(),
        is_built_in: true,
        created_at_ms: 0,
        updated_at_ms: 0,
    }
}
