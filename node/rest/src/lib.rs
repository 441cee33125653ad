//! The REST API under `/api` and `/api/v2`. A handler parses the request, calls an operation and converts the result.
//!
//! ```text
//! edge ── Unix socket ──▶ serve ─▶ middleware ─▶ auth ─▶ handler ─▶ Control
//!                                      └──── errors: status and body ◀──┘
//! ```

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod adapter;
mod common;
pub mod events;
mod login;
mod prometheus;
mod serve;
#[cfg(test)]
mod tests;
mod v1;
mod v2;

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

use atoll_api::file_link::SigningSecret;
use atoll_api::ids::{NodeId, SandboxId};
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
use tokio_util::sync::CancellationToken;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};

use crate::common::base_url::PreviewStyle;
use crate::common::{errors, middleware};
use crate::events::remote::EventSubscribers;
use crate::v1::service;

pub use common::base_url::BaseUrl;
pub use common::facts::ClusterFacts;
pub use common::present::snapshot_state;
pub use common::throttle::Throttle;
pub use events::socket_io::{Event, SandboxEvent, SnapshotEvent};
pub use serve::serve;

/// A shared handle to [`RestParts`]. axum clones it several times per request.
///
/// The trait object shortens the build. With an `Arc<RestParts>`, the compiler proves that every nested field is
/// `Send` and `Sync` again for each layer of each handler.
#[derive(Clone)]
pub struct RestState(Arc<dyn Borrow<RestParts> + Send + Sync>);

impl From<RestParts> for RestState {
    fn from(parts: RestParts) -> Self {
        RestState(Arc::new(parts))
    }
}

impl Deref for RestState {
    type Target = RestParts;

    fn deref(&self) -> &RestParts {
        (*self.0).borrow()
    }
}

/// The dependencies of the handlers.
pub struct RestParts {
    pub control: Arc<dyn Control>,
    pub directory: Arc<dyn Directory>,
    /// Returns `None` if no identity provider is configured.
    pub login_client: Arc<dyn Fn() -> Option<Arc<atoll_oidc::Client>> + Send + Sync>,
    pub facts: Arc<dyn ClusterFacts>,
    pub objects: ObjectStorage,
    /// Returns the current secret for verifying sandbox tokens.
    pub signing_secret: Arc<dyn Fn() -> SigningSecret + Send + Sync>,
    /// Signs and verifies values that clients send back, such as event tickets.
    pub issuer: Issuer,
    /// Records an audit entry. Must not block.
    pub record_audit: Arc<dyn Fn(AuditEntry) + Send + Sync>,
    pub build_logs: Arc<dyn BuildLogSource>,
    pub throttle: Arc<Throttle>,
    /// Returns the status for `/api/health/ready`. Called on every probe and must not block.
    pub readiness: Arc<dyn Fn() -> Readiness + Send + Sync>,
    pub blobs: Arc<dyn Blobs>,
    /// Renders the body of `/metrics`. May block.
    pub metrics: Arc<dyn Fn() -> Result<String, std::fmt::Error> + Send + Sync>,
    /// Events for listening SDKs. A listener that lags behind by more than the channel's capacity is disconnected.
    pub events: events::EventBus,
    /// The local subscribers, which determine the events requested from other regions.
    pub subscribers: EventSubscribers,
    /// One permit for each listening SDK, [`LISTENERS_MAX`] in all.
    pub listeners: TenantPool,
    /// Closes all event listeners and build log streams. Pass the same token to [`serve`].
    pub shutdown: CancellationToken,
    pub settings: Arc<RestSettings>,
}

/// How many SDKs may listen for events on one node.
/// Each costs three file descriptors and some 90 KB, and is counted before it has authenticated.
pub const LISTENERS_MAX: usize = 1_024;
/// How many events a listener may lag behind.
pub const EVENT_CHANNEL_CAPACITY: usize = 1_024;

