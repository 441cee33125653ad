//! Finds, lists and deletes templates. [`crate::versions`] explains how they map to snapshots.

use std::collections::BTreeMap;

use atoll_api::e2b::DESKTOP_SNAPSHOT;
use atoll_api::permissions::Permission;
use atoll_api::sandbox::SandboxSpec;
use atoll_api_rest::Timestamp;
use atoll_ops::builds::is_build;
use atoll_ops::{OpError, catalogue as ops};
use atoll_rest::RestState;
use atoll_rest::adapter::{
    ApiError, PathParams, Requester, VERSION_SEPARATOR, snapshot_name, versioned_template,
};
use axum::Json;
use axum::extract::State;
use http::StatusCode;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::present::{ENVD_VERSION, MIB_PER_GIB};
use crate::versions::{Deletion, Reference, Version, Versions, tagged_name};
use crate::{built_in, tags};

/// The variable that tells a sandbox its template.
pub(crate) const TEMPLATE_VARIABLE: &str = "E2B_TEMPLATE_ID";
/// Leaves room for the build ID in a snapshot's name.
const NAME_BYTES_MAX: usize = 80;
/// How many recent versions survive pruning. Clients may still be reading their status.
const RECENT_VERSIONS: usize = 3;

pub(crate) fn without_default_tag(template: &str) -> &str {
    template.strip_suffix(":default").unwrap_or(template)
}

pub(crate) fn is_version(snapshot: &str) -> bool {
    versioned_template(snapshot).is_some()
}

/// Returns the template that a snapshot belongs to, with the tag in the snapshot's name.
pub(crate) fn name_of(snapshot: &str) -> &str {
    built_in::template_of(snapshot).or_else(|| versioned_template(snapshot)).unwrap_or(snapshot)
}

/// Returns the template that a sandbox was created from.
pub(crate) fn of_sandbox(spec: &SandboxSpec) -> &str {
    match spec.env.get(TEMPLATE_VARIABLE).map(String::as_str).map(without_default_tag) {
        // This is `base` or an image.
        Some(template) if is_build(&spec.snapshot) => template,
        Some(built_in::DESKTOP) if spec.snapshot == DESKTOP_SNAPSHOT => built_in::DESKTOP,
        _ => name_of(&spec.snapshot),
    }
}

/// Validates a template's name, and returns the name of the snapshot for one version.
pub(crate) fn version_name(template: &str, build: Uuid) -> Result<String, ApiError> {
    built_in::reject(template)?;
    if template.len() > NAME_BYTES_MAX {
        return Err(ApiError::Invalid(format!(
            "name must be at most {NAME_BYTES_MAX} characters, with its tag"
        )));
    }
    snapshot_name(format!("{}{VERSION_SEPARATOR}{}", without_default_tag(template), build.simple()))
}

pub(crate) fn not_found(template: &str) -> ApiError {
    let reference = Reference::parse(template);
    let desktop = (template == built_in::DESKTOP).then_some(DESKTOP_SNAPSHOT);
    ApiError::NotFound(match (built_in::snapshot_of(template).or(desktop), reference.suffix) {
        (Some(snapshot), _) => format!(
            "the template {template} needs the snapshot {snapshot}. To add it, run `atoll snapshot add {}`; \
             see /docs/from-e2b",
            snapshot.trim_start_matches("atoll-")
        ),
        // Harbor retries if it finds "does not exist".
        (None, Some(tag)) => {
            format!(
                "template {template} not found: tag '{tag}' does not exist for template '{}'",
                reference.name
            )
        }
        (None, None) => format!("template {template} not found"),
    })
}

async fn read(requester: &Requester, template: &str, allow_stale: bool) -> Result<Versions, ApiError> {
    let built_in = built_in::snapshot_of(template);
    let reference = Reference::parse(built_in.unwrap_or(template));
    let mut found =
        requester.perform(ops::FindSnapshots { prefix: reference.name.to_owned(), allow_stale }).await?;
    found.retain(|(name, _)| built_in.is_none_or(|snapshot| snapshot == name));
    Ok(Versions::select(found, &reference))
}

