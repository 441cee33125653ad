//! Operations on invitations. Anyone with the link can accept an invitation. Logged-in users also see the
//! invitations sent to their email address.

use crate::caller_key::{CallerKey, key_permissions};
use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::tokens::{ApiKey, TokenHash};
use atoll_cluster::mail::normalize_address;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState, InvitationRecord, Invitee, UserRecord};
use atoll_ops::callers::is_login;
use atoll_ops::members as ops;
use atoll_ops::*;
use tracing::info;
use uuid::Uuid;

use super::members::{MemberHandler, roles_by_id};
use super::users::first_key;

const DEFAULT_TTL_MS: u64 = 7 * 24 * 3_600 * 1_000;
const MAX_TTL_MS: u64 = 90 * 24 * 3_600 * 1_000;

impl MemberHandler {
    pub(crate) fn invitations_to(&self, organization_id: OrganizationId) -> Vec<InvitationView> {
        self.open_invitations(|invitation| invitation.organization_id == organization_id)
    }

    pub(crate) fn invitations_for(&self, caller: &Caller) -> Vec<InvitationView> {
        match self.cluster.read(|state| verified_email(state, caller)) {
            Some(email) => self.open_invitations(|invitation| invitation.email == email),
            None => Vec::new(),
        }
    }

    fn open_invitations(&self, predicate: impl Fn(&InvitationRecord) -> bool) -> Vec<InvitationView> {
        let now_ms = now_ms();
        self.cluster.read(|state| {
            let open = state
                .invitations
                .iter()
                .filter(|(_, invitation)| now_ms < invitation.expires_at_ms && predicate(invitation));
            let mut all: Vec<InvitationView> =
                open.map(|(id, invitation)| view(state, *id, invitation)).collect();
            all.sort_by_key(|invitation| invitation.created_at_ms);
            all
        })
    }

    pub(crate) async fn invite(&self, caller: &Caller, invite: ops::Invite) -> Result<Invited, OpError> {
        let ops::Invite { organization_id, email, role, role_ids, expires_at_ms, dashboard } = invite;
        self.require_owner(caller, organization_id)?;
        let email = normalize_address(&email).map_err(OpError::BadRequest)?;
        let now_ms = now_ms();
        let key = CallerKey::lookup(&self.cluster, caller).await?;
        let expires_at_ms =
            key.cap(validate_expiry(expires_at_ms, now_ms)?.unwrap_or(now_ms + DEFAULT_TTL_MS));
        let token = hex::encode(rand::random::<[u8; 32]>());
        let invitation_id = Uuid::new_v4();
        let invitation = InvitationRecord {
            organization_id,
            email,
            role,
            role_ids,
            inviter: caller.user_id,
            inviter_key: key.hash,
            invited_by: self.cluster.read(|state| inviter_name(state, caller)),
            token_hash: TokenHash::of(&token),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            expires_at_ms,
        };
        let command = ClusterCommand::PutInvitation {
            invitation_id,
            invitation: Box::new(invitation.clone()),
            is_new: true,
        };
        self.propose(command).await?;
        info!(%organization_id, %invitation_id, by = caller.key_name, "invitation created");
        let invitation = self.cluster.read(|state| view(state, invitation_id, &invitation));
        let link = format!("{dashboard}#invitation={token}");
        let is_mailed = match (self.mailer)() {
            Some(mailer) => mailer.invite(&invitation, &token).await,
            None => false,
        };
        Ok(Invited { invitation, link: Password(link), is_mailed })
    }

    pub(crate) async fn update_invitation(
        &self,
        caller: &Caller,
        update: ops::ReviseInvitation,
    ) -> Result<InvitationView, OpError> {
        let ops::ReviseInvitation { organization_id, invitation_id, role, role_ids, expires_at_ms } = update;
        self.require_owner(caller, organization_id)?;
        let now_ms = now_ms();
        let existing =
            self.find_invitation(invitation_id, |existing| existing.organization_id == organization_id)?;
        let key = CallerKey::lookup(&self.cluster, caller).await?;
        let expires_at_ms =
            key.cap(validate_expiry(expires_at_ms, now_ms)?.unwrap_or(existing.expires_at_ms));
        let invitation = InvitationRecord {
            role,
            role_ids,
            expires_at_ms,
            updated_at_ms: now_ms,
            inviter_key: key.hash,
            ..existing
        };
        let command = ClusterCommand::PutInvitation {
            invitation_id,
            invitation: Box::new(invitation.clone()),
            is_new: false,
        };
        self.propose(command).await?;
        Ok(self.cluster.read(|state| view(state, invitation_id, &invitation)))
    }

    pub(crate) async fn cancel_invitation(
        &self,
        caller: &Caller,
        cancel: ops::CancelInvitation,
    ) -> Result<(), OpError> {
        let ops::CancelInvitation { organization_id, invitation_id } = cancel;
        self.require_owner(caller, organization_id)?;
        self.find_invitation(invitation_id, |existing| existing.organization_id == organization_id)?;
        self.propose(ClusterCommand::EndInvitation { invitation_id }).await
    }

    pub(crate) async fn accept_invitation(
        &self,
        caller: &Caller,
        invitation_id: Uuid,
    ) -> Result<InvitationView, OpError> {
        let invitation = self.find_own_invitation(caller, invitation_id)?;
        let view = self.cluster.read(|state| view(state, invitation_id, &invitation));
        let joining = Invitee { user_id: caller.user_id, user: None, key: None };
        self.join(invitation_id, joining).await?;
        Ok(view)
    }

    pub(crate) async fn decline_invitation(
        &self,
        caller: &Caller,
        invitation_id: Uuid,
    ) -> Result<(), OpError> {
        self.find_own_invitation(caller, invitation_id)?;
        self.propose(ClusterCommand::EndInvitation { invitation_id }).await
    }

