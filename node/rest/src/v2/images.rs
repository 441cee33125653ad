//! Images, which API v1 calls snapshots: creating, listing and waiting for them.

use std::time::Duration;

use atoll_api_rest::Timestamp;
use atoll_consensus::state::cluster::{Listing, SnapshotRecord, SnapshotSource, SnapshotState};
use atoll_ops::builds::{build_name, is_build};
use atoll_ops::{
    BuildSpec, NewSnapshot, OpError, SnapshotList, SnapshotQuery, SnapshotSort, catalogue as ops,
};
use atoll_store::build_logs::LogReadMode;
use axum::Json;
use axum::extract::State;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use super::contexts;
use super::create::check_arch;
use super::model::{CreateImage, Image, ImagePage, ImageSource, NameImage, Operation};
use super::present::CLASS;
use super::sandboxes::Accepted;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, NAME_CHARS_MAX, PathParams, QueryParams};
use crate::common::validate::{self, non_empty};
use crate::v1::images::snapshots::snapshot_name;

/// Prefixes reserved for IDs.
const RESERVED_PREFIXES: [&str; 5] = ["img_", "snap_", "sbx_", "vol_", "fn_"];
const REFERENCE_CHARS_MAX: usize = 512;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_LONG_POLL: Duration = Duration::from_secs(35);
const TIMEOUT_MS_MAX: i64 = 60_000;
const PAGE_MAX: i64 = 200;
const MIB_PER_GIB: u64 = 1024;

/// Imports an image from a registry or builds one from a Dockerfile. Repeating the request returns the same
/// image.
#[utoipa::path(
    post, path = "/images", operation_id = "createImage", tag = "images", security(("bearer" = [])),
    request_body = CreateImage,
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn create(
    State(state): State<RestState>,
    requester: Requester,
    Body(mut body): Body<CreateImage>,
) -> Accepted {
    let uploaded = match non_empty(body.context_upload_id.take()) {
        Some(id) => Some(contexts::load_build_spec(&state, &requester, &id).await?),
        None => None,
    };
    let new = parse(body, uploaded)?;
    let (name, source) = (new.name.clone(), new.source.clone());
    let (_, record) = match requester.perform(ops::CreateSnapshot(new)).await {
        Ok(created) => created,
        Err(ApiError::Op(OpError::Conflict(message))) => {
            let (name, existing) = find(&requester, name).await?;
            if !is_same_source(&existing.source, &source) {
                return Err(name_taken(ApiError::Op(OpError::Conflict(message))));
            }
            requester.perform(ops::RetrySnapshot { id_or_name: name }).await?
        }
        Err(error) => return Err(error),
    };
    Ok((StatusCode::ACCEPTED, Json(Operation { id: record.id.to_string(), status: status(&record.state) })))
}

