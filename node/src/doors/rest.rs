//! The REST door: the Daytona API under `/api`. Each handler parses a request, calls one verb and converts the answer.
//!
//!   edge ── Unix socket ──▶ serve ─▶ frame (request id, door, deadline) ─▶ Visitor ─▶ handler ─▶ Control
//!                                      └──────────── errors: status and body ◀────────┘

mod account;
mod api_keys;
mod audit;
mod backup;
mod buckets;
mod build_logs;
mod cluster;
mod create;
mod disk;
mod domains;
mod door;
mod elsewhere;
mod errors;
mod events;
mod facts;
mod frame;
mod held;
mod idempotency;
mod input;
mod invitations;
mod itemized;
mod listing;
mod members;
mod metrics;
mod object_storage;
mod organizations;
mod permissions;
mod present;
mod prometheus;
mod push_access;
mod quotas;
mod regions;
mod registries;
mod runners;
mod sandbox;
mod secrets;
mod serve;
mod service;
mod settings;
mod snapshots;
#[cfg(test)]
pub(crate) mod tests;
mod throttle;
mod v2;
mod visitor;
mod vocabulary;
mod volumes;
mod warm_pools;
mod webhooks;

use std::sync::Arc;

use atoll_api::file_link::SigningSecret;
use atoll_api::ids::NodeId;
use atoll_api_rest::{
    OidcConfig, SandboxCreatedWebhook, SandboxStateUpdatedWebhook, SnapshotCreatedWebhook,
    SnapshotRemovedWebhook, SnapshotStateUpdatedWebhook, VolumeCreatedWebhook, VolumeStateUpdatedWebhook,
};
use atoll_mesh::dial::Directory;
use axum::Router;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use http::Method;
use tokio::sync::{Semaphore, broadcast};
use tokio_util::sync::CancellationToken;
use utoipa::OpenApi;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::control::verb::Control;
use crate::control::verb::audit::AuditEntry;
use crate::doors::events::afar::Listened;
use crate::doors::objects::{self, Issuer, ObjectStorage};
use crate::images::anywhere::Blobs;
use crate::images::build_logs::BuildLogSource;

pub use door::Door;
pub use events::{Event, SandboxEvent, SnapshotEvent};
pub use facts::ClusterFacts;
pub use present::snapshot_state;
pub use serve::serve;
pub use throttle::Throttle;

/// axum clones it several times for each request.
pub type RestState = Arc<RestParts>;

/// Everything the handlers use.
pub struct RestParts {
    pub control: Arc<dyn Control>,
    pub directory: Arc<dyn Directory>,
    pub facts: Arc<dyn ClusterFacts>,
    pub objects: ObjectStorage,
    /// The present one, by which sandboxes' tokens are judged.
    pub signing_secret: Arc<dyn Fn() -> SigningSecret + Send + Sync>,
    /// Proves what clients bring back, such as tickets for events.
    pub issuer: Issuer,
    /// Takes what was changed, and must not block.
    pub note_change: Arc<dyn Fn(AuditEntry) + Send + Sync>,
    pub build_logs: Arc<dyn BuildLogSource>,
    pub throttle: Arc<Throttle>,
    /// What `/api/health/ready` answers. Called for each request: must not block.
    pub readiness: Arc<dyn Fn() -> Readiness + Send + Sync>,
    pub blobs: Arc<dyn Blobs>,
    /// Renders the body of `/metrics`. May block.
    pub metrics: Arc<dyn Fn() -> Result<String, std::fmt::Error> + Send + Sync>,
    /// Events for listening SDKs. A listener that lags behind by more than the channel's capacity is disconnected.
    pub events: broadcast::Sender<Event>,
    /// By whom events of other regions are asked for.
    pub listened: Listened,
    /// One permit for each listening SDK, [`LISTENERS_MAX`] in all.
    pub listeners: Arc<Semaphore>,
    /// Ends every listener, and every build log that is being read. Pass the same token to [`serve`].
    pub closing: CancellationToken,
    pub settings: Arc<RestSettings>,
}

/// How many SDKs may listen for events on one node.
/// Each costs three file descriptors and some 90 KB, and is counted before it has authenticated.
pub const LISTENERS_MAX: usize = 1_024;
/// How many events a listener may lag behind.
pub const EVENTS_WAITING_MAX: usize = 1_024;

/// What the API reports about this node and builds links from.
#[derive(Clone)]
pub struct RestSettings {
    pub version: String,
    pub node_id: NodeId,
    /// The node's own address, for links when the edge does not report which one the client used.
    pub http_base: Door,
    /// The node's own address with TLS, if it listens for that.
    pub https_base: Option<Door>,
    /// Without a port.
    pub preview_domain: String,
    /// Whether people see a page of ours before a preview.
    pub preview_warning: bool,
    /// Name of the snapshot for creates that name none.
    pub default_snapshot: String,
    pub ssh_host: String,
    pub ssh_port: u16,
    /// All empty: there is none but API keys.
    pub login: OidcConfig,
    /// Returns the line of the SSH host key, which may be replaced while the node runs.
    pub ssh_host_key: Arc<dyn Fn() -> String + Send + Sync>,
}

