//! Snapshots of sandboxes. Each one is a version of a [template](crate::templates).

use atoll_api::isolation::Isolation;
use atoll_consensus::state::cluster::{SnapshotSource, SnapshotState};
use atoll_ops::{OpError, catalogue, regional as ops};
use atoll_rest::adapter::{ApiError, Body, PathParams, QueryParams, Requester, authorize_snapshot_name};
use axum::Json;
use axum::response::Response;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout_at};
use uuid::Uuid;

use crate::protocol::{self, permanent_failure};
use crate::versions::Version;
use crate::{lifecycle, readiness, templates};

#[derive(Deserialize)]
pub(crate) struct SnapshotRequest {
    name: Option<String>,
    memory: Option<bool>,
}

pub(crate) async fn create(
    requester: Requester,
    path: PathParams,
    Body(request): Body<SnapshotRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let deadline = readiness::deadline();
    // The shared kernel saves only the files instead, which clients of earlier releases may rely on.
    if request.memory == Some(true)
        && lifecycle::find(&requester, &path).await?.record.isolation() == Isolation::Vm
    {
        let message = "the memory of a virtual machine cannot be saved; omit memory (mode in the SDKs) to save \
                       only the files, or create the sandbox with the metadata atoll/isolation: gvisor";
        return Err(OpError::Conflict(message.to_owned()).into());
    }
    let is_named = request.name.is_some();
    let template = request.name.unwrap_or_else(|| format!("snapshot-{:016x}", rand::random::<u64>()));
    let name = templates::version_name(&template, Uuid::new_v4())?;
    // A random name cannot replace a template.
    if is_named {
        authorize_snapshot_name(&requester, &name).await?;
    }
    templates::prune(&requester, &template).await?;
    let memory = request.memory.or(Some(true));
    requester
        .perform(ops::Snapshot {
            sandbox: path.sandbox()?,
            name: name.clone(),
            memory,
            requires_memory: false,
        })
        .await?;
    timeout_at(deadline, wait_until_active(&requester, &name)).await.map_err(|_| {
        permanent_failure(format!("the snapshot {template} is not ready yet; look for it in the list later"))
    })??;
    Ok((StatusCode::CREATED, Json(present(templates::name_of(&name)))))
}

/// The operation returns early if a capture is slow.
async fn wait_until_active(requester: &Requester, name: &str) -> Result<(), ApiError> {
    loop {
        match requester.perform(catalogue::GetSnapshot { id_or_name: name.to_owned() }).await {
            Ok((_, record)) if record.state == SnapshotState::Active => return Ok(()),
            Ok(_) | Err(ApiError::Op(OpError::NotFound(_))) => sleep(readiness::POLL_INTERVAL).await,
            Err(error) => return Err(error),
        }
    }
}

pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let (sandbox, wanted) = (queries.text("sandboxID")?, queries.text("name")?);
    let first = queries.text("nextToken")?.unwrap_or_default().to_owned();
    let is_match = |(name, version): &(&String, &Version)| {
        let SnapshotSource::Sandbox { sandbox_id } = version.record.source else { return false };
        sandbox.is_none_or(|sandbox| sandbox == sandbox_id.to_string())
            && wanted.is_none_or(|wanted| templates::without_default_tag(wanted) == *name)
    };
    let all = templates::all(&requester).await?;
    let mut names = all.range(first..).filter(is_match).map(|(name, _)| name.as_str());
    let items = names.by_ref().take(protocol::page_size(&queries)? as usize).map(present).collect();
    Ok(protocol::page(items, names.next().map(str::to_owned)))
}

fn present(name: &str) -> Value {
    json!({ "snapshotID": name, "names": [name] })
}
