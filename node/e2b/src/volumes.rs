//! Volumes. Their files are reachable only through a sandbox that mounts them.

use atoll_api::sandbox::SandboxSpec;
use atoll_api_rest::SandboxVolume;
use atoll_ops::volume_names::volume_name;
use atoll_ops::{AnyVolume, MountSpec, SandboxReference, regional as ops};
use atoll_rest::adapter::validate::{self, MountFields};
use atoll_rest::adapter::{ApiError, Body, PathParams, QueryParams, Requester};
use axum::Json;
use http::{Method, StatusCode, Uri};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
pub(crate) struct NewVolume {
    name: String,
}

pub(crate) async fn create(
    requester: Requester,
    Body(NewVolume { name }): Body<NewVolume>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    if name.is_empty() {
        return Err(ApiError::Invalid("name is required".to_owned()));
    }
    let name = validate::sandbox_name(name)?;
    let create = ops::CreateVolume { name, disk_gib: None, labels: Default::default(), target: None };
    Ok((StatusCode::CREATED, Json(present(&AnyVolume::Disk(requester.perform(create).await?)))))
}

pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Json<Vec<Value>>, ApiError> {
    let listed = requester.perform(ops::ListVolumes {}).await?;
    queries.check_complete(&listed.unreachable_regions)?;
    Ok(Json(listed.volumes.iter().map(present).collect()))
}

pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Value>, ApiError> {
    let volume = SandboxReference::parse(path.text("volumeId")?);
    Ok(Json(present(&requester.perform(ops::FindVolume { volume }).await?)))
}

pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let volume = SandboxReference::parse(path.text("volumeId")?);
    requester.perform(ops::DeleteVolume { volume }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn refuse_content(method: Method, uri: Uri) -> ApiError {
    let hint = "mount the volume in a sandbox, and use that sandbox's files";
    ApiError::NotImplemented { method, path: uri.path().to_owned(), hint }
}

fn present(volume: &AnyVolume) -> Value {
    let (id, name) = match volume {
        AnyVolume::Disk(view) => (view.disk.sandbox_id, volume_name(&view.disk.record)),
        AnyVolume::Bucket(view) => (view.bucket_id, view.record.name.as_str()),
    };
    // Clients require a token, which they send only to the refused routes.
    json!({ "volumeID": id, "name": name, "token": "unused" })
}

#[derive(Deserialize)]
pub(crate) struct Mount {
    name: String,
    path: String,
}

pub(crate) fn parse_mounts(mounts: Vec<Mount>) -> Result<Vec<MountSpec>, ApiError> {
    let convert = |Mount { name, path }| SandboxVolume {
        volume_id: name,
        mount_path: path,
        ..SandboxVolume::default()
    };
    validate::mounts(MountFields { volume: "name", path: "path" }, mounts.into_iter().map(convert).collect())
}

pub(crate) fn describe_mounts(spec: &SandboxSpec) -> Vec<Value> {
    spec.all_mounts().map(|mount| json!({ "name": mount.name, "path": mount.path })).collect()
}
