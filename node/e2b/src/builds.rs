//! Template builds. A client prepares a build, uploads its files, starts it and polls its status.
//!
//! Nothing is stored before the build starts. The template's ID encodes its name and the requested tags, and the
//! build's ID encodes the requested resources, so each call can go to a different node.

use atoll_api_rest::Timestamp;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{SnapshotSource, SnapshotState};
use atoll_ops::{BuildSpec, NewSnapshot, OpError, catalogue as ops};
use atoll_rest::RestState;
use atoll_rest::adapter::validate::{CPU_MAX, MEMORY_GIB_MAX};
use atoll_rest::adapter::{ApiError, Body, PathParams, QueryParams, Requester, check_range};
use atoll_store::build_logs::LogReadMode;
use atoll_store::s3::ContextHash;
use axum::Json;
use axum::extract::State;
use futures_util::StreamExt;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::dockerfile::{Base, Recipe, Steps};
use crate::present::MIB_PER_GIB;
use crate::protocol::reject_fields;
use crate::versions::{DEFAULT_TAG, ID_SEPARATOR, Reference, Version, tagged_name};
use crate::{built_in, tags, templates};

/// The image that clients build from by default.
const DEFAULT_IMAGE: &str = "e2bdev/base";
const LOG_LINES_MAX: usize = 1_000;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PrepareRequest {
    name: Option<String>,
    alias: Option<String>,
    tags: Option<Vec<String>>,
    min_free_disk_mb: Value,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_mib: Option<u32>,
}

/// The template and the tags that a build is for.
struct Target<'a> {
    name: &'a str,
    /// Never empty. The first tag becomes part of the snapshot's name.
    tags: Vec<String>,
}