/// Settings that the API reports about this node and uses to build links.
#[derive(Clone)]
pub struct RestSettings {
    pub version: String,
    pub node_id: NodeId,
    /// The node's own address, for links when the edge does not report which one the client used.
    pub http_base: BaseUrl,
    /// The node's HTTPS address, if TLS is enabled.
    pub https_base: Option<BaseUrl>,
    /// The preview domain, without a port.
    pub preview_domain: String,
    /// Whether preview URLs use a path on the node instead of a host under `preview_domain`.
    pub preview_paths: bool,
    /// Whether browsers see a warning page before a preview.
    pub preview_warning: bool,
    /// The snapshot to use when a create request specifies none.
    pub default_snapshot: String,
    /// Returns the key under which E2B's `metadata` can name an image.
    pub e2b_image_key: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    pub ssh_host: String,
    pub ssh_port: u16,
    /// Returns the identity provider. All fields are empty if only API keys are supported.
    pub login: Arc<dyn Fn() -> OidcConfig + Send + Sync>,
    /// Returns the SSH host key in OpenSSH format. The key can be rotated while the node runs.
    pub ssh_host_key: Arc<dyn Fn() -> String + Send + Sync>,
}

impl RestParts {
    fn preview_style(&self) -> PreviewStyle<'_> {
        match self.facts.active_domain() {
            Some((name, _)) => PreviewStyle::ClusterDomain(name),
            None if self.settings.preview_paths => PreviewStyle::Path,
            None => PreviewStyle::Subdomain(&self.settings.preview_domain),
        }
    }

    /// Returns the host and port for SSH commands.
    fn ssh_address(&self) -> (String, u16) {
        match self.facts.active_domain() {
            Some((name, port)) => (name.ssh_host(), port),
            None => (self.settings.ssh_host.clone(), self.settings.ssh_port),
        }
    }

    fn ssh_address_of(&self, sandbox_id: SandboxId) -> (String, u16) {
        let (host, port) = self.ssh_address();
        (self.facts.region_ssh_host(sandbox_id.region()).unwrap_or(host), port)
    }
}

/// One entry for each component; the node is ready when none is down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readiness {
    pub components: Vec<Component>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Component {
    pub name: String,
    /// The reason, if the component is down.
    pub down: Option<String>,
    /// A problem despite which the component is up.
    pub warning: Option<String>,
}

/// Builds the router for [`serve`] or for in-process calls.
pub fn router(state: impl Into<RestState>) -> Router {
    build_router(state.into())
}

fn build_router(state: RestState) -> Router {
    let (routes, document) = v1::api(&state.settings.version);
    let document: Arc<str> = document.to_json().expect("all keys in the document are strings").into();
    let document = get(move || async move {
        ([(http::header::CONTENT_TYPE, "application/json")], document.to_string()).into_response()
    });
    let api = routes
        .route("/openapi.json", document)
        .route("/socket.io/", get(events::socket_io::listen))
        // The CLI's probe. Like other health checks, it is exempt from rate limits.
        .route("/health/config", get(service::config))
        .route("/login/metadata", get(login::metadata))
        .route("/login/token", post(login::token))
        // Otherwise these paths would be parsed as resource names.
        .route("/sandbox/for-runner", get(errors::no_such_path))
        .route("/runners/me", get(errors::no_such_path))
        .route("/runners/by-snapshot-ref", get(errors::no_such_path))
        .route("/runners/healthcheck", post(errors::no_such_path))
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path);
    let directory = state.directory.clone();
    let may_upload: s3::MayUpload = Arc::new(move |issuer| {
        let directory = directory.clone();
        Box::pin(async move { directory.issuer_may(issuer, common::permissions::UPLOAD).await })
    });
    let s3 = s3::router(state.objects.clone(), may_upload);
    Router::new()
        .route("/", get(service::welcome))
        .route("/metrics", get(prometheus::metrics))
        .route("/metrics/targets", get(prometheus::targets))
        .nest("/api/v2", v2::router(&state.settings.version))
        .nest("/api", api)
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path)
        .layer(axum::middleware::from_fn_with_state(state.clone(), middleware::handle_request))
        .with_state(state)
        // S3 bypasses the middleware because uploads outlast the operation timeout and use S3's error format.
        .merge(s3)
}

fn bearer_scheme() -> SecurityScheme {
    SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build())
}
