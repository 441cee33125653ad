//! An OCI Distribution (v2) registry under `/v2/` on the API port, for `docker push`, `skopeo copy` and
//! `crane`. Every node serves the images of all nodes.
//!
//! **Authentication.** The user name is ignored, and the password is an API key: `docker login -u atoll -p
//! dtn_… <host:port>`. The key grants access only to its organization's repositories.
//!
//! **Names.** `<host:port>/<organization id>/<image>:<tag>` and `<host:port>/<image>:<tag>` are the same
//! image. In the store, and for snapshots, its name is `atoll.internal/<organization id>/<image>:<tag>`.
//!
//! **Storage.** Blobs stay on the node that received them and are replicated to one more node; other nodes
//! fetch them on demand. A tag is retained until it is moved or removed, and an untagged manifest until disk
//! space runs low. An upload session is local to one node: a client that switches nodes gets an error and
//! must restart the upload.
//!
//! **Request flow.** Requests arrive from the edge over a Unix socket. `access` authenticates them, `path`
//! parses the target, and `blobs`, `uploads`, `manifests` or `lists` handles them. `errors` maps failures to
//! responses.

mod access;
mod blobs;
mod errors;
mod lists;
mod manifests;
mod path;
mod pending;
mod range;
#[cfg(test)]
mod tests;
mod uploads;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{OrganizationId, RequestId};
use atoll_api::permissions::Permission;
use atoll_images::store::Store;
use atoll_mesh::dial::Directory;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use futures_util::{FutureExt, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::blobs::{BlobAccess, PeerStores};
use crate::replicator::Replicator;
use errors::RegistryError;
use path::Target;
pub use pending::Uploads;

const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
/// After an error, the rest of an upload is read within these bounds, so that the client gets to read the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_DRAIN_BYTES: usize = 16 << 20;

/// State shared by the handlers.
pub struct Registry {
    pub directory: Arc<dyn Directory>,
    /// Returns the message for a denied push if the organization is suspended.
    pub suspension: Box<dyn Fn(OrganizationId) -> Option<String> + Send + Sync>,
    pub store: Store,
    pub peers: PeerStores,
    pub blob_access: Arc<BlobAccess>,
    pub uploads: Uploads,
    /// Copies pushed images to another node.
    pub replicator: Option<Replicator>,
    /// Tracks upload tasks, which stop when their client disconnects, and replication tasks.
    pub tasks: TaskTracker,
}

/// The parts of a request other than its path and body.
struct RequestParts<'a> {
    method: &'a Method,
    headers: &'a HeaderMap,
    query: Vec<(String, String)>,
}

impl RequestParts<'_> {
    fn query(&self, name: &str) -> Option<&str> {
        let last = self.query.iter().rev().find(|(key, _)| key == name);
        last.map(|(_, value)| value.as_str())
    }
}

/// Holds the request body until a handler takes it. If the request fails before that, the body is drained.
struct UnreadBody(Option<Body>);

impl UnreadBody {
    fn take(&mut self) -> Body {
        self.0.take().unwrap_or_else(Body::empty)
    }
}

/// Returns routes to merge into the API router. There is no overall timeout, because uploads can be long, but
/// every step is bounded.
pub fn router(registry: Arc<Registry>) -> Router {
    let handler = any(handle);
    Router::new()
        .route("/v2", handler.clone())
        .route("/v2/", handler.clone())
        .route("/v2/{*rest}", handler)
        .with_state(registry)
}

async fn handle(State(registry): State<Arc<Registry>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let client_id = parts.headers.get(RequestId::HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
    let request_id: RequestId = client_id.unwrap_or_else(|| RequestId::from_random(rand::random()));
    let span = tracing::info_span!("registry", %request_id, method = %parts.method, path = parts.uri.path());
    let mut body = UnreadBody(Some(body));
    let result = registry.dispatch(&parts, &mut body).instrument(span.clone());
    let result = AssertUnwindSafe(result).catch_unwind().await;
    let result = result.unwrap_or_else(|_| Err(RegistryError::Internal("a handler panicked".to_owned())));
    let mut response = match result {
        Ok(response) => response,
        Err(error) => {
            if let Some(body) = body.0 {
                let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain(body)).await;
            }
            span.in_scope(|| error.into_response(&parts.method))
        }
    };
    let headers = response.headers_mut();
    headers.insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
    if let Ok(value) = HeaderValue::from_str(request_id.as_str()) {
        headers.insert(RequestId::HEADER, value);
    }
    response
}

