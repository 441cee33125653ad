//! Image push credentials for the CLI's `snapshot push`.

use atoll_api_rest::{ErrorBody, RegistryPushAccessDto, Timestamp};
use atoll_ops::{PushGrant, cluster as ops};
use axum::Json;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;

/// Any name works: the registry checks only the password.
const USERNAME: &str = "atoll";
/// All nodes serve the same registry.
const REGISTRY_ID: &str = "atoll";

/// Issues credentials for pushing images, valid for an hour.
///
/// Pushed images are available in every region, so `regionId` has no effect.
#[utoipa::path(
    get, path = "/docker-registry/registry-push-access", operation_id = "getTransientPushAccess", tag = "docker-registry",
    security(("bearer" = [])),
    params(("regionId" = Option<String>, Query, description = "ignored, because pushed images are available in every region")),
    responses((status = 200, body = RegistryPushAccessDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn grant(requester: Requester) -> Result<Json<RegistryPushAccessDto>, ApiError> {
    let PushGrant { secret, expires_at_ms } = requester.perform(ops::GrantPush {}).await?;
    Ok(Json(RegistryPushAccessDto {
        username: USERNAME.to_owned(),
        secret,
        registry_url: requester.base_url.registry().to_owned(),
        registry_id: REGISTRY_ID.to_owned(),
        project: requester.caller.organization_id.to_string(),
        expires_at: Timestamp(expires_at_ms),
    }))
}