/// One entry for each component; the node is ready when none is down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readiness {
    pub components: Vec<Component>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Component {
    pub name: String,
    /// Why it is down.
    pub down: Option<String>,
}

#[derive(OpenApi)]
#[openapi(
    info(title = "Atoll", description = "Sandboxes for AI-generated code, in the words of the Daytona API."),
    servers((url = "/api")),
    components(schemas(
        SandboxCreatedWebhook,
        SandboxStateUpdatedWebhook,
        SnapshotCreatedWebhook,
        SnapshotStateUpdatedWebhook,
        SnapshotRemovedWebhook,
        VolumeCreatedWebhook,
        VolumeStateUpdatedWebhook,
    )),
)]
struct Document;

/// The whole API, for [`serve`] or for calls within the process.
pub fn router(parts: RestParts) -> Router {
    let state = Arc::new(parts);
    let (routes, document) = api(&state.settings.version);
    let document: Arc<str> = document.to_json().expect("the document has no keys that are not text").into();
    let document = get(move || async move {
        ([(http::header::CONTENT_TYPE, "application/json")], document.to_string()).into_response()
    });
    let api = routes
        .route("/openapi.json", document)
        .route("/socket.io/", get(events::listen))
        // Else these would be taken for names.
        .route("/sandbox/for-runner", get(errors::no_such_path))
        .route("/runners/me", get(errors::no_such_path))
        .route("/runners/by-snapshot-ref", get(errors::no_such_path))
        .route("/runners/healthcheck", post(errors::no_such_path))
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path);
    let s3 = objects::router(state.objects.clone());
    Router::new()
        .route("/", get(service::welcome))
        .route("/metrics", get(prometheus::metrics))
        .route("/metrics/targets", get(prometheus::targets))
        .nest("/api/v2", v2::router(&state.settings.version))
        .nest("/api", api)
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path)
        .layer(axum::middleware::from_fn_with_state(state.clone(), frame::frame))
        .with_state(state)
        // Outside the frame: uploads take longer than verbs, and their errors are S3's.
        .merge(s3)
}

fn bearer_scheme() -> SecurityScheme {
    SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build())
}

/// The routes of the first interface by which something is changed.
fn changing_routes(version: &str) -> Vec<(Method, String)> {
    let (_, document) = api(version);
    let routes = document.paths.paths.into_iter().flat_map(|(path, item)| {
        let changing = [
            (Method::POST, item.post.is_some()),
            (Method::PUT, item.put.is_some()),
            (Method::PATCH, item.patch.is_some()),
            (Method::DELETE, item.delete.is_some()),
        ];
        let is_served = |(method, is_served): (Method, bool)| is_served.then_some(method);
        changing.into_iter().filter_map(is_served).map(move |method| (method, path.clone()))
    });
    routes.collect()
}