    pub(crate) fn invitation_by_token(&self, token: &Password) -> Result<InvitationView, OpError> {
        let found = self.cluster.read(|state| {
            let (id, invitation) = state.invitation_by_token(TokenHash::of(&token.0), now_ms())?;
            Some(view(state, id, invitation))
        });
        found.ok_or_else(invitation_not_found)
    }

    /// Accepts an invitation by its token. Also issues an API key for the organization, unless the caller is
    /// logged in. A caller's own key limits the permissions and lifetime of the new key.
    pub(crate) async fn redeem_invitation(
        &self,
        caller: &Caller,
        redeem: ops::RedeemInvitation,
    ) -> Result<Joined, OpError> {
        let ops::RedeemInvitation { token, name } = redeem;
        let invitation = self.invitation_by_token(&token)?;
        let organization_id = invitation.organization_id;
        let now_ms = now_ms();
        let (user_id, user) = if caller.is_anonymous() {
            let name = name.ok_or_else(|| OpError::BadRequest("name is required".into()))?;
            let user = UserRecord {
                name,
                // The address is unverified, because the link may have been forwarded.
                email: invitation.email,
                email_verified: false,
                created_at_ms: now_ms,
                personal: None,
            };
            (UserId(Uuid::new_v4()), Some(user))
        } else {
            (caller.user_id, None)
        };
        let key = (!is_login(caller)).then(|| ApiKey::from_random(rand::random()));
        // Otherwise the holder of a temporary key could redeem their own invitation for a permanent key.
        let inviter_key = self.find_invitation(invitation.invitation_id, |_| true)?.inviter_key;
        let inviter_expiry = self.cluster.read(|state| state.api_keys.get(&inviter_key?)?.expires_at_ms);
        let (permissions, own_expiry) = if caller.is_anonymous() {
            (None, None)
        } else {
            let own_expiry = CallerKey::lookup(&self.cluster, caller).await?.expires_at_ms;
            (key_permissions(&self.cluster, caller), own_expiry)
        };
        let expires_at_ms = inviter_expiry.into_iter().chain(own_expiry).min();
        let record = |key: &ApiKey| first_key(key, organization_id, user_id, permissions, expires_at_ms);
        let joining = Invitee { user_id, user, key: key.as_ref().map(|key| (key.hash(), record(key))) };
        self.join(invitation.invitation_id, joining).await?;
        Ok(Joined {
            organization_id,
            organization_name: invitation.organization_name,
            key: key.map(|key| Password(key.reveal().to_owned())),
        })
    }

    async fn join(&self, invitation_id: Uuid, joining: Invitee) -> Result<(), OpError> {
        let user_id = joining.user_id;
        let joining = Box::new(joining);
        self.propose(ClusterCommand::AcceptInvitation { invitation_id, joining, now_ms: now_ms() }).await?;
        info!(%invitation_id, %user_id, "invitation accepted");
        Ok(())
    }

    fn find_invitation(
        &self,
        invitation_id: Uuid,
        predicate: impl Fn(&InvitationRecord) -> bool,
    ) -> Result<InvitationRecord, OpError> {
        let existing = self.cluster.read(|state| {
            state.invitations.get(&invitation_id).filter(|existing| predicate(existing)).cloned()
        });
        existing.ok_or_else(invitation_not_found)
    }

    /// Looks up an invitation addressed to the caller. Invitations to other users are reported as not found.
    fn find_own_invitation(&self, caller: &Caller, invitation_id: Uuid) -> Result<InvitationRecord, OpError> {
        let email =
            self.cluster.read(|state| verified_email(state, caller)).ok_or_else(invitation_not_found)?;
        self.find_invitation(invitation_id, |existing| {
            existing.email == email && now_ms() < existing.expires_at_ms
        })
    }
}

fn invitation_not_found() -> OpError {
    OpError::NotFound("the invitation does not exist or has expired; ask for a new one".into())
}

fn validate_expiry(requested: Option<u64>, now_ms: u64) -> Result<Option<u64>, OpError> {
    match requested {
        Some(at_ms) if at_ms <= now_ms || at_ms > now_ms + MAX_TTL_MS => {
            Err(OpError::BadRequest("expiresAt must be within the next 90 days".into()))
        }
        requested => Ok(requested),
    }
}

fn verified_email(state: &ClusterState, caller: &Caller) -> Option<String> {
    let user = state.users.get(&caller.user_id)?;
    user.email_verified.then(|| user.email.clone()).filter(|email| !email.is_empty())
}

/// Returns the name shown to the invitee, preferring the inviter's verified email address.
fn inviter_name(state: &ClusterState, caller: &Caller) -> String {
    match state.users.get(&caller.user_id) {
        Some(user) if user.email_verified && !user.email.is_empty() => user.email.clone(),
        Some(user) => user.name.clone(),
        None => caller.key_name.clone(),
    }
}

fn view(state: &ClusterState, invitation_id: Uuid, invitation: &InvitationRecord) -> InvitationView {
    let organization = state.organizations.get(&invitation.organization_id);
    InvitationView {
        invitation_id,
        organization_id: invitation.organization_id,
        organization_name: organization.map(|organization| organization.name.clone()).unwrap_or_default(),
        email: invitation.email.clone(),
        invited_by: invitation.invited_by.clone(),
        role: invitation.role,
        roles: roles_by_id(state, &invitation.role_ids),
        created_at_ms: invitation.created_at_ms,
        updated_at_ms: invitation.updated_at_ms,
        expires_at_ms: invitation.expires_at_ms,
    }
}
