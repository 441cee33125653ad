//! Operations on who belongs to an organization, and what they may do there. Any node can carry them out.

use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::{MemberRole, Permission};
use uuid::Uuid;

use crate::{InvitationView, Invited, Joined, MemberView, Password, RoleView};

operations! {
    MemberOp in Member {
        /// Also those who have only keys.
        ListMembers { organization_id: OrganizationId } -> Vec<MemberView>,
        /// For owners.
        SetAccess { organization_id: OrganizationId, user_id: UserId, role: MemberRole, role_ids: BTreeSet<Uuid> } -> MemberView,
        /// For owners, and for everybody about themselves. With the keys that they have there.
        RemoveMember { organization_id: OrganizationId, user_id: Option<UserId> } -> (),
        /// With the built-in ones.
        ListRoles { organization_id: OrganizationId } -> Vec<RoleView>,
        /// For owners. `None`: a new one.
        PutRole {
            organization_id: OrganizationId,
            role_id: Option<Uuid>,
            name: String,
            description: String,
            permissions: BTreeSet<Permission>,
        } -> RoleView,
        /// For owners.
        DeleteRole { organization_id: OrganizationId, role_id: Uuid } -> (),
        ListInvitations { organization_id: OrganizationId } -> Vec<InvitationView>,
        /// For owners. `dashboard` is where the invited will open it.
        Invite {
            organization_id: OrganizationId,
            email: String,
            role: MemberRole,
            role_ids: BTreeSet<Uuid>,
            expires_at_ms: Option<u64>,
            dashboard: String,
        } -> Invited,
        /// For owners. `None`: it ends when it would have.
        ReviseInvitation {
            organization_id: OrganizationId,
            invitation_id: Uuid,
            role: MemberRole,
            role_ids: BTreeSet<Uuid>,
            expires_at_ms: Option<u64>,
        } -> InvitationView,
        /// For owners.
        CancelInvitation { organization_id: OrganizationId, invitation_id: Uuid } -> (),
        /// Those for the caller's address.
        ListOwnInvitations {} -> Vec<InvitationView>,
        AcceptInvitation { invitation_id: Uuid } -> InvitationView,
        DeclineInvitation { invitation_id: Uuid } -> (),
        /// For whoever has its token.
        ReadInvitation { token: Password } -> InvitationView,
        /// For whoever has its token. Somebody who is no user yet becomes one.
        RedeemInvitation { token: Password, name: Option<String> } -> Joined,
    }
}
