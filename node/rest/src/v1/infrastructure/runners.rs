//! Nodes, which the public API calls runners.

use atoll_api::ids::NodeId;
use atoll_api_rest::{ErrorBody, Runner, RunnerScheduling, RunnerState, Timestamp};
use atoll_consensus::state::region::NodeHealth;
use atoll_ops::{NodeView, cluster as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::cluster::node_id;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};

/// Lists the cluster's nodes.
#[utoipa::path(
    get, path = "/runners", operation_id = "listRunners", tag = "runners", security(("bearer" = [])),
    params(("regionId" = Option<String>, Query)),
    responses((status = 200, body = [Runner]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    State(state): State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<Vec<Runner>>, ApiError> {
    state.facts.refresh().await;
    let mut nodes = requester.perform(ops::ClusterStatus {}).await?.nodes;
    if let Some(region) = queries.text("regionId")? {
        nodes.retain(|node| node.record.region.as_str() == region);
    }
    Ok(Json(nodes.into_iter().map(runner).collect()))
}

#[utoipa::path(
    get, path = "/runners/{id}", operation_id = "getRunnerById", tag = "runners", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = Runner), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<Runner>, ApiError> {
    state.facts.refresh().await;
    find(&requester, node_id(&path)?).await.map(Json)
}

/// Cordons or uncordons a node. For administrators.
#[utoipa::path(
    patch, path = "/runners/{id}/scheduling", operation_id = "updateRunnerScheduling", tag = "runners", security(("bearer" = [])),
    params(("id" = String, Path)),
    request_body = RunnerScheduling,
    responses((status = 200, body = Runner), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_scheduling(
    requester: Requester,
    path: PathParams,
    Body(RunnerScheduling { unschedulable }): Body<RunnerScheduling>,
) -> Result<Json<Runner>, ApiError> {
    let node_id = node_id(&path)?;
    requester.perform(ops::CordonNode { node_id, cordoned: unschedulable }).await?;
    find(&requester, node_id).await.map(Json)
}

/// Removes a node permanently. For administrators.
#[utoipa::path(
    delete, path = "/runners/{id}", operation_id = "deleteRunner", tag = "runners", security(("bearer" = [])),
    params(
        ("id" = String, Path),
        ("force" = Option<bool>, Query, description = "Remove the node even if that loses files or processes. Otherwise such a removal fails with 409."),
    ),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove(
    requester: Requester,
    path: PathParams,
    query: QueryParams,
) -> Result<StatusCode, ApiError> {
    let force = query.flag("force")? == Some(true);
    requester.perform(ops::RemoveNode { node_id: node_id(&path)?, force }).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn find(requester: &Requester, node_id: NodeId) -> Result<Runner, ApiError> {
    let nodes = requester.perform(ops::ClusterStatus {}).await?.nodes;
    let found = nodes.into_iter().find(|node| node.node_id == node_id);
    found.map(runner).ok_or_else(|| ApiError::NotFound("no such node in the cluster".to_owned()))
}

fn runner(view: NodeView) -> Runner {
    let NodeView { node_id, record, health, load, .. } = view;
    let (total, load) = (record.capacity.total, load.as_ref());
    Runner {
        id: node_id.to_string(),
        name: record.name,
        region: record.region.to_string(),
        state: match health {
            Some(NodeHealth::Ready | NodeHealth::Cordoned) => RunnerState::Ready,
            Some(NodeHealth::Down) | None => RunnerState::Unresponsive,
        },
        unschedulable: record.cordoned,
        api_url: record.addresses.http,
        cpu: total.cpu,
        memory: total.memory_gib,
        disk: total.disk_gib,
        current_cpu_usage_percentage: load.map(|load| load.busy_percent),
        current_allocated_cpu: load.map(|load| load.cpu.allocated),
        current_allocated_memory_gib: load.map(|load| load.memory_gib.allocated),
        current_allocated_disk_gib: load.map(|load| load.disk_gib.allocated),
        tags: record.zone.into_iter().collect(),
        created_at: Timestamp(record.joined_at_ms),
        updated_at: Timestamp(record.joined_at_ms),
        version: record.command_version.to_string(),
        api_version: record.command_version.to_string(),
        runner_class: "container".to_owned(),
    }
}
