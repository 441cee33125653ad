//! Maps templates to snapshots.
//!
//! A template can be rebuilt, but a snapshot is immutable. Each version of a template is therefore a snapshot named
//! `{template}.e2b-{build ID}`, and the template resolves to its newest active version. Any other snapshot is a
//! template under its own name.

use std::collections::BTreeMap;

use atoll_api::permissions::Permission;
use atoll_api_rest::Timestamp;
use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotState};
use atoll_ops::{OpError, catalogue as ops};
use atoll_rest::adapter::{
    ApiError, PathParams, Requester, VERSION_SEPARATOR, snapshot_name, versioned_template,
};
use axum::Json;
use http::StatusCode;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::present::{ENVD_VERSION, MIB_PER_GIB};

/// E2B's default templates and their snapshots.
const BUILT_IN: [(&str, &str); 2] = [("base", "atoll-e2b"), ("code-interpreter-v1", "atoll-e2b-interpreter")];
/// Leaves room for the build ID in a snapshot's name.
const NAME_BYTES_MAX: usize = 80;
/// How many recent versions survive pruning. Clients may still be reading their status.
const RECENT_VERSIONS: usize = 3;

pub(crate) type Snapshot = (String, SnapshotRecord);

pub(crate) fn without_default_tag(template: &str) -> &str {
    template.strip_suffix(":default").unwrap_or(template)
}

fn built_in(template: &str) -> Option<&'static str> {
    BUILT_IN
        .into_iter()
        .find(|(name, _)| *name == without_default_tag(template))
        .map(|(_, snapshot)| snapshot)
}

pub(crate) fn is_version(snapshot: &str) -> bool {
    versioned_template(snapshot).is_some()
}

/// Returns the template that a snapshot belongs to.
pub(crate) fn name_of(snapshot: &str) -> &str {
    let built_in = BUILT_IN.into_iter().find(|(_, name)| *name == snapshot).map(|(template, _)| template);
    built_in.or_else(|| versioned_template(snapshot)).unwrap_or(snapshot)
}

/// Validates a template's name, and returns the name of the snapshot for one version.
pub(crate) fn version_name(template: &str, build: Uuid) -> Result<String, ApiError> {
    if built_in(template).is_some() {
        return Err(ApiError::Invalid(format!("the template {template} is built in; choose another name")));
    }
    if template.len() > NAME_BYTES_MAX {
        return Err(ApiError::Invalid(format!("name must be at most {NAME_BYTES_MAX} characters")));
    }
    snapshot_name(format!("{}{VERSION_SEPARATOR}{}", without_default_tag(template), build.simple()))
}

pub(crate) fn not_found(template: &str) -> ApiError {
    ApiError::NotFound(match built_in(template) {
        Some(snapshot) => format!(
            "the template {template} needs the snapshot {snapshot}. To add it, run `sudo atoll image make {}`, \
             `atoll image import /var/cache/atoll/base/{snapshot}.oci --name {snapshot}:1` and \
             `atoll snapshot create {snapshot} --image {snapshot}:1`; see /docs/from-e2b",
            snapshot.trim_start_matches("atoll-")
        ),
        None => format!("template {template} not found"),
    })
}

/// Returns a query whose result includes all versions of a template.
fn query(template: &str) -> ops::FindSnapshots {
    let prefix = built_in(template).unwrap_or(without_default_tag(template));
    ops::FindSnapshots { prefix: prefix.to_owned(), allow_stale: false }
}

/// Returns a template's versions, newest first.
async fn versions(requester: &Requester, template: &str) -> Result<Vec<Snapshot>, ApiError> {
    Ok(select_versions(requester.perform(query(template)).await?, template))
}

fn select_versions(mut snapshots: Vec<Snapshot>, template: &str) -> Vec<Snapshot> {
    let template = without_default_tag(template);
    snapshots.retain(|(name, _)| name == template || name_of(name) == template);
    snapshots.sort_by_key(|(_, record)| std::cmp::Reverse(record.created_at_ms));
    snapshots
}

