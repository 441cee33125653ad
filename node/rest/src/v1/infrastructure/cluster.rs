//! The cluster, for operators: nodes, Raft groups and join tokens.

use atoll_api::ids::{NodeId, RegionName};
use atoll_api_rest::{
    Cluster, ClusterDiagnostics, ClusterGroup, ClusterNode, CreateJoinToken, DefaultIsolation, DrainNode,
    DrainStep, ErrorBody, JoinToken, MovedSandbox, NodeHealth, ReplicationStatus, Timestamp,
};
use atoll_consensus::state::region;
use atoll_ops::{GroupStatusView, IssuedJoinToken, NodeView, RotationTarget, cluster as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::warnings;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams, check_range};

const TOKEN_TTL_S_DEFAULT: i64 = 3_600;
const TOKEN_TTL_S_MAX: i64 = 604_800;
const TOKEN_USES_MAX: i64 = 1_000;

/// Lists the cluster's nodes and Raft groups.
#[utoipa::path(
    get, path = "/cluster", operation_id = "getCluster", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = Cluster), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn status(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<Cluster>, ApiError> {
    let view = requester.perform(ops::ClusterStatus {}).await?;
    let local_id = state.settings.node_id;
    let pending = view.nodes.iter().filter(|node| view.ca_awaits.contains(&node.node_id));
    let ca_awaits = pending.map(|node| node.record.name.clone()).collect();
    let cluster = Cluster {
        cluster_id: view.cluster_id,
        nodes: view.nodes.into_iter().map(|view| node(view, local_id)).collect(),
        groups: view.groups.into_iter().map(group).collect(),
        version: view.command_version,
        held: view.is_held,
        ca_awaits,
        backups: view.backups,
        default_isolation: view.default_isolation,
        min_isolation: view.min_isolation,
        latencies: view.latencies,
        broken_links: view.broken_links,
        warnings: [view.setting_warnings, view.certificate_warnings].concat(),
    };
    Ok(Json(Cluster { warnings: warnings::for_cluster(&cluster), ..cluster }))
}

fn node(view: NodeView, local_id: NodeId) -> ClusterNode {
    let NodeView { node_id, record, health, sandboxes, volumes, isolation, vm, load } = view;
    let health = match health {
        Some(region::NodeHealth::Ready) => NodeHealth::Ready,
        Some(region::NodeHealth::Cordoned) => NodeHealth::Cordoned,
        Some(region::NodeHealth::Down) => NodeHealth::Down,
        None => NodeHealth::Unknown,
    };
    ClusterNode {
        id: node_id,
        name: record.name,
        region: record.region.to_string(),
        zone: record.zone,
        health,
        version: record.command_version,
        sandboxes,
        volumes,
        isolation,
        vm,
        load,
        http: record.addresses.http,
        https: record.addresses.https,
        ssh: record.addresses.ssh,
        mesh: record.addresses.mesh,
        is_self: node_id == local_id,
    }
}

fn group(view: GroupStatusView) -> ClusterGroup {
    let GroupStatusView { name, leader, term, voters, learners, last_applied } = view;
    ClusterGroup { name, leader, term, voters, learners, last_applied }
}

/// Creates a token with which nodes can join the cluster. For administrators.
#[utoipa::path(
    post, path = "/cluster/tokens", operation_id = "createJoinToken", tag = "cluster", security(("bearer" = [])),
    request_body = CreateJoinToken,
    responses((status = 201, body = JoinToken), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create_token(
    requester: Requester,
    Body(body): Body<CreateJoinToken>,
) -> Result<(StatusCode, Json<JoinToken>), ApiError> {
    let ttl_s =
        check_range("ttlSeconds", body.ttl_seconds.unwrap_or(TOKEN_TTL_S_DEFAULT), 1..=TOKEN_TTL_S_MAX)?;
    let uses = check_range("uses", body.uses.unwrap_or(1), 1..=TOKEN_USES_MAX)?;
    let op = ops::CreateJoinToken {
        ttl_s: ttl_s.unsigned_abs(),
        uses: u32::try_from(uses).expect("the range is small"),
    };
    let IssuedJoinToken { token, expires_at_ms } = requester.perform(op).await?;
    Ok((StatusCode::CREATED, Json(JoinToken { token, expires_at: Timestamp(expires_at_ms) })))
}

/// Cordons a node: it takes no new sandboxes. Those that it has stay. For administrators.
#[utoipa::path(
    put, path = "/cluster/nodes/{id}/cordon", operation_id = "cordonNode", tag = "cluster", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn cordon_node(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::CordonNode { node_id: node_id(&path)?, cordoned: true }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lets a node take new sandboxes again. For administrators.
#[utoipa::path(
    delete, path = "/cluster/nodes/{id}/cordon", operation_id = "uncordonNode", tag = "cluster", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn uncordon_node(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::CordonNode { node_id: node_id(&path)?, cordoned: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the default and minimum isolation levels of new sandboxes. Builds use the default. For administrators.
#[utoipa::path(
    put, path = "/cluster/isolation", operation_id = "setDefaultIsolation", tag = "cluster", security(("bearer" = [])),
    request_body = DefaultIsolation,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_default_isolation(
    requester: Requester,
    Body(body): Body<DefaultIsolation>,
) -> Result<StatusCode, ApiError> {
    requester.perform(ops::SetDefaultIsolation { isolation: body.isolation, minimum: body.minimum }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Keeps new features disabled, so that nodes can be downgraded to their current release. For administrators.
#[utoipa::path(
    put, path = "/cluster/hold", operation_id = "holdCluster", tag = "cluster", security(("bearer" = [])),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn hold(requester: Requester) -> Result<StatusCode, ApiError> {
    requester.perform(ops::HoldVersion { held: true }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Releases the upgrade hold and enables new features. For administrators.
#[utoipa::path(
    delete, path = "/cluster/hold", operation_id = "releaseCluster", tag = "cluster", security(("bearer" = [])),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn end_hold(requester: Requester) -> Result<StatusCode, ApiError> {
    requester.perform(ops::HoldVersion { held: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Rotates the cluster's `secret`, `ca` or `ssh-host-key`. A CA rotation is complete when the cluster's `caAwaits` is
/// empty. For administrators.
#[utoipa::path(
    post, path = "/cluster/rotate/{what}", operation_id = "rotateClusterKey", tag = "cluster", security(("bearer" = [])),
    params(("what" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn rotate(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let target = match path.text("what")? {
        "secret" => RotationTarget::Secret,
        "ca" => RotationTarget::Ca,
        "ssh-host-key" => RotationTarget::SshHostKey,
        _ => {
            return Err(ApiError::Invalid(
                "the last part of the path must be secret, ca or ssh-host-key".into(),
            ));
        }
    };
    requester.perform(ops::Rotate { what: target }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Moves the next running sandbox of a cordoned node to another one, with its files. Repeat it until nothing is left. For
/// administrators.
#[utoipa::path(
    post, path = "/cluster/nodes/{id}/drain", operation_id = "drainNode", tag = "cluster", security(("bearer" = [])),
    params(("id" = String, Path)),
    request_body = DrainNode,
    responses((status = 200, body = DrainStep), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn drain_node(
    requester: Requester,
    path: PathParams,
    Body(body): Body<DrainNode>,
) -> Result<Json<DrainStep>, ApiError> {
    let op = ops::DrainNode { node_id: node_id(&path)?, dry_run: body.dry_run, strict: body.strict };
    let step = requester.perform(op).await?;
    let moved = step.moved.map(|moved| MovedSandbox {
        id: moved.sandbox_id,
        name: moved.name,
        runner_id: moved.to.to_string(),
        interruption_ms: moved.interruption_ms,
        restarted: moved.restarted,
    });
    Ok(Json(DrainStep {
        moved,
        left: step.left,
        volumes_left: step.volumes_left,
        staying: step.staying,
        unmovable: step.unmovable,
        restarting: step.restarting,
        only_here: step.only_here,
        only_here_names: step.only_here_names,
    }))
}

pub(crate) fn node_id(path: &PathParams) -> Result<NodeId, ApiError> {
    path.text("id")?.parse::<NodeId>().map_err(|error| ApiError::Invalid(error.to_string()))
}

/// Removes a node permanently: its certificate is no longer accepted. For administrators.
#[utoipa::path(
    delete, path = "/cluster/nodes/{id}", operation_id = "removeNode", tag = "cluster", security(("bearer" = [])),
    params(
        ("id" = String, Path),
        ("force" = Option<bool>, Query, description = "Remove the node even if that loses files or processes. Otherwise such a removal fails with 409."),
    ),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove_node(
    requester: Requester,
    path: PathParams,
    query: QueryParams,
) -> Result<StatusCode, ApiError> {
    let force = query.flag("force")?.unwrap_or(false);
    requester.perform(ops::RemoveNode { node_id: node_id(&path)?, force }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a region that has no nodes, along with its warm pools. For administrators.
#[utoipa::path(
    delete, path = "/cluster/regions/{id}", operation_id = "removeRegion", tag = "cluster", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove_region(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let name =
        path.text("id")?.parse::<RegionName>().map_err(|error| ApiError::Invalid(error.to_string()))?;
    requester.perform(ops::RemoveRegion { name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the disks, snapshots and images that have too few replicas. For administrators.
#[utoipa::path(
    get, path = "/cluster/replication", operation_id = "getReplication", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = ReplicationStatus), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn replication(requester: Requester) -> Result<Json<ReplicationStatus>, ApiError> {
    let status = requester.perform(ops::CheckReplication { leaving: None, evacuate: false }).await?;
    Ok(Json(ReplicationStatus { warnings: warnings::for_replication(&status), ..status }))
}

/// Measures each node's clock, certificates and links to other nodes. Takes up to 25 seconds. For administrators.
#[utoipa::path(
    get, path = "/cluster/diagnostics", operation_id = "getClusterDiagnostics", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = ClusterDiagnostics), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn diagnostics(requester: Requester) -> Result<Json<ClusterDiagnostics>, ApiError> {
    Ok(Json(requester.perform(ops::DiagnoseCluster {}).await?))
}

/// Starts to copy a node's replicas to other nodes, and lists the objects that still depend on it. Repeat the request
/// until the list is empty. For administrators.
#[utoipa::path(
    post, path = "/cluster/nodes/{id}/evacuate", operation_id = "evacuateNode", tag = "cluster", security(("bearer" = [])),
    params(("id" = String, Path)),
    request_body = DrainNode,
    responses((status = 200, body = ReplicationStatus), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn evacuate_node(
    requester: Requester,
    path: PathParams,
    Body(request): Body<DrainNode>,
) -> Result<Json<ReplicationStatus>, ApiError> {
    let op = ops::CheckReplication { leaving: Some(node_id(&path)?), evacuate: !request.dry_run };
    Ok(Json(requester.perform(op).await?))
}
