//! Operations on an organization's members, roles and invitations. Any node can execute them.

use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::{MemberRole, Permission};
use uuid::Uuid;

use crate::{InvitationView, Invited, Joined, MemberView, Password, RoleView};

operations! {
    MemberOp in Member {
        /// Lists members, including users who have only API keys.
        ListMembers { organization_id: OrganizationId } -> Vec<MemberView>,
        /// Sets a member's roles. Owners only.
        SetAccess { organization_id: OrganizationId, user_id: UserId, role: MemberRole, role_ids: BTreeSet<Uuid> } -> MemberView,
        /// Removes a member and their keys for the organization. Owners can remove others, and members can
        /// remove themselves.
        RemoveMember { organization_id: OrganizationId, user_id: Option<UserId> } -> (),
        /// Lists custom and built-in roles.
        ListRoles { organization_id: OrganizationId } -> Vec<RoleView>,
        /// Updates a role, or creates one if `role_id` is `None`. Owners only.
        PutRole {
            organization_id: OrganizationId,
            role_id: Option<Uuid>,
            name: String,
            description: String,
            permissions: BTreeSet<Permission>,
        } -> RoleView,
        /// Deletes a custom role. Owners only.
        DeleteRole { organization_id: OrganizationId, role_id: Uuid } -> (),
        ListInvitations { organization_id: OrganizationId } -> Vec<InvitationView>,
        /// Creates an invitation. `dashboard` is the base URL of its link. Owners only.
        Invite {
            organization_id: OrganizationId,
            email: String,
            role: MemberRole,
            role_ids: BTreeSet<Uuid>,
            expires_at_ms: Option<u64>,
            dashboard: String,
        } -> Invited,
        /// Updates an invitation. If `expires_at_ms` is `None`, the expiry is unchanged. Owners only.
        ReviseInvitation {
            organization_id: OrganizationId,
            invitation_id: Uuid,
            role: MemberRole,
            role_ids: BTreeSet<Uuid>,
            expires_at_ms: Option<u64>,
        } -> InvitationView,
        /// Cancels an invitation. Owners only.
        CancelInvitation { organization_id: OrganizationId, invitation_id: Uuid } -> (),
        /// Lists the invitations sent to the caller's email address.
        ListOwnInvitations {} -> Vec<InvitationView>,
        AcceptInvitation { invitation_id: Uuid } -> InvitationView,
        DeclineInvitation { invitation_id: Uuid } -> (),
        /// Returns an invitation. Requires only its token.
        ReadInvitation { token: Password } -> InvitationView,
        /// Accepts an invitation by its token. Creates a user if the caller is anonymous.
        RedeemInvitation { token: Password, name: Option<String> } -> Joined,
        /// Gives the membership of the caller's API key to `user_id`, whose login the API has verified.
        LinkLogin { user_id: UserId } -> MemberView,
    }
}
