//! The interface for APIs in other crates. They share this crate's authentication, permissions, rate limits, audit
//! log and validation.

use axum::Router;
use http::Method;

use crate::RestState;
pub use crate::common::auth::Requester;
pub use crate::common::errors::ApiError;
pub use crate::common::idempotency::{check_key_reuse, fingerprint};
pub use crate::common::input::{Body, PathParams, QueryParams, check_range};
use crate::common::middleware::handle_request;
pub use crate::common::strict::Strict;
pub use crate::common::template_versions::{VERSION_SEPARATOR, authorize_snapshot_name, versioned_template};
pub use crate::common::validate;
pub use crate::v1::images::snapshots::snapshot_name;
pub use crate::v1::secrets::{parse_spec as secret_spec, secret_name};

/// A request extension that names the route under `/api` whose permission, rate limit and audit action apply.
#[derive(Debug, Clone)]
pub struct PolicyRoute(pub Method, pub &'static str);

/// A request extension that replaces the middleware's timeout.
#[derive(Debug, Clone, Copy)]
pub struct RequestTimeout(pub std::time::Duration);

/// A response extension with the message of an [`ApiError`], for adapters that have their own error format.
#[derive(Debug, Clone)]
pub struct ErrorMessage(pub String);

/// Adds the middleware that [`Requester`] depends on.
pub fn with_middleware(routes: Router<RestState>, state: RestState) -> Router {
    routes.layer(axum::middleware::from_fn_with_state(state.clone(), handle_request)).with_state(state)
}
