//! Invitations to organizations. Any holder of an invitation's token can accept it. Accepted and cancelled
//! invitations are deleted.

use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::MemberRole;
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::members::MEMBERS_PER_ORGANIZATION_MAX;
use super::{ApiKeyRecord, ApplyResult, ClusterRejection, ClusterState, MemberRecord, UserRecord};

pub const INVITATIONS_PER_ORGANIZATION_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationRecord {
    pub organization_id: OrganizationId,
    /// The lowercase email address.
    pub email: String,
    pub role: MemberRole,
    pub role_ids: BTreeSet<Uuid>,
    /// The invitation is revoked if this user loses the right to invite.
    pub inviter: UserId,
    /// The API key that last created or changed the invitation. Deleting the key revokes the invitation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inviter_key: Option<TokenHash>,
    /// The inviter's name as shown to the invitee.
    pub invited_by: String,
    pub token_hash: TokenHash,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    pub expires_at_ms: u64,
}

/// The user who accepts an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitee {
    pub user_id: UserId,
    /// The record to create if the user does not exist yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<(TokenHash, ApiKeyRecord)>,
}

impl ClusterState {
    pub fn invitation_by_token(
        &self,
        token_hash: TokenHash,
        now_ms: u64,
    ) -> Option<(Uuid, &InvitationRecord)> {
        let is_match = |invitation: &InvitationRecord| {
            invitation.token_hash == token_hash && now_ms < invitation.expires_at_ms
        };
        self.invitations.iter().find(|(_, invitation)| is_match(invitation)).map(|(id, found)| (*id, found))
    }

    /// Stores an invitation and prunes expired ones. Unless `is_new`, the invitation must still exist.
    pub(super) fn put_invitation(
        &mut self,
        invitation_id: Uuid,
        invitation: InvitationRecord,
        is_new: bool,
    ) -> ApplyResult {
        if !is_new && !self.invitations.contains_key(&invitation_id) {
            return Err(ClusterRejection::NotFound);
        }
        let organization_id = invitation.organization_id;
        if !self.organizations.contains_key(&organization_id)
            || self
                .invitations
                .get(&invitation_id)
                .is_some_and(|existing| existing.organization_id != organization_id)
        {
            return Err(ClusterRejection::NotFound);
        }
        self.check_roles(organization_id, &invitation.role_ids)?;
        let is_pending = |existing: &InvitationRecord| existing.expires_at_ms > invitation.updated_at_ms;
        let others: Vec<&InvitationRecord> = self
            .invitations
            .iter()
            .filter(|(id, existing)| **id != invitation_id && existing.organization_id == organization_id)
            .map(|(_, existing)| existing)
            .filter(|existing| is_pending(existing))
            .collect();
        if others.iter().any(|existing| existing.email == invitation.email) {
            return Err(ClusterRejection::InvitedAlready(invitation.email));
        }
        if others.len() >= INVITATIONS_PER_ORGANIZATION_MAX {
            return Err(ClusterRejection::TooManyInvitations(INVITATIONS_PER_ORGANIZATION_MAX as u64));
        }
        self.invitations.retain(|_, existing| is_pending(existing));
        self.invitations.insert(invitation_id, invitation);
        Ok(())
    }

    /// Adds the invitee as a member. Idempotent for the same user.
    pub(super) fn accept_invitation(
        &mut self,
        invitation_id: Uuid,
        invitee: Invitee,
        now_ms: u64,
    ) -> ApplyResult {
        let Invitee { user_id, user, key } = invitee;
        let Some(invitation) = self.invitations.get(&invitation_id) else {
            let mut memberships = self.members.values().filter_map(|members| members.get(&user_id));
            let has_joined = memberships.any(|member| member.invitation_id == Some(invitation_id));
            return if has_joined { Ok(()) } else { Err(ClusterRejection::NotFound) };
        };
        if now_ms >= invitation.expires_at_ms {
            return Err(ClusterRejection::NotFound);
        }
        let organization_id = invitation.organization_id;
        let (role, role_ids) = (invitation.role, invitation.role_ids.clone());
        let is_known = self.users.contains_key(&user_id);
        let has_keys = self.api_keys.values().any(|key| key.user_id == user_id);
        if !is_known && user.is_some() == has_keys {
            return Err(ClusterRejection::NotFound);
        }
        if !is_known {
            self.check_user_limit()?;
        }
        if !is_known && self.has_key(organization_id, user_id) {
            return Err(ClusterRejection::MemberAlready);
        }
        let members = self.members.get(&organization_id);
        if members.is_some_and(|members| members.contains_key(&user_id)) {
            return Err(ClusterRejection::MemberAlready);
        }
        if members.is_some_and(|members| members.len() >= MEMBERS_PER_ORGANIZATION_MAX) {
            return Err(ClusterRejection::TooManyMembers(MEMBERS_PER_ORGANIZATION_MAX as u64));
        }
        if key.as_ref().is_some_and(|(_, key)| {
            (key.user_id, key.organization_id) != (user_id, organization_id) || key.may_administer
        }) {
            return Err(ClusterRejection::NotFound);
        }
        let member = MemberRecord {
            role,
            role_ids,
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            invitation_id: Some(invitation_id),
        };
        match user {
            Some(user) if !is_known => self.add_user(user_id, user),
            _ => self.ensure_user(user_id, now_ms)?,
        }
        self.members.entry(organization_id).or_default().insert(user_id, member);
        if let Some((key_hash, key)) = key {
            self.api_keys.insert(key_hash, key);
        }
        self.invitations.remove(&invitation_id);
        Ok(())
    }
}
