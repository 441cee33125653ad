//! The `/mcp` endpoint. Its tools call this node's API as an ordinary client, with the key from each request.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use atoll_api::access::Caller;
use atoll_api::tokens::Login;
use atoll_common::tenant_pool::TenantPool;
use atoll_mcp::HttpClients;
use atoll_mesh::dial::{Directory, DirectoryError};
use atoll_ops::callers::is_push_credential;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt;
use reqwest::redirect::Policy;
use tokio_util::sync::CancellationToken;

/// The concurrency limit. Each call may buffer several large responses.
const CALLS_MAX: usize = 256;

/// `http` is the node's HTTP listen address, and `api` is the path of its internal API socket.
pub fn router(
    http: SocketAddr,
    api: &Path,
    directory: Arc<dyn Directory>,
    shutdown: CancellationToken,
) -> Result<Router> {
    // Disable proxies and redirects so that the caller's key is never sent to another host.
    let client = || reqwest::Client::builder().no_proxy().redirect(Policy::none());
    let clients = HttpClients {
        api: client().unix_socket(api).build().context("make an HTTP client")?,
        toolboxes: client().build().context("make an HTTP client")?,
        api_url: format!("http://{}/api", connect_address(http)),
    };
    let admission = Admission { directory, calls: TenantPool::new(CALLS_MAX) };
    Ok(atoll_mcp::router(clients, shutdown).layer(from_fn_with_state(admission, admit)))
}

/// Replaces a wildcard listen address with loopback.
pub(crate) fn connect_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

#[derive(Clone)]
struct Admission {
    directory: Arc<dyn Directory>,
    calls: TenantPool,
}

async fn authenticate(directory: &dyn Directory, headers: &HeaderMap) -> Result<Caller, DirectoryError> {
    let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let token = value
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .ok_or(DirectoryError::NotFound)?
        .1
        .trim();
    match token.parse() {
        Ok(key) => directory.api_key(&key).await,
        Err(_) => directory.login(&Login::parse(token, None).ok_or(DirectoryError::NotFound)?).await,
    }
}

/// MCP clients prompt their user for a key when they receive a 401.
async fn admit(State(admission): State<Admission>, request: Request, next: Next) -> Response {
    let caller = match authenticate(admission.directory.as_ref(), request.headers()).await {
        Ok(caller) if !is_push_credential(&caller) => caller,
        Err(DirectoryError::Unreachable(_)) => {
            let message = "the API key cannot be verified now: try again soon\n";
            return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], message).into_response();
        }
        _ => {
            let message = "a valid API key is needed: send it as Authorization: Bearer KEY\n";
            return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], message)
                .into_response();
        }
    };
    let Some(permit) = admission.calls.try_acquire(caller.organization_id) else {
        let message = "this node has too many concurrent MCP calls; try again soon, or use another node\n";
        return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], message).into_response();
    };
    // The response streams while the tool runs, so the body holds the permit.
    next.run(request).await.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _permit = &permit;
            frame
        }))
    })
}
