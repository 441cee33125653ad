//! Serves the dashboard's embedded static files. The dashboard loads its data from the API with the user's
//! credentials.

use anyhow::Result;
use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::file::File;

include!(concat!(env!("OUT_DIR"), "/dashboard.rs"));

/// The entry point of the single-page app, which handles routing on the client.
const INDEX: &str = "index.html";
/// Files under this prefix have a content hash in their name.
const HASHED_PREFIX: &str = "assets/";
/// Builds the Content Security Policy. It allows only same-origin scripts, forbids framing the dashboard, and
/// limits HTTP requests to the node.
fn content_security_policy(preview_domain: &str) -> Result<HeaderValue> {
    let policy = format!(
        "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; connect-src 'self' ws: wss:; \
         frame-src *.{preview_domain}:*; frame-ancestors 'none'; base-uri 'none'; form-action 'self'; object-src 'none'"
    );
    Ok(policy.parse()?)
}

/// Returns the dashboard's routes.
pub fn router(preview_domain: &str) -> Result<Router> {
    let policy = content_security_policy(preview_domain)?;
    let index_policy = policy.clone();
    Ok(Router::new()
        .route("/dashboard", get(|| async { Redirect::permanent("/dashboard/") }))
        .route("/dashboard/", get(|headers: HeaderMap| async move { serve(INDEX, &headers, index_policy) }))
        .route(
            "/dashboard/{*path}",
            get(|Path(path): Path<String>, headers: HeaderMap| async move { serve(&path, &headers, policy) }),
        ))
}

fn serve(path: &str, headers: &HeaderMap, policy: HeaderValue) -> Response {
    let find = |name: &str| FILES.iter().find(|file| file.path == name);
    let Some(file) = find(path).or_else(|| (!path.starts_with(HASHED_PREFIX)).then(|| find(INDEX)).flatten())
    else {
        return not_found();
    };
    let cache_control =
        if file.path.starts_with(HASHED_PREFIX) { "public, max-age=31536000, immutable" } else { "no-cache" };
    file.respond(headers, cache_control, policy)
}

fn not_found() -> Response {
    let message = if FILES.is_empty() {
        "This program was built without the dashboard: that needs Node.js 18 or newer, npm and its registry. Build it again with these, and without ATOLL_DASHBOARD=skip.\n"
    } else {
        "There is no such file.\n"
    };
    (StatusCode::NOT_FOUND, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], message).into_response()
}
