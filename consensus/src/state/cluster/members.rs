//! Users, organization memberships and roles.
//!
//! A key-only user, who just has an API key from an administrator, has no [`UserRecord`]. The key alone
//! determines their permissions.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::{MemberRole, Permission, Permissions};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ApiKeyRecord, ApplyResult, ClusterRejection, ClusterState, OrganizationRecord};

pub const USERS_MAX: usize = 10_000;
pub const MEMBERS_PER_ORGANIZATION_MAX: usize = 1_000;
pub const ROLES_PER_ORGANIZATION_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    pub name: String,
    /// The lowercase email address, or empty if unknown.
    pub email: String,
    /// Whether the identity provider has verified the address.
    pub email_verified: bool,
    pub created_at_ms: u64,
    /// The personal organization created at the user's first login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub personal: Option<OrganizationId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    pub role: MemberRole,
    pub role_ids: BTreeSet<Uuid>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    /// The invitation through which the member joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation_id: Option<Uuid>,
}

impl MemberRecord {
    pub fn owner(now_ms: u64) -> MemberRecord {
        MemberRecord {
            role: MemberRole::Owner,
            role_ids: BTreeSet::new(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            invitation_id: None,
        }
    }
}

/// A custom role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleRecord {
    pub organization_id: OrganizationId,
    pub name: String,
    pub description: String,
    pub permissions: BTreeSet<Permission>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
}

impl ClusterState {
    /// Returns the permissions granted by the user's roles, or `None` if the user is not a member.
    pub fn member_permissions(
        &self,
        organization_id: OrganizationId,
        user_id: UserId,
    ) -> Option<Permissions> {
        if !self.users.contains_key(&user_id) {
            return Some(None);
        }
        let member = self.members.get(&organization_id)?.get(&user_id)?;
        Some(match member.role {
            MemberRole::Owner => None,
            MemberRole::Member => Some(self.permissions_of_roles(&member.role_ids)),
        })
    }

    /// Returns whether the user has left the organization, which revokes the access they issued there. A user
    /// without memberships may have been pruned, and is then treated as a key-only user.
    pub fn has_left(&self, organization_id: OrganizationId, user_id: UserId) -> bool {
        match self.users.contains_key(&user_id) {
            true => self.member_permissions(organization_id, user_id).is_none(),
            false => !self.has_key(organization_id, user_id),
        }
    }

    fn permissions_of_roles(&self, role_ids: &BTreeSet<Uuid>) -> BTreeSet<Permission> {
        let role_permissions = |role_id: &Uuid| -> BTreeSet<Permission> {
            let built_in = built_in_role(*role_id).map(|role| role.permissions.iter().copied().collect());
            built_in
                .or_else(|| self.roles.get(role_id).map(|role| role.permissions.clone()))
                .unwrap_or_default()
        };
        role_ids.iter().flat_map(role_permissions).collect()
    }