fn parse(body: CreateImage, uploaded: Option<BuildSpec>) -> Result<NewSnapshot, ApiError> {
    let CreateImage { source, dockerfile, name, region_id, cpu_arch, .. } = body;
    check_arch(cpu_arch.as_deref())?;
    let from_build = |request: BuildSpec| {
        let name = build_name(&request);
        (
            SnapshotSource::Build { dockerfile: request.dockerfile, context_hashes: request.context_hashes },
            name,
        )
    };
    let (source, default_name) = match (source, non_empty(dockerfile), uploaded) {
        (Some(ImageSource { r#type, r#ref: Some(reference) }), None, None)
            if r#type == "registry" && (1..=REFERENCE_CHARS_MAX).contains(&reference.chars().count()) =>
        {
            // Derive a recognizable name from the reference.
            let name = reference.replace('@', ":");
            (SnapshotSource::Image { name: reference }, name)
        }
        (Some(_), None, None) => {
            return Err(ApiError::Invalid(format!(
                "source must be {{\"type\": \"registry\", \"ref\": …}}, with at most {REFERENCE_CHARS_MAX} characters"
            )));
        }
        (None, Some(dockerfile), None) => from_build(BuildSpec {
            dockerfile: validate::dockerfile("dockerfile", dockerfile)?,
            context_hashes: Vec::new(),
        }),
        (None, None, Some(request)) => from_build(request),
        _ => {
            return Err(ApiError::Invalid("give one of source, dockerfile and context_upload_id".to_owned()));
        }
    };
    let name = match non_empty(name) {
        Some(name) => validate_name(name)?,
        // Generated build names use a form that user-supplied names may not.
        None if is_build(&default_name) => default_name,
        None => validate_name(default_name)?,
    };
    let region = non_empty(region_id).filter(|region| region != "local");
    let region = region
        .map(|region| region.parse().map_err(|error| ApiError::Invalid(format!("region_id: {error}"))))
        .transpose()?;
    Ok(NewSnapshot { name, region, ..NewSnapshot::new(source) })
}

/// Compares two sources, allowing the request to omit the registry host.
fn is_same_source(existing: &SnapshotSource, requested: &SnapshotSource) -> bool {
    match (existing, requested) {
        (SnapshotSource::Image { name: existing }, SnapshotSource::Image { name: requested }) => {
            existing == requested || existing.ends_with(&format!("/{requested}"))
        }
        (existing, requested) => existing == requested,
    }
}

pub(super) fn validate_name(name: String) -> Result<String, ApiError> {
    if RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Err(ApiError::Coded {
            status: StatusCode::BAD_REQUEST,
            code: "IMAGE_NAME_RESERVED",
            message: format!(
                "name must not begin with {}, which are reserved for ids",
                RESERVED_PREFIXES.join(", ")
            ),
        });
    }
    snapshot_name(name)
}

pub(super) fn name_taken(error: ApiError) -> ApiError {
    match error {
        ApiError::Op(OpError::Conflict(message)) => {
            ApiError::Coded { status: StatusCode::CONFLICT, code: "IMAGE_NAME_TAKEN", message }
        }
        other => other,
    }
}

/// Lists named images.
#[utoipa::path(
    get, path = "/images", operation_id = "listImages", tag = "images", security(("bearer" = [])),
    params(("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query), ("name" = Option<String>, Query)),
    responses((status = 200, body = ImagePage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list(
    state: State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<ImagePage>, ApiError> {
    search(state, requester, queries).await
}

#[utoipa::path(
    get, path = "/images/search", operation_id = "searchImages", tag = "images", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query), ("q" = Option<String>, Query, description = "part of the name"),
        ("name" = Option<String>, Query), ("name_prefix" = Option<String>, Query), ("sandbox_id" = Option<String>, Query, description = "only snapshots of this sandbox"),
        ("platform" = Option<String>, Query, description = "true: for every organization, false: the caller's own, any"),
    ),
    responses((status = 200, body = ImagePage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn search(
    State(state): State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<ImagePage>, ApiError> {
    let platform = if queries.text("platform")? == Some("any") { None } else { queries.flag("platform")? };
    let page = match queries.flag("anonymous")? {
        Some(true) => Page::paginate(Vec::new(), &queries)?,
        _ => {
            matching(&requester, &queries, SnapshotQuery { is_shared: platform, ..SnapshotQuery::default() })
                .await?
        }
    };
    let Page { items, next_cursor, total } = page;
    let images = items.into_iter().map(|(name, record)| to_dto(&state, name, record)).collect();
    Ok(Json(ImagePage { images, next_cursor, total, total_relation: "eq" }))
}

/// Returns a page of the images that match `query` and the name and source sandbox filters, newest first.
pub(super) async fn matching(
    requester: &Requester,
    queries: &QueryParams,
    query: SnapshotQuery,
) -> Result<Page<(String, SnapshotRecord)>, ApiError> {
    let (text, (offset, limit)) =
        (|name| queries.text(name).map(|it| it.map(str::to_owned)), page_range(queries)?);
    let query = SnapshotQuery {
        name: text("name")?,
        name_prefix: text("name_prefix")?.unwrap_or_default(),
        name_part: text("q")?.unwrap_or_default(),
        source_sandbox_id: text("sandbox_id")?,
        sort: SnapshotSort::Age,
        offset,
        limit: Some(limit),
        ..query
    };
    let SnapshotList { items, total } = requester.perform(ops::ListSnapshots(query)).await?;
    Ok(Page::new(items, offset, total))
}

pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    pub(super) next_cursor: Option<String>,
    pub(super) total: u64,
}

impl<T> Page<T> {
    fn new(items: Vec<T>, offset: usize, total: usize) -> Page<T> {
        let end = offset + items.len();
        Page { items, next_cursor: (end < total).then(|| end.to_string()), total: total as u64 }
    }

    /// Returns a page of a list that is small enough to load completely.
    pub(super) fn paginate(all: Vec<T>, queries: &QueryParams) -> Result<Page<T>, ApiError> {
        let ((offset, limit), total) = (page_range(queries)?, all.len());
        Ok(Page::new(all.into_iter().skip(offset).take(limit).collect(), offset, total))
    }
}

/// Returns the offset and the size of the requested page.
fn page_range(queries: &QueryParams) -> Result<(usize, usize), ApiError> {
    const LIMIT_DEFAULT: i64 = 100;
    let size = |number: i64| usize::try_from(number).unwrap_or(usize::MAX);
    let limit = size(queries.number("limit", 1..=PAGE_MAX)?.unwrap_or(LIMIT_DEFAULT));
    Ok((size(queries.number("cursor", 0..=i64::from(u32::MAX))?.unwrap_or(0)), limit))
}

/// Returns an image by ID or name. With `wait=ready`, waits until the image is ready or has failed.
#[utoipa::path(
    get, path = "/images/{id}", operation_id = "getImage", tag = "images", security(("bearer" = [])),
    params(("id" = String, Path), ("wait" = Option<String>, Query), ("timeout_ms" = Option<u32>, Query)),
    responses((status = 200, body = Image), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Image>, ApiError> {
    let (name, record) = when_ready(&state, &requester, reference(&path)?, &queries).await?;
    Ok(Json(to_dto(&state, name, record)))
}

/// Long-polls for the image if the query has `wait=ready`, and otherwise returns it immediately.
pub(super) async fn when_ready(
    state: &RestState,
    requester: &Requester,
    id_or_name: String,
    queries: &QueryParams,
) -> Result<(String, SnapshotRecord), ApiError> {
    let waits = match queries.text("wait")? {
        None => false,
        Some("ready") => true,
        Some(_) => return Err(ApiError::Invalid("wait must be ready".to_owned())),
    };
    let timeout_ms =
        queries.number("timeout_ms", 0..=TIMEOUT_MS_MAX)?.unwrap_or(TIMEOUT_MS_MAX).unsigned_abs();
    let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(MAX_LONG_POLL);
    let mut log = None;
    loop {
        let (name, record) = find(requester, id_or_name.clone()).await?;
        let is_final = !matches!(status(&record.state), "pending" | "building");
        if !waits || is_final || Instant::now() >= deadline || state.shutdown.is_cancelled() {
            return Ok((name, record));
        }
        // An anonymous build is cancelled unless a sandbox or a reader of its log waits for it.
        let log = log.get_or_insert_with(|| match is_build(&name) {
            true => state.build_logs.read(record.key(&name), LogReadMode::Follow).fuse(),
            false => stream::empty().boxed().fuse(),
        });
        let next_poll = tokio::time::sleep_until(deadline.min(Instant::now() + POLL_INTERVAL));
        log.by_ref().chain(stream::pending()).take_until(next_poll).count().await;
    }
}

/// Names an anonymous image so that it is retained. The image is not rebuilt.
#[utoipa::path(
    patch, path = "/images/{id}", operation_id = "nameImage", tag = "images", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = NameImage,
    responses((status = 200, body = Image), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn promote(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(NameImage { name }): Body<NameImage>,
) -> Result<Json<Image>, ApiError> {
    let (existing, record) = find(&requester, reference(&path)?).await?;
    let name = validate_name(name)?;
    if record.listing != Listing::Unlisted {
        return Err(name_taken(ApiError::Op(OpError::Conflict(format!(
            "the image is already named {existing}"
        )))));
    }
    let new = NewSnapshot { name, ..NewSnapshot::new(record.source) };
    let (name, record) = requester.perform(ops::CreateSnapshot(new)).await.map_err(name_taken)?;
    Ok(Json(to_dto(&state, name, record)))
}

/// Deletes an image. Sandboxes created from it are not affected.
#[utoipa::path(
    delete, path = "/images/{id}", operation_id = "deleteImage", tag = "images", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteSnapshot { id_or_name: reference(&path)? }).await.map_err(not_found)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn find(
    requester: &Requester,
    id_or_name: String,
) -> Result<(String, SnapshotRecord), ApiError> {
    requester.perform(ops::GetSnapshot { id_or_name }).await.map_err(not_found)
}

pub(super) fn reference(path: &PathParams) -> Result<String, ApiError> {
    let text = path.text("id")?;
    match text.chars().count() > NAME_CHARS_MAX {
        true => Err(not_found(ApiError::NotFound("image not found".to_owned()))),
        false => Ok(text.to_owned()),
    }
}

fn not_found(error: ApiError) -> ApiError {
    match error {
        ApiError::Op(OpError::NotFound(message)) | ApiError::NotFound(message) => {
            ApiError::Coded { status: StatusCode::NOT_FOUND, code: "IMAGE_NOT_FOUND", message }
        }
        other => other,
    }
}

/// Adds an image-specific error code if a create request failed because of its image.
pub(super) async fn refine_create_error(
    requester: &Requester,
    image: Option<String>,
    error: ApiError,
) -> ApiError {
    let may_be_image_error = matches!(&error, ApiError::Op(OpError::NotFound(_) | OpError::BadRequest(_)));
    let Some(image) = image.filter(|_| may_be_image_error) else { return error };
    match find(requester, image).await {
        Err(missing @ ApiError::Coded { .. }) => missing,
        Ok((_, record)) if record.state != SnapshotState::Active => ApiError::Coded {
            status: StatusCode::CONFLICT,
            code: "IMAGE_NOT_READY",
            message: error.to_string(),
        },
        _ => error,
    }
}

pub(super) fn status(state: &SnapshotState) -> &'static str {
    match state {
        SnapshotState::Pending | SnapshotState::Pulling => "pending",
        SnapshotState::Building | SnapshotState::Snapshotting => "building",
        SnapshotState::Active => "ready",
        SnapshotState::Inactive => "inactive",
        SnapshotState::Error { .. } | SnapshotState::BuildFailed { .. } => "failed",
    }
}

fn to_dto(state: &RestState, name: String, record: SnapshotRecord) -> Image {
    let (origin, source) = match &record.source {
        SnapshotSource::Given => ("registry", None),
        SnapshotSource::Image { name } => ("registry", Some(json!({ "type": "registry", "ref": name }))),
        SnapshotSource::Build { dockerfile, .. } => (
            "dockerfile",
            Some(json!({ "type": "dockerfile", "dockerfile": dockerfile, "context_object": "" })),
        ),
        SnapshotSource::Sandbox { .. } => ("capture", None),
    };
    let is_anonymous = record.listing == Listing::Unlisted;
    let region_ids: Vec<String> = record.regions.iter().map(ToString::to_string).collect();
    Image {
        id: record.id.to_string(),
        status: status(&record.state),
        error: record.state.reason().map(str::to_owned),
        anonymous: is_anonymous,
        class: CLASS,
        created_at: Timestamp(record.created_at_ms),
        updated_at: Timestamp(record.updated_at_ms.max(record.created_at_ms)),
        default: name == state.settings.default_snapshot,
        deprecated: false,
        format_outdated: false,
        format_version: 1,
        origin,
        platform: record.organization_id.is_none(),
        region_id: region_ids.first().cloned().unwrap_or_default(),
        region_ids,
        retention: if is_anonymous { "idle" } else { "permanent" },
        source,
        bytes: record.size_bytes,
        disk_mib: u64::from(record.default_resources.disk_gib) * MIB_PER_GIB,
        cursor: record.id.to_string(),
        name: Some(name).filter(|_| !is_anonymous),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn parsed(body: Value) -> Result<NewSnapshot, ApiError> {
        parse(serde_json::from_value(body).unwrap(), None)
    }

    #[test]
    fn default_name_is_derived_from_request() {
        let import = json!({"source": {"type": "registry", "ref": "python:3.12"}});
        assert_eq!(parsed(import).unwrap().name, "python:3.12");
        let build = || parsed(json!({"dockerfile": "FROM python:3.12\nRUN true\n"})).unwrap().name;
        assert!(is_build(&build()) && build() == build());
        assert_eq!(parsed(json!({"dockerfile": "FROM a\n", "name": "mine"})).unwrap().name, "mine");
    }

    #[test]
    fn invalid_request_is_rejected() {
        let source = json!({"type": "registry", "ref": "a:1"});
        for body in [
            json!({}),
            json!({"source": source, "dockerfile": "FROM a"}),
            json!({"source": {"type": "other", "ref": "a"}}),
            json!({"source": {"type": "registry"}}),
            json!({"source": {"type": "registry", "ref": "a".repeat(513)}}),
            json!({"source": source, "name": "img_a"}),
            json!({"source": source, "name": "@build/x"}),
            json!({"source": source, "region_id": "EU"}),
            json!({"dockerfile": "RUN true"}),
        ] {
            assert!(parsed(body.clone()).is_err(), "{body}");
        }
    }
}
