//! Snapshots: the images that sandboxes are created from.

use atoll_api::isolation::Isolation;
use atoll_api_rest::{
    CreateSnapshot as CreateBody, ErrorBody, PaginatedSnapshots, SnapshotDto, SnapshotWarming,
};
use atoll_consensus::state::cluster::{Activation, SnapshotRecord, SnapshotSource};
use atoll_ops::{
    BuildSpec, NewSnapshot, SnapshotList, SnapshotQuery, SnapshotSort, TypedOp, catalogue as ops,
};
use axum::Json;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::common::present;
use crate::common::validate::{CPU_MAX, DISK_GIB_MAX, MEMORY_GIB_MAX, resource};
use crate::v1::sandboxes::create::build_spec;

const PAGE_LIMIT_DEFAULT: i64 = 100;
const PAGE_LIMIT_MAX: i64 = 200;
const PAGES_MAX: i64 = 1_000_000;
const NAME_CHARS_MAX: usize = 128;
const IMAGE_CHARS_MAX: usize = 512;
const ENTRYPOINT_ARGS_MAX: usize = 64;
const ENTRYPOINT_BYTES_MAX: usize = 8 * 1024;

#[utoipa::path(
    post, path = "/snapshots", operation_id = "createSnapshot", tag = "snapshots", security(("bearer" = [])),
    request_body = CreateBody,
    responses((status = 200, body = SnapshotDto, description = "The snapshot is being prepared. Poll until its state is active, error or build_failed"),
        (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(body): Body<CreateBody>,
) -> Result<Json<SnapshotDto>, ApiError> {
    perform_and_present(&requester, ops::CreateSnapshot(parse(body)?)).await
}

#[utoipa::path(
    get, path = "/snapshots", operation_id = "getAllSnapshots", tag = "snapshots", security(("bearer" = [])),
    params(
        ("page" = Option<u32>, Query, minimum = 1, description = "default: 1"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 200, description = "default: 100"),
        ("name" = Option<String>, Query, description = "part of the name"),
        ("sourceSandboxId" = Option<String>, Query, description = "only snapshots of this sandbox"),
        ("sort" = Option<String>, Query, description = "name, state, lastUsedAt or createdAt; default: lastUsedAt"),
        ("order" = Option<String>, Query, description = "asc or desc; default: desc"),
    ),
    responses((status = 200, body = PaginatedSnapshots), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<PaginatedSnapshots>, ApiError> {
    let page = queries.number("page", 1..=PAGES_MAX)?.unwrap_or(1).unsigned_abs();
    let limit = queries.number("limit", 1..=PAGE_LIMIT_MAX)?.unwrap_or(PAGE_LIMIT_DEFAULT).unsigned_abs();
    let query = SnapshotQuery {
        name_part: queries.text("name")?.unwrap_or_default().to_owned(),
        ignores_case: true,
        source_sandbox_id: queries.text("sourceSandboxId")?.map(str::to_owned),
        sort: parse_sort(queries.text("sort")?)?,
        is_descending: match queries.text("order")? {
            None | Some("desc") => true,
            Some("asc") => false,
            Some(_) => return Err(ApiError::Invalid("order must be asc or desc".to_owned())),
        },
        // `page` is at most a million and `limit` 200, so neither the product nor its use as an index can overflow.
        offset: ((page - 1) * limit) as usize,
        limit: Some(limit as usize),
        ..SnapshotQuery::default()
    };
    let SnapshotList { items, total } = requester.perform(ops::ListSnapshots(query)).await?;
    let items =
        items.into_iter().map(|(name, record)| present::snapshot(name, record, requester.compat)).collect();
    let total = total as u64;
    Ok(Json(PaginatedSnapshots { items, total, page, total_pages: total.div_ceil(limit) }))
}

/// Returns one snapshot by id or name.
#[utoipa::path(
    get, path = "/snapshots/{id}", operation_id = "getSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name"),
        ("locate" = Option<bool>, Query, description = "ask the nodes which regions store the snapshot")),
    responses((status = 200, body = SnapshotDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<SnapshotDto>, ApiError> {
    let Json(mut snapshot) =
        perform_and_present(&requester, ops::GetSnapshot { id_or_name: reference(&path)? }).await?;
    if queries.flag("locate")? == Some(true) {
        let locate = ops::LocateSnapshot { id_or_name: snapshot.id.to_string() };
        snapshot.stored_in = Some(requester.perform(locate).await?);
    }
    Ok(Json(snapshot))
}

/// Deletes a snapshot. Sandboxes that were created from it are kept.
#[utoipa::path(
    delete, path = "/snapshots/{id}", operation_id = "removeSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name")),
    responses((status = 200), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteSnapshot { id_or_name: reference(&path)? }).await?;
    Ok(StatusCode::OK)
}