    /// The organizations that the user is a member of.
    pub fn memberships(&self, user_id: UserId) -> impl Iterator<Item = OrganizationId> + '_ {
        let is_member = move |members: &BTreeMap<UserId, MemberRecord>| members.contains_key(&user_id);
        self.members.iter().filter(move |(_, members)| is_member(members)).map(|(id, _)| *id)
    }

    /// Records a login. The first login creates the user, and their personal organization if they have one.
    pub(super) fn log_in(
        &mut self,
        user_id: UserId,
        user: UserRecord,
        organization: OrganizationRecord,
    ) -> ApplyResult {
        if let Some(existing) = self.users.get_mut(&user_id) {
            existing.name = user.name;
            existing.email = user.email;
            existing.email_verified = user.email_verified;
            return Ok(());
        }
        self.check_user_limit()?;
        if let Some(organization_id) = user.personal {
            if self.deleted_organizations.contains_key(&organization_id)
                || self.organizations.contains_key(&organization_id)
            {
                return Err(ClusterRejection::NotFound);
            }
            let owner = MemberRecord::owner(user.created_at_ms);
            self.organizations.insert(organization_id, organization);
            self.members.entry(organization_id).or_default().insert(user_id, owner);
        }
        self.grant_ownership_from_keys(user_id, user.created_at_ms);
        self.add_user(user_id, user);
        Ok(())
    }

    /// Checks that another user can be added, possibly by pruning users without memberships.
    pub(super) fn check_user_limit(&self) -> ApplyResult {
        let is_full = self.users.len() >= USERS_MAX;
        match is_full && self.users.keys().all(|user_id| !self.is_orphaned(*user_id)) {
            true => Err(ClusterRejection::TooManyUsers(USERS_MAX as u64)),
            false => Ok(()),
        }
    }

    fn is_orphaned(&self, user_id: UserId) -> bool {
        let belongs = self.memberships(user_id).next().is_some();
        !belongs && self.users.get(&user_id).is_some_and(|user| user.personal.is_none())
    }

    pub(super) fn add_user(&mut self, user_id: UserId, user: UserRecord) {
        if self.users.len() >= USERS_MAX {
            let orphaned: Vec<UserId> =
                self.users.keys().copied().filter(|id| self.is_orphaned(*id)).collect();
            self.users.retain(|user_id, _| !orphaned.contains(user_id));
        }
        self.users.insert(user_id, user);
    }

    /// Creates a user record for a key-only user.
    pub(super) fn ensure_user(&mut self, user_id: UserId, now_ms: u64) -> ApplyResult {
        if self.users.contains_key(&user_id) {
            return Ok(());
        }
        let keys = self.api_keys.values().filter(|key| key.user_id == user_id);
        let first = keys.min_by_key(|key| key.created_at_ms).ok_or(ClusterRejection::NotFound)?;
        let user = UserRecord {
            name: first.name.clone(),
            email: String::new(),
            email_verified: false,
            created_at_ms: first.created_at_ms,
            personal: None,
        };
        self.grant_ownership_from_keys(user_id, now_ms);
        self.users.insert(user_id, user);
        Ok(())
    }

    /// Makes a new user an owner of every organization in which they have a key. The keys' own restrictions
    /// still apply.
    fn grant_ownership_from_keys(&mut self, user_id: UserId, now_ms: u64) {
        for key in self.api_keys.values().filter(|key| key.user_id == user_id) {
            self.members.entry(key.organization_id).or_default().insert(user_id, MemberRecord::owner(now_ms));
        }
    }

    pub(super) fn set_member_access(
        &mut self,
        organization_id: OrganizationId,
        user_id: UserId,
        role: MemberRole,
        role_ids: BTreeSet<Uuid>,
        now_ms: u64,
    ) -> ApplyResult {
        self.check_roles(organization_id, &role_ids)?;
        if role != MemberRole::Owner {
            self.check_other_owner(organization_id, user_id)?;
        }
        let has_key = self.has_key(organization_id, user_id);
        if !self.users.contains_key(&user_id) && !has_key {
            return Err(ClusterRejection::NotFound);
        }
        if role != MemberRole::Owner && self.holds_last_admin_key(organization_id, user_id) {
            return Err(ClusterRejection::LastAdministrator);
        }
        self.ensure_user(user_id, now_ms)?;
        let members = self.members.get_mut(&organization_id).ok_or(ClusterRejection::NotFound)?;
        let member = members.get_mut(&user_id).ok_or(ClusterRejection::NotFound)?;
        member.role = role;
        member.role_ids = role_ids;
        member.updated_at_ms = member.updated_at_ms.max(now_ms);
        if role != MemberRole::Owner {
            self.revoke_invitations_by(organization_id, user_id);
        }
        Ok(())
    }

    /// Removes a member and their keys in the organization. Succeeds if the user has already left.
    pub(super) fn remove_member(
        &mut self,
        organization_id: OrganizationId,
        user_id: UserId,
        now_ms: u64,
    ) -> ApplyResult {
        let has_left = self.member_permissions(organization_id, user_id).is_none();
        if has_left {
            return Ok(());
        }
        if !self.users.contains_key(&user_id) && !self.has_key(organization_id, user_id) {
            return Err(ClusterRejection::NotFound);
        }
        self.check_other_owner(organization_id, user_id)?;
        if self.holds_last_admin_key(organization_id, user_id) {
            return Err(ClusterRejection::LastAdministrator);
        }
        self.ensure_user(user_id, now_ms)?;
        self.api_keys.retain(|_, key| key.user_id != user_id || key.organization_id != organization_id);
        self.revoke_derived_credentials();
        self.remove_membership(organization_id, user_id);
        self.revoke_invitations_by(organization_id, user_id);
        Ok(())
    }

    fn revoke_invitations_by(&mut self, organization_id: OrganizationId, inviter: UserId) {
        self.invitations.retain(|_, it| it.organization_id != organization_id || it.inviter != inviter);
    }

    /// Returns whether the user's keys in this organization are the cluster's only permanent administrator
    /// keys.
    fn holds_last_admin_key(&self, organization_id: OrganizationId, user_id: UserId) -> bool {
        let belongs_to_user =
            |key: &ApiKeyRecord| key.user_id == user_id && key.organization_id == organization_id;
        let mut administrators = self.api_keys.values().filter(|key| key.is_permanent_admin()).peekable();
        administrators.peek().is_some() && administrators.all(belongs_to_user)
    }

    pub(super) fn has_key(&self, organization_id: OrganizationId, user_id: UserId) -> bool {
        self.api_keys.values().any(|key| key.user_id == user_id && key.organization_id == organization_id)
    }

    fn remove_membership(&mut self, organization_id: OrganizationId, user_id: UserId) {
        if let Some(members) = self.members.get_mut(&organization_id) {
            members.remove(&user_id);
            if members.is_empty() {
                self.members.remove(&organization_id);
            }
        }
    }

    /// Checks that the organization has another owner to manage members. An unrestricted, non-expiring key of
    /// a key-only user counts as an owner.
    fn check_other_owner(&self, organization_id: OrganizationId, user_id: UserId) -> ApplyResult {
        let members = self.members.get(&organization_id);
        let is_owner = |member: &MemberRecord| member.role == MemberRole::Owner;
        let others = members.into_iter().flatten().filter(|(other, _)| **other != user_id);
        let by_key = self.api_keys.values().any(|key| {
            key.organization_id == organization_id
                && key.user_id != user_id
                && key.permissions.is_none()
                && key.expires_at_ms.is_none()
                && !self.users.contains_key(&key.user_id)
        });
        match by_key || others.map(|(_, member)| member).any(is_owner) {
            true => Ok(()),
            false => Err(ClusterRejection::LastOwner),
        }
    }

    pub(super) fn check_roles(
        &self,
        organization_id: OrganizationId,
        role_ids: &BTreeSet<Uuid>,
    ) -> ApplyResult {
        let is_known = |role_id: &Uuid| {
            built_in_role(*role_id).is_some()
                || self.roles.get(role_id).is_some_and(|role| role.organization_id == organization_id)
        };
        match role_ids.iter().find(|role_id| !is_known(role_id)) {
            None => Ok(()),
            Some(role_id) => Err(ClusterRejection::RoleUnknown(*role_id)),
        }
    }

    /// Creates or replaces a role.
    pub(super) fn put_role(&mut self, role_id: Uuid, role: RoleRecord) -> ApplyResult {
        if !self.organizations.contains_key(&role.organization_id) || built_in_role(role_id).is_some() {
            return Err(ClusterRejection::NotFound);
        }
        if self.roles.get(&role_id).is_some_and(|existing| existing.organization_id != role.organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let own = self.roles.iter().filter(|(_, existing)| existing.organization_id == role.organization_id);
        let mut others = own.filter(|(id, _)| **id != role_id);
        if others.clone().any(|(_, other)| other.name == role.name) {
            return Err(ClusterRejection::RoleNameTaken(role.name));
        }
        if others.by_ref().count() >= ROLES_PER_ORGANIZATION_MAX {
            return Err(ClusterRejection::TooManyRoles(ROLES_PER_ORGANIZATION_MAX as u64));
        }
        self.roles.insert(role_id, role);
        Ok(())
    }

    /// Deletes the role, if it exists, and removes it from members and invitations.
    pub(super) fn delete_role(&mut self, role_id: Uuid, organization_id: OrganizationId) -> ApplyResult {
        match self.roles.get(&role_id) {
            None => return Ok(()),
            Some(role) if role.organization_id != organization_id => return Err(ClusterRejection::NotFound),
            Some(_) => {}
        }
        self.roles.remove(&role_id);
        for member in self.members.get_mut(&organization_id).into_iter().flatten().map(|(_, member)| member) {
            member.role_ids.remove(&role_id);
        }
        for invitation in self.invitations.values_mut() {
            invitation.role_ids.remove(&role_id);
        }
        Ok(())
    }

    pub(super) fn remove_all_members(&mut self, organization_id: OrganizationId) {
        self.members.remove(&organization_id);
        self.roles.retain(|_, role| role.organization_id != organization_id);
        self.invitations.retain(|_, invitation| invitation.organization_id != organization_id);
    }

    pub(super) fn check_members(&self) {
        for (organization_id, members) in &self.members {
            assert!(
                self.organizations.contains_key(organization_id),
                "unknown organization {organization_id} has members"
            );
            assert!(!members.is_empty(), "{organization_id} has an empty member list");
            for (user_id, member) in members {
                assert!(self.users.contains_key(user_id), "member {user_id} has no user record");
                assert_eq!(self.check_roles(*organization_id, &member.role_ids), Ok(()), "{user_id}");
            }
        }
        for key in self.api_keys.values() {
            let permissions = self.member_permissions(key.organization_id, key.user_id);
            assert!(permissions.is_some(), "non-member {} has the key {:?}", key.user_id, key.name);
        }
        for (role_id, role) in &self.roles {
            assert!(self.organizations.contains_key(&role.organization_id), "{role_id} has no organization");
        }
        for (invitation_id, invitation) in &self.invitations {
            let organization_id = invitation.organization_id;
            assert!(self.organizations.contains_key(&organization_id), "{invitation_id} has no organization");
            assert_eq!(self.check_roles(organization_id, &invitation.role_ids), Ok(()), "{invitation_id}");
        }
    }
}

