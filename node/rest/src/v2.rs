//! API v2, served under `/api/v2`. It exposes the same operations as v1 with the names and units of SDK 2.
//!
//! Bodies are defined in `model`. Errors are shared with v1, and handlers use [`ApiError::Coded`] where
//! clients match on a specific code.

mod access;
mod account;
mod builds;
mod contexts;
mod create;
mod events;
mod images;
mod lifecycle;
mod model;
mod network;
mod precondition;
mod present;
mod registries;
mod sandboxes;
mod search;
mod secrets;
mod snapshots;
mod volumes;
mod waiting;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::get;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::RestState;
use crate::common::errors;

#[derive(OpenApi)]
#[openapi(
    info(title = "Atoll v2", description = "The Daytona-compatible v2 API for managing sandboxes."),
    servers((url = "/api/v2")),
)]
struct Document;

pub(crate) fn router(version: &str) -> Router<RestState> {
    let mut document = Document::openapi();
    document.info.version = version.to_owned();
    document.components.get_or_insert_default().add_security_scheme("bearer", crate::bearer_scheme());
    let (routes, document) = OpenApiRouter::with_openapi(document)
        .routes(routes!(sandboxes::create, sandboxes::list))
        .routes(routes!(search::search))
        .routes(routes!(waiting::batch))
        .routes(routes!(sandboxes::read, sandboxes::delete))
        .routes(routes!(sandboxes::start))
        .routes(routes!(sandboxes::stop))
        .routes(routes!(sandboxes::pause))
        .routes(routes!(sandboxes::resume))
        .routes(routes!(sandboxes::restart))
        .routes(routes!(sandboxes::fork))
        .routes(routes!(sandboxes::set_labels))
        .routes(routes!(sandboxes::capture))
        .routes(routes!(lifecycle::update))
        .routes(routes!(lifecycle::reset_idle_timer))
        .routes(routes!(network::read, network::replace))
        .routes(routes!(secrets::list_attached, secrets::replace_attached))
        .routes(routes!(access::grant))
        .routes(routes!(access::sign_file))
        .routes(routes!(access::rotate_signing_key))
        .routes(routes!(access::ports))
        .routes(routes!(access::port, access::expose, access::unexpose))
        .routes(routes!(access::preview))
        .routes(routes!(access::signed_preview))
        .routes(routes!(snapshots::create_from))
        .routes(routes!(snapshots::create))
        .routes(routes!(snapshots::list))
        .routes(routes!(snapshots::search))
        .routes(routes!(snapshots::read, snapshots::delete))
        .routes(routes!(images::create, images::list))
        .routes(routes!(images::search))
        .routes(routes!(images::read, images::delete))
        .routes(routes!(images::promote))
        .routes(routes!(contexts::begin))
        .routes(routes!(contexts::complete))
        .routes(routes!(builds::list))
        .routes(routes!(builds::image_log_url))
        .routes(routes!(builds::sandbox_log_url))
        .routes(routes!(builds::read))
        .routes(routes!(sandboxes::logs))
        .routes(routes!(access::revoke_signed_previews))
        .routes(routes!(volumes::create, volumes::list))
        .routes(routes!(volumes::search))
        .routes(routes!(volumes::read, volumes::delete))
        .routes(routes!(secrets::list))
        .routes(routes!(secrets::search))
        .routes(routes!(secrets::read, secrets::put, secrets::delete))
        .routes(routes!(registries::list))
        .routes(routes!(registries::read, registries::put, registries::delete))
        .routes(routes!(account::current_key))
        .routes(routes!(account::exchange))
        .routes(routes!(events::ticket))
        .split_for_parts();
    let document: std::sync::Arc<str> =
        document.to_json().expect("all keys in the document are strings").into();
    let document = get(move || async move {
        ([(http::header::CONTENT_TYPE, "application/json")], document.to_string()).into_response()
    });
    routes
        .route("/openapi.json", document)
        .route("/events/{region}", get(events::listen))
        .method_not_allowed_fallback(errors::no_such_method)
        .fallback(errors::no_such_path)
}