impl Registry {
    async fn dispatch(
        self: &Arc<Self>,
        parts: &http::request::Parts,
        body: &mut UnreadBody,
    ) -> Result<Response, RegistryError> {
        let caller = access::caller(&*self.directory, &parts.headers).await?;
        let target = Target::parse(parts.uri.path(), caller.organization_id)?;
        let method = &parts.method;
        let is_read = matches!(*method, http::Method::GET | http::Method::HEAD);
        let required: &[Permission] = match target {
            // A blob can contain the files of a sandbox.
            Target::Blob(..) if is_read => &[Permission::WriteSandboxes, Permission::WriteSnapshots],
            _ if is_read => &[],
            Target::Manifest(..) if *method == http::Method::DELETE => &[Permission::DeleteSnapshots],
            _ => &[Permission::WriteSnapshots, Permission::WriteSandboxes],
        };
        if let Some(first) = required.first()
            && !required.iter().any(|permission| caller.has_permission(*permission))
        {
            return Err(RegistryError::Denied(format!("the API key needs the permission {first}")));
        }
        if !is_read
            && *method != http::Method::DELETE
            && let Some(message) = (self.suspension)(caller.organization_id)
        {
            return Err(RegistryError::Denied(message));
        }
        let query = path::query(parts.uri.query().unwrap_or_default())?;
        let request = RequestParts { method, headers: &parts.headers, query };
        let owner = caller.organization_id;
        match (method.as_str(), &target) {
            ("GET" | "HEAD", Target::Base) => Ok(json(StatusCode::OK, b"{}".to_vec())),
            ("GET", Target::Catalog) => self.catalog(owner, &request).await,
            ("GET", Target::Tags(repository)) => self.tags(repository, &request).await,
            ("GET" | "HEAD", Target::Manifest(repository, version)) => {
                self.read_manifest(repository, version, &request).await
            }
            ("PUT", Target::Manifest(repository, version)) => {
                self.put_manifest(&caller, repository, version, &request, body).await
            }
            ("DELETE", Target::Manifest(repository, version)) => {
                self.delete_manifest(repository, version).await
            }
            ("GET" | "HEAD", Target::Blob(repository, digest)) => {
                self.read_blob(repository, *digest, &request).await
            }
            ("POST", Target::Uploads(repository)) => self.begin_upload(repository, &request, body).await,
            ("GET", Target::Upload(repository, id)) => self.upload_status(repository, id),
            ("PATCH", Target::Upload(repository, id)) => {
                self.continue_upload(repository, id, &request, body).await
            }
            ("PUT", Target::Upload(repository, id)) => {
                self.finish_upload(repository, id, &request, body).await
            }
            ("DELETE", Target::Upload(repository, id)) => self.cancel_upload(repository, id),
            // Clients then fall back to the referrers tag of the specification.
            (_, Target::Referrers) => {
                Err(RegistryError::NoSuchPath("referrers are not listed here".to_owned()))
            }
            (method, _) => Err(RegistryError::Unsupported(format!("{method} is not served here"))),
        }
    }
}

async fn drain(body: Body) {
    let (mut body, mut bytes) = (body.into_data_stream(), 0);
    while bytes < MAX_DRAIN_BYTES
        && let Some(Ok(chunk)) = body.next().await
    {
        bytes += chunk.len();
    }
}

fn json(status: StatusCode, body: Vec<u8>) -> Response {
    (status, [(http::header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Converts server-generated text to a header value. An invalid character is a bug.
fn header_value(text: &str) -> Result<HeaderValue, RegistryError> {
    HeaderValue::from_str(text).map_err(|_| RegistryError::Internal(format!("{text:?} is not a header")))
}