/// A role that exists in every organization.
#[derive(Debug, PartialEq, Eq)]
pub struct BuiltInRole {
    pub id: Uuid,
    pub name: &'static str,
    pub description: &'static str,
    pub permissions: &'static [Permission],
}

const fn built_in(
    number: u128,
    name: &'static str,
    description: &'static str,
    permissions: &'static [Permission],
) -> BuiltInRole {
    BuiltInRole { id: Uuid::from_u128(number), name, description, permissions }
}

/// The built-in roles, with the IDs defined by the public API.
pub const BUILT_IN_ROLES: [BuiltInRole; 8] = {
    use Permission::*;
    [
        built_in(
            1,
            "Developer",
            "Manages sandboxes, snapshots, volumes, secrets and personal keys",
            &[
                WriteSandboxes,
                DeleteSandboxes,
                WriteSnapshots,
                DeleteSnapshots,
                ReadVolumes,
                WriteVolumes,
                DeleteVolumes,
                ManageSecrets,
                ManageApiKeys,
            ],
        ),
        built_in(2, "Sandboxes Admin", "Manages sandboxes", &[WriteSandboxes, DeleteSandboxes]),
        built_in(3, "Snapshots Admin", "Manages snapshots", &[WriteSnapshots, DeleteSnapshots]),
        built_in(4, "Registries Admin", "Manages registries", &[WriteRegistries, DeleteRegistries]),
        built_in(5, "Super Admin", "Has all permissions except managing members", Permission::ALL),
        built_in(6, "Volumes Admin", "Manages volumes", &[ReadVolumes, WriteVolumes, DeleteVolumes]),
        built_in(7, "Auditor", "Reads the audit log", &[ReadAuditLogs]),
        built_in(
            8,
            "Infrastructure Admin",
            "Manages regions and runners",
            &[WriteRegions, DeleteRegions, ReadRunners, WriteRunners, DeleteRunners],
        ),
    ]
};

pub fn built_in_role(role_id: Uuid) -> Option<&'static BuiltInRole> {
    BUILT_IN_ROLES.iter().find(|role| role.id == role_id)
}