#[utoipa::path(
    post, path = "/snapshots/{id}/activate", operation_id = "activateSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name")),
    responses((status = 200, body = SnapshotDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn activate(requester: Requester, path: PathParams) -> Result<Json<SnapshotDto>, ApiError> {
    let id_or_name = reference(&path)?;
    perform_and_present(&requester, ops::ActivateSnapshot { id_or_name, activation: Activation::Active })
        .await
}

/// Deactivates a snapshot. No sandbox can be created from it until it is activated again.
#[utoipa::path(
    post, path = "/snapshots/{id}/deactivate", operation_id = "deactivateSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name")),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn deactivate(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let id_or_name = reference(&path)?;
    requester.perform(ops::ActivateSnapshot { id_or_name, activation: Activation::Inactive }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Fetches a snapshot's image on every node of a region. Repeat the request until `pending` is 0.
#[utoipa::path(
    post, path = "/snapshots/{id}/warm", operation_id = "warmSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name"),
        ("target" = Option<String>, Query, description = "the region; default: the one in which sandboxes are created")),
    responses((status = 200, body = SnapshotWarming), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn warm(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<SnapshotWarming>, ApiError> {
    let region = queries.text("target")?.map(str::parse).transpose();
    let region = region.map_err(|error| ApiError::Invalid(format!("target: {error}")))?;
    Ok(Json(requester.perform(ops::WarmSnapshot { id_or_name: reference(&path)?, region }).await?))
}

async fn perform_and_present(
    requester: &Requester,
    op: impl TypedOp<Response = (String, SnapshotRecord)>,
) -> Result<Json<SnapshotDto>, ApiError> {
    let (name, record) = requester.perform(op).await?;
    Ok(Json(present::snapshot(name, record, requester.compat)))
}

/// Text that is too long for a name is reported as an unknown snapshot, not as malformed.
pub(crate) fn reference(path: &PathParams) -> Result<String, ApiError> {
    let text = path.text("id")?;
    match text.chars().count() > NAME_CHARS_MAX {
        true => Err(ApiError::NotFound("snapshot not found".to_owned())),
        false => Ok(text.to_owned()),
    }
}

fn parse_sort(text: Option<&str>) -> Result<SnapshotSort, ApiError> {
    match text {
        Some("name") => Ok(SnapshotSort::Name),
        Some("state") => Ok(SnapshotSort::State),
        None | Some("lastUsedAt") => Ok(SnapshotSort::LastUsed),
        Some("createdAt") => Ok(SnapshotSort::Created),
        Some(_) => Err(ApiError::Invalid("sort must be name, state, lastUsedAt or createdAt".to_owned())),
    }
}

fn parse(body: CreateBody) -> Result<NewSnapshot, ApiError> {
    let CreateBody {
        name,
        image_name,
        entrypoint,
        cpu,
        gpu,
        gpu_type,
        memory,
        disk,
        build_info,
        region_id,
        sandbox_class,
    } = body;
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    let wants_gpu = gpu.is_some_and(|gpu| gpu != 0)
        || gpu_type.is_some_and(|kinds| kinds.as_array().is_none_or(|kinds| !kinds.is_empty()));
    if wants_gpu {
        return Err(ApiError::Unsupported("the field gpu".to_owned()));
    }
    let isolation = match non_empty(sandbox_class).as_deref() {
        None => Isolation::default(),
        Some(class) => {
            let level = Isolation::CLASSES.into_iter().find(|level| level.class() == class);
            level.ok_or_else(|| ApiError::Unsupported(format!("the sandboxClass {class}")))?
        }
    };
    let source = match (non_empty(image_name), build_info) {
        (Some(name), None) if name.chars().count() > IMAGE_CHARS_MAX => {
            return Err(ApiError::Invalid(format!("imageName must be at most {IMAGE_CHARS_MAX} characters")));
        }
        (Some(name), None) => SnapshotSource::Image { name },
        (None, Some(build_info)) => {
            let BuildSpec { dockerfile, context_hashes } = build_spec(build_info)?;
            SnapshotSource::Build { dockerfile, context_hashes }
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::Invalid("give imageName or buildInfo, not both".to_owned()));
        }
        (None, None) => {
            return Err(ApiError::Invalid(
                "give the image of the snapshot as imageName, or a Dockerfile as buildInfo".to_owned(),
            ));
        }
    };
    Ok(NewSnapshot {
        name: snapshot_name(name)?,
        source,
        entrypoint: self::entrypoint(entrypoint.unwrap_or_default())?,
        cpu: resource("cpu", cpu, CPU_MAX)?,
        memory_gib: resource("memory", memory, MEMORY_GIB_MAX)?,
        disk_gib: resource("disk", disk, DISK_GIB_MAX)?,
        region: non_empty(region_id)
            .map(|region| region.parse().map_err(|error| ApiError::Invalid(format!("regionId: {error}"))))
            .transpose()?,
        isolation,
        tags: None,
    })
}

/// Allows the characters of image names, as many snapshots are named after their image.
pub fn snapshot_name(name: String) -> Result<String, ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./:".contains(c);
    let ok = (1..=NAME_CHARS_MAX).contains(&name.len())
        && name.chars().all(is_allowed)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !ok {
        return Err(ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} letters, digits, '-', '_', '.', '/' or ':', and begin with a letter or digit"
        )));
    }
    match name.parse::<uuid::Uuid>() {
        Ok(_) => Err(ApiError::Invalid("name must not look like an id".to_owned())),
        Err(_) => Ok(name),
    }
}

