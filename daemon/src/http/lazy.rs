//! Routers that are built on their first request. Building all routes takes much of the CPU time of a
//! daemon's start, and most sandboxes use few of them.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::Request;
use axum::routing::{MethodRouter, any};
use tower_service::Service;

pub fn service(build: impl FnOnce() -> Router + Send + 'static) -> MethodRouter {
    let router = Arc::new(LazyLock::new(build));
    any(move |request: Request| Router::clone(&router).call(request))
}
