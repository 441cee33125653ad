//! Invitations to join an organization.

use atoll_api_rest::{
    CreateOrganizationInvitation, ErrorBody, InvitationToken, NewOrganizationInvitation,
    OrganizationInvitation, RedeemInvitation, RedeemedInvitation, Timestamp, UpdateOrganizationInvitation,
};
use atoll_ops::{InvitationView, Password, members as ops};
use axum::Json;
use http::StatusCode;
use uuid::Uuid;

use super::api_keys::validate_name;
use super::members::{role, role_name};
use super::organizations::organization_param;
use crate::common::auth::{OptionalAuth, Requester, Unauthenticated};
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

#[utoipa::path(
    get, path = "/organizations/{organizationId}/invitations", operation_id = "listOrganizationInvitations", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [OrganizationInvitation]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<OrganizationInvitation>>, ApiError> {
    let invitations =
        requester.perform(ops::ListInvitations { organization_id: organization_param(&path)? }).await?;
    Ok(Json(invitations.into_iter().map(pending).collect()))
}

/// Invites a user by email and returns the link. For owners.
#[utoipa::path(
    post, path = "/organizations/{organizationId}/invitations", operation_id = "createOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = CreateOrganizationInvitation,
    responses((status = 201, body = NewOrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    path: PathParams,
    Body(body): Body<CreateOrganizationInvitation>,
) -> Result<(StatusCode, Json<NewOrganizationInvitation>), ApiError> {
    let op = ops::Invite {
        organization_id: organization_param(&path)?,
        email: body.email,
        role: body.role,
        role_ids: body.assigned_role_ids,
        expires_at_ms: body.expires_at.map(|Timestamp(at_ms)| at_ms),
        dashboard: format!("{}/dashboard/", requester.base_url.base()),
    };
    let invited = requester.perform(op).await?;
    let response = NewOrganizationInvitation {
        invitation: pending(invited.invitation),
        link: invited.link.0,
        mailed: invited.is_mailed,
    };
    Ok((StatusCode::CREATED, Json(response)))
}

/// Changes the roles of a pending invitation. For owners.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/invitations/{invitationId}", operation_id = "updateOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("invitationId" = String, Path)), request_body = UpdateOrganizationInvitation,
    responses((status = 200, body = OrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateOrganizationInvitation>,
) -> Result<Json<OrganizationInvitation>, ApiError> {
    let op = ops::ReviseInvitation {
        organization_id: organization_param(&path)?,
        invitation_id: id(&path)?,
        role: body.role,
        role_ids: body.assigned_role_ids,
        expires_at_ms: body.expires_at.map(|Timestamp(at_ms)| at_ms),
    };
    Ok(Json(pending(requester.perform(op).await?)))
}

/// Cancels a pending invitation. For owners.
#[utoipa::path(
    post, path = "/organizations/{organizationId}/invitations/{invitationId}/cancel", operation_id = "cancelOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("invitationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn cancel(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester
        .perform(ops::CancelInvitation {
            organization_id: organization_param(&path)?,
            invitation_id: id(&path)?,
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the invitations for the address that the caller has logged in with.
#[utoipa::path(
    get, path = "/organizations/invitations", operation_id = "listOrganizationInvitationsForAuthenticatedUser", tag = "organizations", security(("bearer" = [])),
    responses((status = 200, body = [OrganizationInvitation]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_own(requester: Requester) -> Result<Json<Vec<OrganizationInvitation>>, ApiError> {
    Ok(Json(requester.perform(ops::ListOwnInvitations {}).await?.into_iter().map(pending).collect()))
}

#[utoipa::path(
    get, path = "/organizations/invitations/count", operation_id = "getOrganizationInvitationsCountForAuthenticatedUser", tag = "organizations", security(("bearer" = [])),
    responses((status = 200, body = u32), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn count_own(requester: Requester) -> Result<Json<usize>, ApiError> {
    Ok(Json(requester.perform(ops::ListOwnInvitations {}).await?.len()))
}

#[utoipa::path(
    post, path = "/organizations/invitations/{invitationId}/accept", operation_id = "acceptOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("invitationId" = String, Path)),
    responses((status = 200, body = OrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn accept(
    requester: Requester,
    path: PathParams,
) -> Result<Json<OrganizationInvitation>, ApiError> {
    let accepted = requester.perform(ops::AcceptInvitation { invitation_id: id(&path)? }).await?;
    Ok(Json(OrganizationInvitation { status: "accepted".to_owned(), ..pending(accepted) }))
}

#[utoipa::path(
    post, path = "/organizations/invitations/{invitationId}/decline", operation_id = "declineOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("invitationId" = String, Path)),
    responses((status = 200), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn decline(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeclineInvitation { invitation_id: id(&path)? }).await?;
    Ok(StatusCode::OK)
}

/// Describes an invitation. Requires only its token.
#[utoipa::path(
    post, path = "/invitations/read", operation_id = "readInvitation", tag = "organizations", request_body = InvitationToken,
    responses((status = 200, body = OrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(
    Unauthenticated(requester): Unauthenticated,
    Body(body): Body<InvitationToken>,
) -> Result<Json<OrganizationInvitation>, ApiError> {
    Ok(Json(pending(requester.perform(ops::ReadInvitation { token: Password(body.token) }).await?)))
}

/// Accepts an invitation by its token. A request without a credential creates a new user.
///
/// A request with an API key returns a key with at most the same permissions and lifetime.
#[utoipa::path(
    post, path = "/invitations/redeem", operation_id = "redeemInvitation", tag = "organizations", security((), ("bearer" = [])),
    request_body = RedeemInvitation,
    responses((status = 200, body = RedeemedInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn redeem(
    OptionalAuth(requester): OptionalAuth,
    Body(body): Body<RedeemInvitation>,
) -> Result<Json<RedeemedInvitation>, ApiError> {
    let name = body.name.map(|name| validate_name(&name)).transpose()?;
    let joined = requester.perform(ops::RedeemInvitation { token: Password(body.token), name }).await?;
    if requester.key_record().is_some_and(|key| key.permissions.is_some() || key.expires_at_ms.is_some()) {
        requester.warn(
            "the new API key has the same limits on its permissions and lifetime as the key that accepted the invitation"
                .to_owned(),
        );
    }
    Ok(Json(RedeemedInvitation {
        organization_id: joined.organization_id,
        organization_name: joined.organization_name,
        key: joined.key.map(|key| key.0),
    }))
}

fn id(path: &PathParams) -> Result<Uuid, ApiError> {
    let text = path.text("invitationId")?;
    text.parse().map_err(|_| ApiError::NotFound(format!("Invitation {text} not found")))
}

fn pending(invitation: InvitationView) -> OrganizationInvitation {
    OrganizationInvitation {
        id: invitation.invitation_id,
        email: invitation.email,
        invited_by: invitation.invited_by,
        organization_id: invitation.organization_id,
        organization_name: invitation.organization_name,
        expires_at: Timestamp(invitation.expires_at_ms),
        status: "pending".to_owned(),
        role: role_name(invitation.role),
        assigned_roles: invitation.roles.into_iter().map(role).collect(),
        created_at: Timestamp(invitation.created_at_ms),
        updated_at: Timestamp(invitation.updated_at_ms),
    }
}