/// Every documented route. The OpenAPI document is generated from this list.
fn api(version: &str) -> (Router<RestState>, utoipa::openapi::OpenApi) {
    let mut document = Document::openapi();
    document.info.version = version.to_owned();
    document.components.get_or_insert_default().add_security_scheme("bearer", bearer_scheme());
    OpenApiRouter::with_openapi(document)
        .routes(routes!(sandbox::create, listing::list))
        .routes(routes!(listing::list_numbered))
        .routes(routes!(sandbox::validate_ssh))
        .routes(routes!(sandbox::read, sandbox::delete))
        .routes(routes!(sandbox::start))
        .routes(routes!(sandbox::stop))
        .routes(routes!(sandbox::pause))
        .routes(routes!(sandbox::resize))
        .routes(routes!(sandbox::recover))
        .routes(routes!(sandbox::set_ttl))
        .routes(routes!(metrics::show))
        .routes(routes!(disk::snapshot))
        .routes(routes!(disk::fork))
        .routes(routes!(disk::list_forks))
        .routes(routes!(disk::read_parent))
        .routes(routes!(disk::list_ancestors))
        .routes(routes!(disk::archive))
        .routes(routes!(disk::back_up))
        .routes(routes!(build_logs::url_of_sandbox))
        .routes(routes!(build_logs::of_sandbox))
        .routes(routes!(build_logs::url_of_snapshot))
        .routes(routes!(build_logs::of_snapshot))
        .routes(routes!(sandbox::update_network_settings))
        .routes(routes!(sandbox::replace_labels))
        .routes(routes!(sandbox::set_secrets))
        .routes(routes!(sandbox::set_public))
        .routes(routes!(sandbox::set_auto_stop))
        .routes(routes!(sandbox::set_auto_pause))
        .routes(routes!(sandbox::set_auto_archive))
        .routes(routes!(sandbox::set_auto_delete))
        .routes(routes!(sandbox::touch))
        .routes(routes!(sandbox::toolbox_proxy_url))
        .routes(routes!(sandbox::signing_key))
        .routes(routes!(sandbox::rotate_signing_key))
        .routes(routes!(sandbox::preview_url))
        .routes(routes!(sandbox::signed_preview_url))
        .routes(routes!(sandbox::expire_signed_preview_url))
        .routes(routes!(sandbox::issue_ssh, sandbox::revoke_ssh))
        .routes(routes!(snapshots::create, snapshots::list))
        .routes(routes!(snapshots::read, snapshots::remove))
        .routes(routes!(snapshots::activate))
        .routes(routes!(snapshots::deactivate))
        .routes(routes!(registries::create, registries::list))
        .routes(routes!(registries::read, registries::update, registries::remove))
        .routes(routes!(secrets::create, secrets::list))
        .routes(routes!(secrets::page))
        .routes(routes!(secrets::read, secrets::update, secrets::remove))
        .routes(routes!(regions::list_regions))
        .routes(routes!(regions::list_shared_regions))
        .routes(routes!(regions::read_region))
        .routes(routes!(push_access::grant))
        .routes(routes!(volumes::list, volumes::make))
        .routes(routes!(volumes::read, volumes::delete))
        .routes(routes!(volumes::read_by_name))
        .routes(routes!(warm_pools::list, warm_pools::create))
        .routes(routes!(warm_pools::resize, warm_pools::delete))
        .routes(routes!(api_keys::create, api_keys::list))
        .routes(routes!(api_keys::current))
        .routes(routes!(api_keys::read, api_keys::delete))
        .routes(routes!(api_keys::delete_of_user))
        .routes(routes!(account::current_user))
        .routes(routes!(account::create_user))
        .routes(routes!(organizations::create, organizations::list))
        .routes(routes!(organizations::read, organizations::delete))
        .routes(routes!(organizations::set_default_region))
        .routes(routes!(organizations::set_default_queue_timeout))
        .routes(routes!(organizations::suspend))
        .routes(routes!(organizations::unsuspend))
        .routes(routes!(settings::set_collector, settings::remove_collector))
        .routes(routes!(settings::require_isolation))
        .routes(routes!(settings::set_ssh_authorities))
        .routes(routes!(settings::give_domains))
        .routes(routes!(domains::list))
        .routes(routes!(domains::point, domains::delete))
        .routes(routes!(members::list))
        .routes(routes!(members::set_access))
        .routes(routes!(members::remove))
        .routes(routes!(members::leave))
        .routes(routes!(members::list_roles, members::create_role))
        .routes(routes!(members::update_role, members::delete_role))
        .routes(routes!(invitations::list, invitations::create))
        .routes(routes!(invitations::update))
        .routes(routes!(invitations::cancel))
        .routes(routes!(invitations::list_own))
        .routes(routes!(invitations::count_own))
        .routes(routes!(invitations::accept))
        .routes(routes!(invitations::decline))
        .routes(routes!(invitations::read))
        .routes(routes!(invitations::redeem))
        .routes(routes!(quotas::usage))
        .routes(routes!(quotas::days))
        .routes(routes!(itemized::of_sandbox))
        .routes(routes!(itemized::by_sandbox))
        .routes(routes!(itemized::aggregated))
        .routes(routes!(quotas::set_everywhere))
        .routes(routes!(quotas::set_in_region))
        .routes(routes!(quotas::classes))
        .routes(routes!(object_storage::push_access))
        .routes(routes!(audit::list))
        .routes(routes!(audit::scenarios))
        .routes(routes!(webhooks::portal))
        .routes(routes!(webhooks::status))
        .routes(routes!(webhooks::initialize))
        .routes(routes!(webhooks::refresh))
        .routes(routes!(webhooks::list, webhooks::create))
        .routes(routes!(webhooks::read, webhooks::update, webhooks::delete))
        .routes(routes!(webhooks::secret))
        .routes(routes!(webhooks::rotate_secret))
        .routes(routes!(webhooks::test))
        .routes(routes!(webhooks::messages))
        .routes(routes!(webhooks::dead_letters))
        .routes(routes!(webhooks::resend))
        .routes(routes!(runners::list))
        .routes(routes!(runners::read, runners::remove))
        .routes(routes!(runners::set_scheduling))
        .routes(routes!(cluster::status))
        .routes(routes!(cluster::create_token))
        .routes(routes!(cluster::remove_node))
        .routes(routes!(cluster::cordon_node, cluster::uncordon_node))
        .routes(routes!(cluster::drain_node))
        .routes(routes!(cluster::hold, cluster::end_hold))
        .routes(routes!(quotas::set_default))
        .routes(routes!(cluster::rotate))
        .routes(routes!(backup::state))
        .routes(routes!(backup::blob))
        .routes(routes!(service::config))
        .routes(routes!(service::alive))
        .routes(routes!(service::ready))
        .split_for_parts()
}
