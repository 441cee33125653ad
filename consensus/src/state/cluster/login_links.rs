//! Links an account that uses API keys to the same person's SSO login.
//!
//! Equal email addresses prove nothing, because an owner can invite any address and a link can be forwarded. The person
//! therefore presents both a key and a login, and the login gains only the access that the key already has.

use atoll_api::ids::UserId;
use atoll_api::permissions::intersect;
use atoll_api::tokens::TokenHash;

use super::{ApiKeyRecord, ApplyResult, ClusterRejection, ClusterState};

impl ClusterState {
    /// Transfers the membership, keys and invitations that the key's user has in the key's organization.
    pub(super) fn link_login(&mut self, key_hash: TokenHash, login: UserId) -> ApplyResult {
        let key = self.api_keys.get(&key_hash).ok_or(ClusterRejection::NotFound)?;
        let (organization_id, previous) = (key.organization_id, key.user_id);
        if previous == login {
            return Ok(());
        }
        self.check_link(key, login)?;
        let members = self.members.get_mut(&organization_id).ok_or(ClusterRejection::NotFound)?;
        let member = members.remove(&previous).ok_or(ClusterRejection::NotFound)?;
        members.insert(login, member);
        for key in self.api_keys.values_mut() {
            if (key.organization_id, key.user_id) == (organization_id, previous) {
                key.user_id = login;
            }
        }
        for invitation in self.invitations.values_mut() {
            if (invitation.organization_id, invitation.inviter) == (organization_id, previous) {
                invitation.inviter = login;
            }
        }
        Ok(())
    }

    fn check_link(&self, key: &ApiKeyRecord, login: UserId) -> ApplyResult {
        let verified = self.users.get(&login).filter(|user| user.email_verified && !user.email.is_empty());
        if verified.zip(self.users.get(&key.user_id)).is_none_or(|(new, old)| new.email != old.email) {
            return Err(ClusterRejection::LinkEmailDiffers);
        }
        let roles =
            self.member_permissions(key.organization_id, key.user_id).ok_or(ClusterRejection::NotMember)?;
        if key.expires_at_ms.is_some() || intersect(&key.permissions, &roles) != roles {
            return Err(ClusterRejection::LinkKeyLimited);
        }
        // Merging two memberships would give the keys of one the roles of the other.
        match self.member_permissions(key.organization_id, login) {
            Some(_) => Err(ClusterRejection::MemberAlready),
            None => Ok(()),
        }
    }
}
