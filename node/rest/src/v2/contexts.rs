//! Build contexts. Each is a tar archive uploaded to the S3 endpoint through a presigned URL.
//!
//! The upload ID encodes the archive's hash and the Dockerfile's path, so nodes keep no upload state.

use std::fmt;
use std::str::FromStr;

use atoll_images::store::StoreError;
use atoll_ops::{BuildSpec, OpError};
use atoll_store::s3::ContextHash;
use axum::Json;
use axum::extract::State;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;

use super::model::{BuildContext, CompleteBuildContext, ContextPart, CreateBuildContext};
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};
use crate::common::validate::{self, non_empty};

/// Matches the limit in clients.
const CONTEXT_BYTES_MAX: u64 = 1 << 30;
const DOCKERFILE: &str = "Dockerfile";
const PATH_BYTES_MAX: usize = 1024;
const HASH_DIGITS: usize = 64;
/// A placeholder that clients send back when creating the image. All regions share one store, so any region
/// can run the build.
const REGION: &str = "local";
const RETRY_AFTER_S: u32 = 5;

#[derive(Debug, PartialEq, Eq)]
struct UploadId {
    sha256: ContextHash,
    dockerfile: String,
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(format!("{}{}", self.sha256, self.dockerfile)))
    }
}

impl FromStr for UploadId {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<UploadId, ApiError> {
        let decoded = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let parts = decoded.as_deref().and_then(|text| text.split_at_checked(HASH_DIGITS));
        let id = parts.and_then(|(sha256, dockerfile)| {
            let dockerfile = Some(dockerfile).filter(|path| (1..=PATH_BYTES_MAX).contains(&path.len()))?;
            Some(UploadId { sha256: sha256.parse().ok()?, dockerfile: dockerfile.to_owned() })
        });
        id.ok_or_else(|| ApiError::Invalid("the upload id must come from POST /build-contexts".to_owned()))
    }
}