pub(crate) async fn versions(requester: &Requester, template: &str) -> Result<Versions, ApiError> {
    read(requester, template, false).await
}

/// A colon before a slash introduces a registry's port, not a tag.
fn untagged(reference: &str) -> &str {
    let has_port = reference.split_once(':').is_some_and(|(_, rest)| rest.contains('/'));
    if has_port { reference } else { Reference::parse(reference).name }
}

/// Returns whether a template has the name in a reference, with any tag.
pub(crate) async fn has_name(requester: &Requester, template: &str) -> Result<bool, ApiError> {
    let name = untagged(template);
    if built_in::snapshot_of(name).is_some() || name == built_in::DESKTOP {
        return Ok(true);
    }
    // The template may have just been built through another node.
    for allow_stale in [true, false] {
        let found = requester.perform(ops::FindSnapshots { prefix: name.to_owned(), allow_stale }).await?;
        let is_match =
            |(snapshot, _): &(String, _)| untagged(versioned_template(snapshot).unwrap_or(snapshot)) == name;
        if found.iter().any(is_match) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Like [`versions`], but `desktop` is built in unless the organization has its own.
async fn versions_or_desktop(requester: &Requester, template: &str) -> Result<Versions, ApiError> {
    let own = versions(requester, template).await?;
    match own.0.is_empty() && without_default_tag(template) == built_in::DESKTOP {
        true => versions(requester, DESKTOP_SNAPSHOT).await,
        false => Ok(own),
    }
}

/// Like [`versions_or_desktop`], but `base` exists even before its first use.
pub(crate) async fn usable_versions(
    state: &RestState,
    requester: &Requester,
    template: &str,
) -> Result<Versions, ApiError> {
    match built_in::stand_in(state, requester, template).await? {
        Some(version) => Ok(Versions(vec![version])),
        None => versions_or_desktop(requester, template).await,
    }
}

pub(crate) async fn current(requester: &Requester, template: &str) -> Result<Version, ApiError> {
    let versions = versions_or_desktop(requester, template).await?;
    let version =
        versions.current(Reference::parse(template).selector()).ok_or_else(|| not_found(template))?;
    match version.is_active() {
        true => Ok(version.clone()),
        false => Err(ApiError::Invalid(format!(
            "{template} is the inactive snapshot {}; activate it, or assign the tag to another build",
            version.snapshot
        ))),
    }
}

/// Returns the snapshot for new sandboxes. An ordinary snapshot is read from this node's replica, as in the Daytona
/// API. A template with builds needs a linearizable read, or a create could use the version that a build just replaced.
pub(crate) async fn snapshot_of(requester: &Requester, template: &str) -> Result<String, ApiError> {
    if let Some(snapshot) = built_in::snapshot_of(template) {
        return Ok(snapshot.to_owned());
    }
    let local = read(requester, template, true).await?;
    if local.0.iter().all(Version::is_plain)
        && let Some(version) = local.current(Reference::parse(template).selector())
    {
        return Ok(version.snapshot.clone());
    }
    Ok(current(requester, template).await?.snapshot)
}

/// Returns the current version of every template and tag.
pub(crate) async fn all(requester: &Requester) -> Result<BTreeMap<String, Version>, ApiError> {
    let versions: Vec<Version> = requester
        .perform(ops::ListSnapshots(Default::default()))
        .await?
        .items
        .into_iter()
        .map(Version::new)
        .collect();
    let mut assignments = Vec::new();
    for version in versions.iter().filter(|version| version.is_active()) {
        for (tag, at_ms) in &version.tags {
            let name =
                if version.is_plain() { version.snapshot.clone() } else { tagged_name(version.name(), tag) };
            // A default template hides any other snapshot of its name.
            if built_in::snapshot_of(&name).is_none() {
                let name = built_in::template_of(&version.snapshot).map_or(name, str::to_owned);
                assignments.push((*at_ms, name, version));
            }
        }
    }
    assignments.sort_by_key(|(at_ms, ..)| *at_ms);
    Ok(assignments.into_iter().map(|(_, name, version)| (name, version.clone())).collect())
}

/// Deletes the old versions that were built with this name and tag, or have no tag left. Unfinished builds and the
/// current version of any tag are kept. Call this before adding a version.
pub(crate) async fn prune(requester: &Requester, template: &str) -> Result<(), ApiError> {
    if !requester.caller.has_permission(Permission::DeleteSnapshots) {
        return Ok(());
    }
    let versions = versions(requester, template).await?;
    let in_use = versions.tags();
    let is_candidate = |version: &&Version| {
        name_of(&version.snapshot) == without_default_tag(template) || version.tags.is_empty()
    };
    let old: Vec<&Version> = versions.0.iter().filter(is_candidate).skip(RECENT_VERSIONS).collect();
    for version in old {
        let is_in_use = in_use.iter().any(|(_, used)| used.snapshot == version.snapshot);
        if !is_in_use && !version.is_unfinished() && !version.is_plain() {
            delete_version(requester, version).await?;
        }
    }
    Ok(())
}

async fn delete_version(requester: &Requester, version: &Version) -> Result<(), ApiError> {
    match requester.perform(ops::DeleteSnapshot { id_or_name: version.record.id.to_string() }).await {
        Err(ApiError::Op(OpError::NotFound(_))) => Ok(()),
        result => result,
    }
}

/// Deletes the versions of the given tag that no other tag needs.
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let template = path.text("template")?;
    let reference = Reference::parse(template);
    let mut deletions = Vec::new();
    // Oldest first, so that an interruption does not revert the template to an earlier version.
    for version in versions(&requester, template).await?.0.into_iter().rev() {
        if let Some(deletion) =
            version.deletion(&reference).filter(|_| version.record.organization_id.is_some())
        {
            deletions.push((version, deletion));
        }
    }
    if deletions.is_empty() {
        return Err(ApiError::NotFound(format!("your organization has no template {template}")));
    }
    for (version, deletion) in deletions {
        match deletion {
            Deletion::Version => delete_version(&requester, &version).await?,
            Deletion::Tags(named) => tags::untag(&requester, &version, named).await?,
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

/// A name without a tag exists if the template has an active version with any tag.
pub(crate) async fn read_alias(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<Value>, ApiError> {
    let template = path.text("template")?;
    let (reference, versions) =
        (Reference::parse(template), usable_versions(&state, &requester, template).await?);
    let others =
        versions.tags().into_iter().map(|(_, version)| version).filter(|_| template == reference.name);
    let version =
        versions.current(reference.selector()).into_iter().chain(others).find(|version| version.is_active());
    Ok(Json(present(without_default_tag(template), version.ok_or_else(|| not_found(template))?)))
}

pub(crate) async fn list(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<Vec<Value>>, ApiError> {
    let mut all = all(&requester).await?;
    if let Some(version) = built_in::stand_in(&state, &requester, built_in::BASE).await? {
        all.insert(built_in::BASE.to_owned(), version);
    }
    Ok(Json(all.iter().map(|(name, version)| present(name, version)).collect()))
}

pub(crate) fn present(name: &str, version: &Version) -> Value {
    let record = &version.record;
    json!({
        "templateID": name,
        "names": [name],
        "aliases": [name],
        "public": record.organization_id.is_none(),
        "isDefault": built_in::snapshot_of(name).is_some(),
        "buildID": version.build,
        "buildStatus": "ready",
        "cpuCount": record.default_resources.cpu,
        "memoryMB": record.default_resources.memory_gib * MIB_PER_GIB,
        "diskSizeMB": record.default_resources.disk_gib * MIB_PER_GIB,
        "envdVersion": ENVD_VERSION,
        "createdAt": Timestamp(record.created_at_ms),
        "updatedAt": Timestamp(record.updated_at_ms),
        "lastSpawnedAt": record.last_used_at_ms.map(Timestamp),
        // Clients require these fields, which Atoll does not track.
        "createdBy": null,
        "spawnCount": 0,
        "buildCount": 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_built_in_template_names_the_documented_command() {
        let manual = include_str!("../../../docs/get-started/from-e2b.md");
        let message = not_found("code-interpreter-v1").public_message();
        assert!(manual.contains(message.split('`').nth(1).unwrap()), "{message}");
    }
}
