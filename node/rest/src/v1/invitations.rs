//! Invitations to join an organization.

use atoll_api_rest::{
    CreateOrganizationInvitation, ErrorBody, InvitationToken, NewOrganizationInvitation,
    OrganizationInvitation, RedeemInvitation, RedeemedInvitation, Timestamp, UpdateOrganizationInvitation,
};
use atoll_ops::{InvitationView, Password, members as ask};
use axum::Json;
use http::StatusCode;
use uuid::Uuid;

use super::api_keys::name_of;
use super::members::{role, role_name};
use super::organizations::named;
use crate::common::auth::{Anybody, Requester, Stranger};
use crate::common::errors::ApiError;
use crate::common::input::{Body, Segments};

#[utoipa::path(
    get, path = "/organizations/{organizationId}/invitations", operation_id = "listOrganizationInvitations", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [OrganizationInvitation]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    path: Segments,
) -> Result<Json<Vec<OrganizationInvitation>>, ApiError> {
    let invitations = requester.ask(ask::ListInvitations { organization_id: named(&path)? }).await?;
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
    path: Segments,
    Body(asked): Body<CreateOrganizationInvitation>,
) -> Result<(StatusCode, Json<NewOrganizationInvitation>), ApiError> {
    let op = ask::Invite {
        organization_id: named(&path)?,
        email: asked.email,
        role: asked.role,
        role_ids: asked.assigned_role_ids,
        expires_at_ms: asked.expires_at.map(|Timestamp(at_ms)| at_ms),
        dashboard: format!("{}/dashboard/", requester.base_url.base()),
    };
    let invited = requester.ask(op).await?;
    let answer = NewOrganizationInvitation {
        invitation: pending(invited.invitation),
        link: invited.link.0,
        mailed: invited.is_mailed,
    };
    Ok((StatusCode::CREATED, Json(answer)))
}

/// Changes the roles of a pending invitation. For owners.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/invitations/{invitationId}", operation_id = "updateOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("invitationId" = String, Path)), request_body = UpdateOrganizationInvitation,
    responses((status = 200, body = OrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    path: Segments,
    Body(asked): Body<UpdateOrganizationInvitation>,
) -> Result<Json<OrganizationInvitation>, ApiError> {
    let op = ask::ReviseInvitation {
        organization_id: named(&path)?,
        invitation_id: id(&path)?,
        role: asked.role,
        role_ids: asked.assigned_role_ids,
        expires_at_ms: asked.expires_at.map(|Timestamp(at_ms)| at_ms),
    };
    Ok(Json(pending(requester.ask(op).await?)))
}

/// Cancels a pending invitation. For owners.
#[utoipa::path(
    post, path = "/organizations/{organizationId}/invitations/{invitationId}/cancel", operation_id = "cancelOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("invitationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn cancel(requester: Requester, path: Segments) -> Result<StatusCode, ApiError> {
    requester
        .ask(ask::CancelInvitation { organization_id: named(&path)?, invitation_id: id(&path)? })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the invitations for the address that the caller has logged in with.
#[utoipa::path(
    get, path = "/organizations/invitations", operation_id = "listOrganizationInvitationsForAuthenticatedUser", tag = "organizations", security(("bearer" = [])),
    responses((status = 200, body = [OrganizationInvitation]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_own(requester: Requester) -> Result<Json<Vec<OrganizationInvitation>>, ApiError> {
    Ok(Json(requester.ask(ask::ListOwnInvitations {}).await?.into_iter().map(pending).collect()))
}

#[utoipa::path(
    get, path = "/organizations/invitations/count", operation_id = "getOrganizationInvitationsCountForAuthenticatedUser", tag = "organizations", security(("bearer" = [])),
    responses((status = 200, body = u32), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn count_own(requester: Requester) -> Result<Json<usize>, ApiError> {
    Ok(Json(requester.ask(ask::ListOwnInvitations {}).await?.len()))
}

#[utoipa::path(
    post, path = "/organizations/invitations/{invitationId}/accept", operation_id = "acceptOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("invitationId" = String, Path)),
    responses((status = 200, body = OrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn accept(
    requester: Requester,
    path: Segments,
) -> Result<Json<OrganizationInvitation>, ApiError> {
    let accepted = requester.ask(ask::AcceptInvitation { invitation_id: id(&path)? }).await?;
    Ok(Json(OrganizationInvitation { status: "accepted".to_owned(), ..pending(accepted) }))
}

#[utoipa::path(
    post, path = "/organizations/invitations/{invitationId}/decline", operation_id = "declineOrganizationInvitation", tag = "organizations", security(("bearer" = [])),
    params(("invitationId" = String, Path)),
    responses((status = 200), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn decline(requester: Requester, path: Segments) -> Result<StatusCode, ApiError> {
    requester.ask(ask::DeclineInvitation { invitation_id: id(&path)? }).await?;
    Ok(StatusCode::OK)
}

/// Describes an invitation. Requires only its token.
#[utoipa::path(
    post, path = "/invitations/read", operation_id = "readInvitation", tag = "organizations", request_body = InvitationToken,
    responses((status = 200, body = OrganizationInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(
    Stranger(requester): Stranger,
    Body(asked): Body<InvitationToken>,
) -> Result<Json<OrganizationInvitation>, ApiError> {
    Ok(Json(pending(requester.ask(ask::ReadInvitation { token: Password(asked.token) }).await?)))
}

/// Accepts an invitation by its token. A request without a credential creates a new user.
#[utoipa::path(
    post, path = "/invitations/redeem", operation_id = "redeemInvitation", tag = "organizations", security((), ("bearer" = [])),
    request_body = RedeemInvitation,
    responses((status = 200, body = RedeemedInvitation), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn redeem(
    Anybody(requester): Anybody,
    Body(asked): Body<RedeemInvitation>,
) -> Result<Json<RedeemedInvitation>, ApiError> {
    let name = asked.name.map(|name| name_of(&name)).transpose()?;
    let joined = requester.ask(ask::RedeemInvitation { token: Password(asked.token), name }).await?;
    Ok(Json(RedeemedInvitation {
        organization_id: joined.organization_id,
        organization_name: joined.organization_name,
        key: joined.key.map(|key| key.0),
    }))
}

fn id(path: &Segments) -> Result<Uuid, ApiError> {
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
