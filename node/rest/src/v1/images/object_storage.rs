//! Credentials for uploading build contexts. The uploads themselves are handled by [`atoll_store::s3`].

use atoll_api_rest::{ErrorBody, StorageAccessDto};
use atoll_store::s3::{BUCKET, Issued, REGION};
use axum::Json;
use axum::extract::State;

use crate::RestState;
use crate::common::auth::Requester;
use crate::common::base_url::BaseUrl;
use crate::common::errors::ApiError;

/// Issues credentials for uploading build contexts, valid for 45 minutes on every node.
#[utoipa::path(
    get, path = "/object-storage/push-access", operation_id = "getPushAccess", tag = "object-storage", security(("bearer" = [])),
    responses((status = 200, body = StorageAccessDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn push_access(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<StorageAccessDto>, ApiError> {
    requester.authorize_upload()?;
    let organization_id = requester.caller.organization_id;
    let Issued { access_key, secret, session_token } =
        state.objects.issue(organization_id, requester.upload_limits());
    Ok(Json(StorageAccessDto {
        access_key,
        secret,
        session_token,
        storage_url: storage_base_url(&requester.base_url, state.settings.https_base.as_ref()).base(),
        organization_id,
        bucket: BUCKET.to_owned(),
        region: REGION.to_owned(),
    }))
}

/// Prefers HTTPS, which the Python SDK requires for uploads: first the request's URL, then the node's own.
/// Otherwise returns the request's HTTP URL, which the other SDKs accept.
fn storage_base_url<'a>(request_url: &'a BaseUrl, https_base: Option<&'a BaseUrl>) -> &'a BaseUrl {
    match request_url.is_secure() {
        true => request_url,
        false => https_base.unwrap_or(request_url),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_uploaded_over_https_if_available() {
        let base_url = |text: &str| text.parse::<BaseUrl>().unwrap();
        let (plain, secure, own) = (base_url("http://a:1"), base_url("https://b"), base_url("https://c:2"));

        assert_eq!(storage_base_url(&secure, Some(&own)), &secure);
        assert_eq!(storage_base_url(&plain, Some(&own)), &own);
        assert_eq!(storage_base_url(&plain, None), &plain);
    }
}