fn entrypoint(argv: Vec<String>) -> Result<Vec<String>, ApiError> {
    let bytes: usize = argv.iter().map(|arg| arg.len() + 1).sum();
    if argv.len() > ENTRYPOINT_ARGS_MAX || bytes > ENTRYPOINT_BYTES_MAX {
        return Err(ApiError::Invalid(format!(
            "entrypoint must be at most {ENTRYPOINT_ARGS_MAX} words of {ENTRYPOINT_BYTES_MAX} bytes in all"
        )));
    }
    if argv.first().is_some_and(String::is_empty) || argv.iter().any(|arg| arg.contains('\0')) {
        return Err(ApiError::Invalid(
            "entrypoint must name a program, and hold no NUL character".to_owned(),
        ));
    }
    Ok(argv)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parsed(body: Value) -> Result<NewSnapshot, ApiError> {
        parse(serde_json::from_value(body).unwrap())
    }

    #[test]
    fn parses_sdk_request() {
        let body = json!({"name": "me/python:3.12", "imageName": "python:3.12", "entrypoint": ["sleep", "infinity"],
            "cpu": 2, "memory": 4, "disk": 8, "gpu": 0, "gpuType": [], "regionId": "eu", "sandboxClass": "container",
            "buildInfo": null});
        let expected = NewSnapshot {
            name: "me/python:3.12".into(),
            source: SnapshotSource::Image { name: "python:3.12".into() },
            entrypoint: vec!["sleep".into(), "infinity".into()],
            cpu: Some(2),
            memory_gib: Some(4),
            disk_gib: Some(8),
            region: Some("eu".parse().unwrap()),
            isolation: Isolation::SharedKernel,
            tags: None,
        };
        assert_eq!(parsed(body).unwrap(), expected);
    }

    #[test]
    fn accepts_dockerfile_instead_of_image() {
        let hash = "d41d8cd98f00b204e9800998ecf8427e";
        let body =
            json!({"name": "a", "buildInfo": {"dockerfileContent": "FROM b\n", "contextHashes": [hash]}});

        let source = parsed(body).unwrap().source;

        let expected =
            SnapshotSource::Build { dockerfile: "FROM b\n".into(), context_hashes: vec![hash.into()] };
        assert_eq!(source, expected);
    }

    #[test]
    fn validation_error_names_the_field() {
        let id = uuid::Uuid::nil().to_string();
        for (change, needle) in [
            (json!({"name": ""}), "name"),
            (json!({"name": "a b"}), "name"),
            (json!({"name": "-a"}), "name"),
            (json!({"name": "a".repeat(129)}), "name"),
            (json!({"name": id}), "name"),
            (json!({"imageName": ""}), "imageName"),
            (json!({"imageName": "a".repeat(513)}), "imageName"),
            (json!({"buildInfo": {"dockerfileContent": "FROM a"}}), "not both"),
            (json!({"imageName": "", "buildInfo": {"dockerfileContent": ""}}), "dockerfileContent"),
            (json!({"cpu": 0}), "cpu"),
            (json!({"memory": -1}), "memory"),
            (json!({"disk": 65_537}), "disk"),
            (json!({"gpu": 1}), "gpu"),
            (json!({"gpuType": ["H100"]}), "gpu"),
            (json!({"sandboxClass": "windows"}), "windows"),
            (json!({"regionId": "EU"}), "regionId"),
            (json!({"entrypoint": [""]}), "entrypoint"),
            (json!({"entrypoint": ["a\u{0}"]}), "entrypoint"),
            (json!({"entrypoint": vec!["a"; 65]}), "entrypoint"),
            (json!({"entrypoint": ["a".repeat(9_000)]}), "entrypoint"),
        ] {
            let mut body = json!({"name": "a", "imageName": "alpine:3"});
            body.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());

            let error = parsed(body.clone()).unwrap_err();
            let is_rejection = matches!(error, ApiError::Invalid(_) | ApiError::Unsupported(_));
            assert!(is_rejection && error.to_string().contains(needle), "{body}: {error}");
        }
    }
}
