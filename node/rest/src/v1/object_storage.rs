//! Credentials for uploading build contexts. The uploads themselves are handled by [`atoll_store::s3`].

use atoll_api_rest::{ErrorBody, StorageAccessDto};
use atoll_store::s3::{BUCKET, Issued, REGION};
use axum::Json;
use axum::extract::State;

use crate::RestState;
use crate::common::auth::Visitor;
use crate::common::base_url::Door;

/// Issues credentials for uploading build contexts, valid for 45 minutes on every node.
#[utoipa::path(
    get, path = "/object-storage/push-access", operation_id = "getPushAccess", tag = "object-storage", security(("bearer" = [])),
    responses((status = 200, body = StorageAccessDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn push_access(State(state): State<RestState>, visitor: Visitor) -> Json<StorageAccessDto> {
    let organization_id = visitor.caller.organization_id;
    let Issued { access_key, secret, session_token } = state.objects.issue(organization_id);
    Json(StorageAccessDto {
        access_key,
        secret,
        session_token,
        storage_url: storage_door(&visitor.door, state.settings.https_base.as_ref()).base(),
        organization_id,
        bucket: BUCKET.to_owned(),
        region: REGION.to_owned(),
    })
}

/// Prefers an address with TLS, as the Python SDK uploads to no other: the one that the client used, or else this
/// node's own. Without one, the other SDKs can still upload to the address that was used.
fn storage_door<'a>(used: &'a Door, https_base: Option<&'a Door>) -> &'a Door {
    match used.is_secure() {
        true => used,
        false => https_base.unwrap_or(used),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_go_to_a_door_with_tls_if_there_is_one() {
        let door = |text: &str| text.parse::<Door>().unwrap();
        let (plain, secure, own) = (door("http://a:1"), door("https://b"), door("https://c:2"));

        assert_eq!(storage_door(&secure, Some(&own)), &secure);
        assert_eq!(storage_door(&plain, Some(&own)), &own);
        assert_eq!(storage_door(&plain, None), &plain);
    }
}