impl<'a> Target<'a> {
    fn parse(template: &'a str, more_tags: &[String]) -> Result<Target<'a>, ApiError> {
        let Reference { name, id_tags, suffix } = Reference::parse(template);
        let mut tags: Vec<String> = suffix.into_iter().chain(id_tags).map(str::to_owned).collect();
        tags.extend_from_slice(more_tags);
        tags.dedup();
        if tags.is_empty() {
            tags.push(DEFAULT_TAG.to_owned());
        }
        tags::validate(name, &tags)?;
        Ok(Target { name, tags })
    }

    fn tagged_name(&self) -> String {
        tagged_name(self.name, &self.tags[0])
    }

    /// Clients reject a colon in the ID of a template.
    fn id(&self) -> String {
        if self.tags == [DEFAULT_TAG] {
            return self.tagged_name();
        }
        self.tags.iter().fold(self.name.to_owned(), |id, tag| format!("{id}{ID_SEPARATOR}{tag}"))
    }
}

pub(crate) async fn prepare(
    _: Requester,
    Body(request): Body<PrepareRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    reject_fields([("minFreeDiskMb", &request.min_free_disk_mb)])?;
    let cpu = check_range("cpuCount", request.cpu_count.unwrap_or(1), 1..=CPU_MAX)?;
    let memory_mib =
        check_range("memoryMB", request.memory_mib.unwrap_or(MIB_PER_GIB), 1..=MEMORY_GIB_MAX * MIB_PER_GIB)?;
    let build = Uuid::from_fields(
        rand::random(),
        cpu as u16,
        memory_mib.div_ceil(MIB_PER_GIB) as u16,
        &rand::random(),
    );
    let template = request.name.or(request.alias).unwrap_or_default();
    let target = Target::parse(&template, &request.tags.unwrap_or_default())?;
    templates::version_name(&target.tagged_name(), build)?;
    let body = json!({
        "templateID": target.id(),
        "buildID": build,
        "public": false,
        "names": [target.name],
        "aliases": [target.name],
        "tags": target.tags,
    });
    Ok((StatusCode::ACCEPTED, Json(body)))
}

pub(crate) async fn upload_link(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let hash =
        path.text("hash")?.parse::<ContextHash>().map_err(|error| ApiError::Invalid(error.to_string()))?;
    let organization_id = requester.caller.organization_id;
    let stored = state.objects.contexts().get(organization_id, &hash).await;
    let stored = stored.map_err(|error| ApiError::Unavailable(error.to_string()))?;
    requester.authorize_upload()?;
    let url = state.objects.unverified_upload_url(
        &requester.base_url.base(),
        organization_id,
        &hash,
        requester.upload_limits(),
    );
    Ok((StatusCode::CREATED, Json(json!({ "present": stored.is_some(), "url": url }))))
}

fn build_id(path: &PathParams) -> Result<Uuid, ApiError> {
    path.text("build")?
        .parse()
        .map_err(|_| ApiError::Invalid("the build ID must come from POST /v3/templates".to_owned()))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StartRequest {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Value>,
    #[serde(flatten)]
    recipe: Recipe,
}

pub(crate) async fn start(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(request): Body<StartRequest>,
) -> Result<StatusCode, ApiError> {
    let (target, build) = (Target::parse(path.text("template")?, &[])?, build_id(&path)?);
    let template = target.tagged_name();
    let (_, cpu, memory_gib, _) = build.as_fields();
    let base = resolve_base(&state, &requester, &request).await?;
    let BuildSpec { dockerfile, context_hashes } = request.recipe.to_build(&base, build)?;
    let snapshot = NewSnapshot {
        name: templates::version_name(&template, build)?,
        tags: Some(target.tags).filter(|tags| tags.len() > 1),
        cpu: Some(check_range("the build ID's CPU count", cpu.into(), 1..=CPU_MAX)?),
        memory_gib: Some(check_range("the build ID's memory", memory_gib.into(), 1..=MEMORY_GIB_MAX)?),
        ..NewSnapshot::new(SnapshotSource::Build { dockerfile, context_hashes })
    };
    templates::prune(&requester, &template).await?;
    match requester.perform(ops::CreateSnapshot(snapshot)).await {
        // The name contains the build's ID, so a conflict means that the client has retried.
        Ok(_) | Err(ApiError::Op(OpError::Conflict(_))) => Ok(StatusCode::ACCEPTED),
        Err(error) => Err(error),
    }
}

async fn resolve_base(
    state: &RestState,
    requester: &Requester,
    request: &StartRequest,
) -> Result<Base, ApiError> {
    if request.from_image_registry.is_some() {
        let message =
            "a template cannot carry registry credentials; add the registry to your organization instead";
        return Err(ApiError::Invalid(message.to_owned()));
    }
    let template = match (&request.from_template, &request.from_image) {
        (Some(template), _) => template,
        (None, Some(image)) if image.trim_end_matches(":latest") != DEFAULT_IMAGE => {
            return Ok(Base::Image(image.clone()));
        }
        (None, _) => built_in::BASE,
    };
    if let Some(default) = built_in::stand_in(state, requester, template).await? {
        return Ok(Base::Default { name: default.snapshot, id: default.record.id });
    }
    let version = templates::current(requester, template).await?;
    Ok(Base::Snapshot { name: version.snapshot, user: version.record.default_user })
}

/// Returns E2B's name for a build's state, and whether the build has finished.
pub(crate) fn status_of(state: &SnapshotState) -> (&'static str, bool) {
    match state {
        SnapshotState::Active | SnapshotState::Inactive => ("ready", true),
        SnapshotState::Error { .. } | SnapshotState::BuildFailed { .. } => ("error", true),
        _ => ("building", false),
    }
}

pub(crate) async fn status(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Value>, ApiError> {
    let (template, build) = (path.text("template")?, build_id(&path)?);
    let offset = queries.number("logsOffset", 0..=i32::MAX.into())?.unwrap_or(0) as usize;
    let versions = templates::versions(&requester, template).await?;
    let version = versions.0.into_iter().find(|version| version.build == build);
    let Version { snapshot, record, .. } = version
        .ok_or_else(|| ApiError::NotFound(format!("build {build} of the template {template} not found")))?;
    let steps = Steps::of(match &record.source {
        SnapshotSource::Build { dockerfile, .. } => dockerfile,
        _ => "",
    });
    let (status, is_finished) = status_of(&record.state);
    let log =
        state.build_logs.read(record.key(&snapshot), LogReadMode::Now).collect::<Vec<_>>().await.concat();
    let log = String::from_utf8_lossy(&log);
    // The offset counts lines, so a line is sent only once it is complete.
    let lines = log.split_inclusive('\n').filter(|line| is_finished || line.ends_with('\n'));
    let lines = lines.filter_map(|line| steps.log_line(line.trim_end()));
    let lines: Vec<String> = lines.skip(offset).take(LOG_LINES_MAX).collect();
    let now = Timestamp(now_ms());
    let entries: Vec<Value> =
        lines.iter().map(|line| json!({ "timestamp": now, "level": "info", "message": line })).collect();
    let mut body = json!({ "templateID": template, "buildID": build, "status": status, "logs": lines, "logEntries": entries });
    if let Some(reason) = record.state.reason() {
        let (step, message) = steps.explain(reason);
        body["reason"] = json!({ "message": message });
        // Clients show the line of the user's program that added this step.
        if let Some(step) = step {
            body["reason"]["step"] = step.into();
        }
    }
    Ok(Json(body))
}
