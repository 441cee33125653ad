//! The E2B-compatible API under `/e2b`. It calls the same operations as the Daytona API, on the same sandboxes.
//!
//! Requests for commands, files and code do not pass through this crate. The edge sends them to the sandbox's daemon.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod builds;
mod built_in;
mod create;
mod dockerfile;
mod first_start;
mod header_rules;
mod images;
mod lifecycle;
mod listing;
mod logs;
mod metrics;
mod network;
mod present;
mod protocol;
mod readiness;
mod secrets;
mod snapshots;
mod tags;
mod template_info;
mod templates;
mod versions;
mod volumes;

use atoll_rest::RestState;
use atoll_rest::adapter::{PolicyRoute, with_middleware};
use axum::routing::{MethodRouter, any, delete, get, post, put};
use axum::{Extension, Router};
use http::Method;

/// Returns each path with its handler, and the Daytona route whose permission, rate limit and audit action apply.
#[rustfmt::skip]
fn routes() -> Vec<(&'static str, MethodRouter<RestState>, Method, &'static str)> {
    vec![
        ("/sandboxes", post(create::create), Method::POST, "/api/sandbox"),
        ("/v2/sandboxes", post(create::create), Method::POST, "/api/sandbox"),
        ("/sandboxes", get(listing::running), Method::GET, "/api/sandbox"),
        ("/v2/sandboxes", get(listing::page), Method::GET, "/api/sandbox"),
        ("/sandboxes/{sandboxId}", get(lifecycle::read), Method::GET, "/api/sandbox/{id}"),
        ("/sandboxes/{sandboxId}", delete(lifecycle::kill), Method::DELETE, "/api/sandbox/{id}"),
        ("/sandboxes/{sandboxId}/connect", post(lifecycle::connect), Method::POST, "/api/sandbox/{id}/start"),
        ("/v2/sandboxes/{sandboxId}/connect", post(lifecycle::connect), Method::POST, "/api/sandbox/{id}/start"),
        ("/sandboxes/{sandboxId}/resume", post(lifecycle::resume), Method::POST, "/api/sandbox/{id}/start"),
        ("/sandboxes/{sandboxId}/pause", post(lifecycle::pause), Method::POST, "/api/sandbox/{id}/pause"),
        ("/sandboxes/{sandboxId}/timeout", post(lifecycle::set_timeout), Method::POST, "/api/sandbox/{id}/ttl"),
        ("/sandboxes/{sandboxId}/fork", post(create::fork), Method::POST, "/api/sandbox/{id}/fork"),
        ("/sandboxes/{sandboxId}/metrics", get(metrics::read), Method::GET, "/api/sandbox/{id}/telemetry/metrics"),
        ("/sandboxes/{sandboxId}/network", put(network::replace), Method::POST, "/api/sandbox/{id}/network-settings"),
        ("/sandboxes/{sandboxId}/snapshots", post(snapshots::create), Method::POST, "/api/sandbox/{id}/snapshot"),
        ("/snapshots", get(snapshots::list), Method::GET, "/api/snapshots"),
        ("/templates", get(templates::list), Method::GET, "/api/snapshots"),
        ("/templates/aliases/{template}", get(templates::read_alias), Method::GET, "/api/snapshots/{id}"),
        ("/templates/{template}", delete(templates::delete), Method::DELETE, "/api/snapshots/{id}"),
        ("/templates/{template}/tags", get(tags::list), Method::GET, "/api/snapshots/{id}"),
        // Daytona has no tags. The last segment is the audit action.
        ("/templates/tags", post(tags::assign), Method::POST, "/api/snapshots/{id}/tag"),
        ("/templates/tags", delete(tags::remove), Method::DELETE, "/api/snapshots/{id}/untag"),
        ("/v3/templates", post(builds::prepare), Method::POST, "/api/v2/build-contexts"),
        ("/templates/{template}/files/{hash}", get(builds::upload_link), Method::POST, "/api/v2/build-contexts"),
        ("/v2/templates/{template}/builds/{build}", post(builds::start), Method::POST, "/api/snapshots"),
        ("/templates/{template}/builds/{build}/status", get(builds::status), Method::GET, "/api/snapshots/{id}"),
        ("/v2/templates", get(template_info::list), Method::GET, "/api/snapshots"),
        ("/v2/templates/{template}", get(template_info::read), Method::GET, "/api/snapshots/{id}"),
        ("/templates/{template}/builds", get(template_info::builds), Method::GET, "/api/snapshots/{id}"),
        ("/sandboxes/{sandboxId}/logs", get(logs::read), Method::GET, "/api/v2/sandboxes/{id}/logs"),
        ("/v2/sandboxes/{sandboxId}/logs", get(logs::read), Method::GET, "/api/v2/sandboxes/{id}/logs"),
        ("/volumes", post(volumes::create), Method::POST, "/api/volumes"),
        ("/volumes", get(volumes::list), Method::GET, "/api/volumes"),
        ("/volumes/{volumeId}", get(volumes::read), Method::GET, "/api/volumes/{id}"),
        ("/volumes/{volumeId}", delete(volumes::delete), Method::DELETE, "/api/volumes/{id}"),
        ("/secrets", post(secrets::create), Method::POST, "/api/secret"),
        ("/secrets", get(secrets::list), Method::GET, "/api/secret"),
        ("/secrets/{secretId}", get(secrets::read), Method::GET, "/api/secret/{id}"),
        ("/secrets/{secretId}", post(secrets::update), Method::PATCH, "/api/secret/{id}"),
        ("/secrets/{secretId}", delete(secrets::delete), Method::DELETE, "/api/secret/{id}"),
    ]
}

pub fn router(state: RestState) -> Router {
    let mut api = Router::new().route("/volumecontent/{*path}", any(volumes::refuse_content));
    for (path, handler, method, route) in routes() {
        api = api.route(path, handler.route_layer(Extension(PolicyRoute(method, route))));
    }
    let api = api.method_not_allowed_fallback(protocol::unsupported).fallback(protocol::unsupported);
    Router::new()
        .nest("/e2b", with_middleware(api, state).layer(axum::middleware::from_fn(protocol::translate)))
}
