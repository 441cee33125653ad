//! The REST API under `/api` and `/api/v2`. A handler parses the request, calls an operation and converts the result.
//!
//! ```text
//! edge ── Unix socket ──▶ serve ─▶ middleware ─▶ auth ─▶ handler ─▶ Control
//!                                      └──── errors: status and body ◀──┘
//! ```

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod common;
pub mod events;
mod prometheus;
mod serve;
#[cfg(test)]
mod tests;
mod v1;
mod v2;

use std::sync::Arc;

use atoll_api::file_link::SigningSecret;
use atoll_api::ids::NodeId;
use atoll_api_rest::OidcConfig;
use atoll_common::tenant_pool::TenantPool;
use atoll_mesh::dial::Directory;
use atoll_ops::Control;
use atoll_ops::audit::AuditEntry;
use atoll_store::any_store::Blobs;
use atoll_store::build_logs::BuildLogSource;
use atoll_store::s3::{self, Issuer, ObjectStorage};
use axum::Router;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};

use crate::common::{errors, middleware};
use crate::events::remote::Listened;
use crate::v1::service;

pub use common::base_url::BaseUrl;
pub use common::facts::ClusterFacts;
pub use common::present::snapshot_state;
pub use common::throttle::Throttle;
pub use events::socket_io::{Event, SandboxEvent, SnapshotEvent};
pub use serve::serve;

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
    pub listeners: TenantPool,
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
    pub http_base: BaseUrl,
    /// The node's own address with TLS, if it listens for that.
    pub https_base: Option<BaseUrl>,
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

/// The whole API, for [`serve`] or for calls within the process.
pub fn router(parts: RestParts) -> Router {
    let state = Arc::new(parts);
    let (routes, document) = v1::api(&state.settings.version);
    let document: Arc<str> = document.to_json().expect("the document has no keys that are not text").into();
    let document = get(move || async move {
        ([(http::header::CONTENT_TYPE, "application/json")], document.to_string()).into_response()
    });
    let api = routes
        .route("/openapi.json", document)
        .route("/socket.io/", get(events::socket_io::listen))
        // Else these would be taken for names.
        .route("/sandbox/for-runner", get(errors::no_such_path))
        .route("/runners/me", get(errors::no_such_path))
        .route("/runners/by-snapshot-ref", get(errors::no_such_path))
        .route("/runners/healthcheck", post(errors::no_such_path))
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path);
    let s3 = s3::router(state.objects.clone());
    Router::new()
        .route("/", get(service::welcome))
        .route("/metrics", get(prometheus::metrics))
        .route("/metrics/targets", get(prometheus::targets))
        .nest("/api/v2", v2::router(&state.settings.version))
        .nest("/api", api)
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path)
        .layer(axum::middleware::from_fn_with_state(state.clone(), middleware::frame))
        .with_state(state)
        // Outside the frame: uploads take longer than verbs, and their errors are S3's.
        .merge(s3)
}

fn bearer_scheme() -> SecurityScheme {
    SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build())
}