/// Returns an upload URL for a build context, or reports that the archive is already stored.
#[utoipa::path(
    post, path = "/build-contexts", operation_id = "createBuildContext", tag = "images", security(("bearer" = [])),
    request_body = CreateBuildContext,
    responses((status = 200, body = BuildContext), (status = 201, body = BuildContext), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn begin(
    State(state): State<RestState>,
    requester: Requester,
    Body(body): Body<CreateBuildContext>,
) -> Result<(StatusCode, Json<BuildContext>), ApiError> {
    let CreateBuildContext { dockerfile, bytes, sha256, region_id } = body;
    let bytes = bytes.filter(|bytes| (1..=CONTEXT_BYTES_MAX).contains(bytes));
    let bytes =
        bytes.ok_or_else(|| ApiError::Invalid(format!("bytes must be from 1 to {CONTEXT_BYTES_MAX}")))?;
    let sha256 = sha256.filter(|sha256| sha256.len() == HASH_DIGITS).and_then(|sha256| sha256.parse().ok());
    let sha256 = sha256.ok_or_else(|| ApiError::Invalid("sha256 must be 64 digits of 0-9a-f".to_owned()))?;
    let dockerfile = non_empty(dockerfile).unwrap_or_else(|| DOCKERFILE.to_owned());
    if dockerfile.len() > PATH_BYTES_MAX {
        return Err(ApiError::Invalid(format!("dockerfile must be at most {PATH_BYTES_MAX} bytes")));
    }
    let upload = UploadId { sha256, dockerfile };
    if verified_size(&state, &requester, &upload).await? == Some(bytes) {
        return Ok((StatusCode::OK, Json(to_dto(upload, bytes, region_id, None))));
    }
    requester.authorize_upload()?;
    let url = state.objects.upload_url(
        &requester.base_url.base(),
        requester.caller.organization_id,
        &upload.sha256,
        requester.upload_limits(),
    );
    Ok((StatusCode::CREATED, Json(to_dto(upload, bytes, region_id, Some(url)))))
}

/// Verifies that the build context was uploaded completely.
#[utoipa::path(
    post, path = "/build-contexts/{id}/complete", operation_id = "completeBuildContext", tag = "images", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = CompleteBuildContext,
    responses((status = 200, body = BuildContext), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn complete(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(CompleteBuildContext { region_id }): Body<CompleteBuildContext>,
) -> Result<Json<BuildContext>, ApiError> {
    let upload: UploadId = path.text("id")?.parse()?;
    let bytes = verified_size(&state, &requester, &upload).await?.ok_or_else(not_uploaded)?;
    Ok(Json(to_dto(upload, bytes, region_id, None)))
}

/// Returns the build spec for an uploaded context.
pub(super) async fn load_build_spec(
    state: &RestState,
    requester: &Requester,
    id: &str,
) -> Result<BuildSpec, ApiError> {
    let upload: UploadId = id.parse()?;
    // Verify again, because the object may have been overwritten with S3 credentials.
    if verified_size(state, requester, &upload).await?.is_none_or(|bytes| bytes > CONTEXT_BYTES_MAX) {
        return Err(not_uploaded());
    }
    let UploadId { sha256, dockerfile } = upload;
    let contexts = state.objects.contexts();
    let text = contexts
        .read_text(requester.caller.organization_id, &sha256, &dockerfile)
        .await
        .map_err(store_error)?;
    let text =
        text.ok_or_else(|| ApiError::Invalid(format!("the build context has no file {dockerfile}")))?;
    Ok(BuildSpec {
        dockerfile: validate::dockerfile("dockerfile", text)?,
        context_hashes: vec![sha256.to_string()],
    })
}

/// Returns the archive's size if it exists and matches its hash. The S3 endpoint does not check the hash.
async fn verified_size(
    state: &RestState,
    requester: &Requester,
    upload: &UploadId,
) -> Result<Option<u64>, ApiError> {
    let contexts = state.objects.contexts();
    let artifact =
        contexts.get(requester.caller.organization_id, &upload.sha256).await.map_err(store_error)?;
    let artifact = artifact.filter(|artifact| artifact.digest.hex() == upload.sha256.to_string());
    Ok(artifact.map(|artifact| artifact.bytes))
}

fn not_uploaded() -> ApiError {
    ApiError::Coded {
        status: StatusCode::CONFLICT,
        code: "CONFLICT",
        message: "no tar with this sha256 was uploaded; PUT it to its part URL first".to_owned(),
    }
}

fn store_error(error: StoreError) -> ApiError {
    match error {
        StoreError::NotFound(message) => ApiError::NotFound(message),
        StoreError::Invalid(message) => ApiError::Invalid(message),
        error => {
            let message = format!("the build context store is not responding: {error}");
            ApiError::Op(OpError::unavailable(message, RETRY_AFTER_S))
        }
    }
}

fn to_dto(
    upload: UploadId,
    bytes: u64,
    region_id: Option<String>,
    upload_url: Option<String>,
) -> BuildContext {
    BuildContext {
        id: upload.to_string(),
        region_id: non_empty(region_id).unwrap_or_else(|| REGION.to_owned()),
        state: if upload_url.is_some() { "uploading" } else { "ready" },
        bytes,
        parts: upload_url.into_iter().map(|url| ContextPart { part_number: 1, bytes, url }).collect(),
        sha256: upload.sha256.to_string(),
        dockerfile: upload.dockerfile,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_id_round_trips() {
        let upload = || UploadId { sha256: "ab".repeat(32).parse().unwrap(), dockerfile: "d/ä".to_owned() };
        assert_eq!(upload().to_string().parse::<UploadId>().unwrap(), upload());
        for other in
            ["", "x", "!", &URL_SAFE_NO_PAD.encode("ab".repeat(32)), &URL_SAFE_NO_PAD.encode("ä".repeat(99))]
        {
            assert!(other.parse::<UploadId>().is_err(), "{other}");
        }
    }
}
