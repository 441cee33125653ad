//! Describes templates together with their builds, including unfinished and failed ones.

use std::collections::BTreeMap;

use atoll_api_rest::Timestamp;
use atoll_ops::builds::is_build;
use atoll_ops::catalogue as ops;
use atoll_rest::RestState;
use atoll_rest::adapter::{ApiError, PathParams, QueryParams, Requester};
use axum::Json;
use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use crate::builds::status_of;
use crate::present::{ENVD_VERSION, MIB_PER_GIB};
use crate::versions::{DEFAULT_TAG, Reference, Version, Versions};
use crate::{built_in, protocol, templates};

/// Lists each template once, however many tags it has.
pub(crate) async fn list(
    State(state): State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    let mut by_name: BTreeMap<String, Vec<Version>> = BTreeMap::new();
    for version in
        requester.perform(ops::ListSnapshots(Default::default())).await?.items.into_iter().map(Version::new)
    {
        let name = if version.is_plain() { version.snapshot.as_str() } else { version.name() };
        // A default template hides any other snapshot of its name.
        if built_in::snapshot_of(name).is_none() && !is_build(name) {
            let name = built_in::template_of(name).unwrap_or(name).to_owned();
            by_name.entry(name).or_default().push(version);
        }
    }
    let base = templates::usable_versions(&state, &requester, built_in::BASE).await?;
    by_name.insert(built_in::BASE.to_owned(), base.0);
    let described = by_name
        .into_iter()
        .filter_map(|(name, versions)| describe(&name, &Versions(versions)).map(|body| (name, body)));
    protocol::page_of(described.collect(), &queries)
}

pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<Value>, ApiError> {
    let template = path.text("template")?;
    let versions = templates::usable_versions(&state, &requester, template).await?;
    describe(Reference::parse(template).name, &versions)
        .map(Json)
        .ok_or_else(|| templates::not_found(template))
}

/// Lists a template's builds, newest first.
pub(crate) async fn builds(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    let template = path.text("template")?;
    let versions = templates::usable_versions(&state, &requester, template).await?;
    if versions.0.is_empty() {
        return Err(templates::not_found(template));
    }
    let passes = |filter: &str, values: &[&str]| {
        let wanted = queries.long_text(filter).unwrap_or_default();
        wanted.is_empty() || wanted.split(',').any(|value| values.contains(&value))
    };
    let (assigned, mut builds) = (versions.tags(), BTreeMap::new());
    for version in &versions.0 {
        let own = assigned.iter().filter(|(_, tagged)| tagged.build == version.build);
        let tags: Vec<&str> = own.map(|(tag, _)| *tag).collect();
        if passes("statuses", &[status_of(&version.record.state).0]) && passes("tags", &tags) {
            let mut build = describe_build(version);
            build["tags"] = json!(tags);
            builds
                .insert(format!("{:020}.{}", u64::MAX - version.record.created_at_ms, version.build), build);
        }
    }
    protocol::page_of(builds, &queries)
}

/// Returns `None` if the template has no version.
fn describe(name: &str, versions: &Versions) -> Option<Value> {
    let records = || versions.0.iter().map(|version| &version.record);
    let default = versions.current(DEFAULT_TAG);
    let shown = default.or_else(|| versions.0.iter().max_by_key(|version| version.record.created_at_ms))?;
    let mut body = templates::present(name, shown);
    body["buildStatus"] = status_of(&shown.record.state).0.into();
    body["buildCount"] = versions.0.len().into();
    body["createdAt"] = json!(records().map(|record| record.created_at_ms).min().map(Timestamp));
    body["updatedAt"] = json!(records().map(|record| record.updated_at_ms).max().map(Timestamp));
    if let Some(default) = default {
        body["defaultBuild"] = describe_build(default);
    }
    Some(body)
}

fn describe_build(Version { build, record, .. }: &Version) -> Value {
    json!({
        "buildID": build,
        "status": status_of(&record.state).0,
        "createdAt": Timestamp(record.created_at_ms),
        "updatedAt": Timestamp(record.updated_at_ms),
        "cpuCount": record.default_resources.cpu,
        "memoryMB": record.default_resources.memory_gib * MIB_PER_GIB,
        "diskSizeMB": record.default_resources.disk_gib * MIB_PER_GIB,
        "envdVersion": ENVD_VERSION,
    })
}
