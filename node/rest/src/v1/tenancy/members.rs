//! Members of an organization, and their roles.

use std::collections::BTreeSet;

use atoll_api::ids::UserId;
use atoll_api::permissions::{MemberRole, Permission};
use atoll_api::tokens::Login;
use atoll_api_rest::{
    ErrorBody, LinkLogin, OrganizationRole, OrganizationUser, RoleRequest, Timestamp,
    UpdateOrganizationMemberAccess,
};
use atoll_ops::{MemberView, RoleView, members as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;
use uuid::Uuid;

use super::api_keys::{parse_permissions, validate_name};
use super::organizations::organization_param;
use crate::RestState;
use crate::common::auth::{BearerCredential, Requester, authenticate};
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

const DESCRIPTION_CHARS_MAX: usize = 1_000;

/// Lists the members and other key holders of the organization.
#[utoipa::path(
    get, path = "/organizations/{organizationId}/users", operation_id = "listOrganizationMembers", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [OrganizationUser]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<OrganizationUser>>, ApiError> {
    let members = requester.perform(ops::ListMembers { organization_id: organization_param(&path)? }).await?;
    Ok(Json(members.into_iter().map(member).collect()))
}

/// Changes a member's roles. For owners.
#[utoipa::path(
    post, path = "/organizations/{organizationId}/users/{userId}/access", operation_id = "updateAccessForOrganizationMember", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("userId" = String, Path)), request_body = UpdateOrganizationMemberAccess,
    responses((status = 200, body = OrganizationUser), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_access(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateOrganizationMemberAccess>,
) -> Result<Json<OrganizationUser>, ApiError> {
    let op = ops::SetAccess {
        organization_id: organization_param(&path)?,
        user_id: user(&path)?,
        role: body.role,
        role_ids: body.assigned_role_ids,
    };
    Ok(Json(member(requester.perform(op).await?)))
}

/// Transfers the membership of the caller's API key to the SSO login with the same email address.
#[utoipa::path(
    post, path = "/users/me/link", operation_id = "linkLogin", tag = "users", security(("bearer" = [])),
    request_body = LinkLogin,
    responses((status = 200, body = OrganizationUser), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn link_login(
    State(state): State<RestState>,
    requester: Requester,
    Body(body): Body<LinkLogin>,
) -> Result<Json<OrganizationUser>, ApiError> {
    let login = Login::parse(&body.id_token, None)
        .ok_or_else(|| ApiError::Invalid("idToken must be an ID token from the identity provider".into()))?;
    let user_id = authenticate(&state, &BearerCredential::Login(login)).await?.user_id;
    Ok(Json(member(requester.perform(ops::LinkLogin { user_id }).await?)))
}

/// Removes a member with the API keys that they have in the organization, for owners.
#[utoipa::path(
    delete, path = "/organizations/{organizationId}/users/{userId}", operation_id = "deleteOrganizationMember", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("userId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let (organization_id, user_id) = (organization_param(&path)?, Some(user(&path)?));
    requester.perform(ops::RemoveMember { organization_id, user_id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Ends the caller's own membership, and deletes their API keys of the organization.
#[utoipa::path(
    post, path = "/organizations/{organizationId}/leave", operation_id = "leaveOrganization", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn leave(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester
        .perform(ops::RemoveMember { organization_id: organization_param(&path)?, user_id: None })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the built-in and custom roles.
#[utoipa::path(
    get, path = "/organizations/{organizationId}/roles", operation_id = "listOrganizationRoles", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [OrganizationRole]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_roles(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<OrganizationRole>>, ApiError> {
    let roles = requester.perform(ops::ListRoles { organization_id: organization_param(&path)? }).await?;
    Ok(Json(roles.into_iter().map(role).collect()))
}

#[utoipa::path(
    post, path = "/organizations/{organizationId}/roles", operation_id = "createOrganizationRole", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = RoleRequest,
    responses((status = 201, body = OrganizationRole), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create_role(
    requester: Requester,
    path: PathParams,
    Body(body): Body<RoleRequest>,
) -> Result<(StatusCode, Json<OrganizationRole>), ApiError> {
    Ok((StatusCode::CREATED, Json(put_role(&requester, &path, None, body).await?)))
}

#[utoipa::path(
    put, path = "/organizations/{organizationId}/roles/{roleId}", operation_id = "updateOrganizationRole", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("roleId" = String, Path)), request_body = RoleRequest,
    responses((status = 200, body = OrganizationRole), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update_role(
    requester: Requester,
    path: PathParams,
    Body(body): Body<RoleRequest>,
) -> Result<Json<OrganizationRole>, ApiError> {
    let role_id = Some(role_id(&path)?);
    Ok(Json(put_role(&requester, &path, role_id, body).await?))
}

/// Deletes a role. Its members lose its permissions.
#[utoipa::path(
    delete, path = "/organizations/{organizationId}/roles/{roleId}", operation_id = "deleteOrganizationRole", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("roleId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete_role(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester
        .perform(ops::DeleteRole { organization_id: organization_param(&path)?, role_id: role_id(&path)? })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn put_role(
    requester: &Requester,
    path: &PathParams,
    role_id: Option<Uuid>,
    body: RoleRequest,
) -> Result<OrganizationRole, ApiError> {
    if body.description.chars().count() > DESCRIPTION_CHARS_MAX {
        return Err(ApiError::Invalid(format!(
            "description must be at most {DESCRIPTION_CHARS_MAX} characters"
        )));
    }
    let op = ops::PutRole {
        organization_id: organization_param(path)?,
        role_id,
        name: validate_name(&body.name)?,
        description: body.description,
        permissions: parse_permissions(body.permissions)?,
    };
    Ok(role(requester.perform(op).await?))
}

fn user(path: &PathParams) -> Result<UserId, ApiError> {
    let text = path.text("userId")?;
    text.parse().map(UserId).map_err(|_| ApiError::NotFound(format!("User {text} not found")))
}

fn role_id(path: &PathParams) -> Result<Uuid, ApiError> {
    let text = path.text("roleId")?;
    text.parse().map_err(|_| ApiError::NotFound(format!("Role {text} not found")))
}

fn member(member: MemberView) -> OrganizationUser {
    OrganizationUser {
        user_id: member.user_id,
        organization_id: member.organization_id,
        name: member.name,
        email: member.email,
        role: role_name(member.role),
        assigned_roles: member.roles.into_iter().map(role).collect(),
        created_at: Timestamp(member.created_at_ms),
        updated_at: Timestamp(member.updated_at_ms),
    }
}

pub(crate) fn role_name(role: MemberRole) -> String {
    match role {
        MemberRole::Owner => "owner",
        MemberRole::Member => "member",
    }
    .to_owned()
}

pub(crate) fn role(role: RoleView) -> OrganizationRole {
    let names =
        |permissions: BTreeSet<Permission>| permissions.iter().map(|it| it.name().to_owned()).collect();
    OrganizationRole {
        id: role.role_id,
        name: role.name,
        description: role.description,
        permissions: names(role.permissions),
        is_global: role.is_built_in,
        created_at: Timestamp(role.created_at_ms),
        updated_at: Timestamp(role.updated_at_ms),
    }
}