fn is_active((_, record): &Snapshot) -> bool {
    record.state == SnapshotState::Active
}

pub(crate) async fn current(requester: &Requester, template: &str) -> Result<Snapshot, ApiError> {
    versions(requester, template).await?.into_iter().find(is_active).ok_or_else(|| not_found(template))
}

/// Returns the snapshot for new sandboxes. An ordinary snapshot is read from this node's replica, as in the Daytona
/// API. A template with builds needs a linearizable read, or a create could use the version that a build just replaced.
pub(crate) async fn snapshot_of(requester: &Requester, template: &str) -> Result<String, ApiError> {
    if let Some(snapshot) = built_in(template) {
        return Ok(snapshot.to_owned());
    }
    let local = requester.perform(ops::FindSnapshots { allow_stale: true, ..query(template) }).await?;
    if let [only] = select_versions(local, template).as_slice()
        && is_active(only)
        && !is_version(&only.0)
    {
        return Ok(only.0.clone());
    }
    Ok(current(requester, template).await?.0)
}

/// Returns the current version of every template.
pub(crate) async fn all(requester: &Requester) -> Result<BTreeMap<String, SnapshotRecord>, ApiError> {
    let mut all = requester.perform(ops::ListSnapshots {}).await?;
    all.sort_by_key(|(_, record)| record.created_at_ms);
    Ok(all.into_iter().filter(is_active).map(|(name, record)| (name_of(&name).to_owned(), record)).collect())
}

/// Deletes old versions, except the current one and unfinished builds. Call this before adding a version.
pub(crate) async fn prune(requester: &Requester, template: &str) -> Result<(), ApiError> {
    if !requester.caller.has_permission(Permission::DeleteSnapshots) {
        return Ok(());
    }
    let versions = versions(requester, template).await?;
    let current = versions.iter().position(is_active);
    for (index, (name, record)) in versions.iter().enumerate().skip(RECENT_VERSIONS) {
        let is_finished = record.state != SnapshotState::Pending && !record.state.is_in_progress();
        if is_finished && is_version(name) && Some(index) != current {
            delete_version(requester, record).await?;
        }
    }
    Ok(())
}

async fn delete_version(requester: &Requester, record: &SnapshotRecord) -> Result<(), ApiError> {
    match requester.perform(ops::DeleteSnapshot { id_or_name: record.id.to_string() }).await {
        Err(ApiError::Op(OpError::NotFound(_))) => Ok(()),
        result => result,
    }
}

pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let template = path.text("template")?;
    let mut versions = versions(&requester, template).await?;
    versions.retain(|(_, record)| record.organization_id.is_some());
    if versions.is_empty() {
        return Err(ApiError::NotFound(format!("your organization has no template {template}")));
    }
    // Oldest first, so that an interruption does not revert the template to an earlier version.
    for (_, record) in versions.iter().rev() {
        delete_version(&requester, record).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn read_alias(requester: Requester, path: PathParams) -> Result<Json<Value>, ApiError> {
    let (name, record) = current(&requester, path.text("template")?).await?;
    Ok(Json(present(name_of(&name), &record)))
}

pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<Value>>, ApiError> {
    Ok(Json(all(&requester).await?.iter().map(|(name, record)| present(name, record)).collect()))
}

fn present(name: &str, record: &SnapshotRecord) -> Value {
    json!({
        "templateID": name,
        "names": [name],
        "aliases": [name],
        "public": record.organization_id.is_none(),
        "buildID": record.id,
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
    fn missing_built_in_template_names_the_documented_commands() {
        let manual = include_str!("../../../docs/get-started/from-e2b.md");
        let message = not_found("base").public_message();
        let commands: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
        assert_eq!(commands.len(), 3, "{message}");
        for command in commands {
            assert!(manual.contains(command.trim_start_matches("sudo ")), "{command}");
        }
    }
}
