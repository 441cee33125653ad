//! Prometheus metrics and HTTP service discovery. Both require an administrator.

use std::collections::BTreeMap;

use atoll_common::config::NodeUrl;
use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use serde::Serialize;

use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;

/// The Prometheus text exposition format.
const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) async fn metrics(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Response, ApiError> {
    require_admin(&state, &requester)?;
    let metrics = state.metrics.clone();
    let rendered = tokio::task::spawn_blocking(move || metrics()).await;
    match rendered {
        Ok(Ok(text)) => Ok(([(CONTENT_TYPE, TEXT_FORMAT)], text).into_response()),
        failed => Err(ApiError::Bug(format!("cannot write the metrics: {failed:?}"))),
    }
}

/// A target group in the `http_sd_configs` format.
#[derive(Serialize)]
pub(crate) struct Target {
    targets: [String; 1],
    labels: BTreeMap<&'static str, String>,
}

/// Lists all nodes, so that Prometheus also scrapes nodes that join later.
pub(crate) async fn targets(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<Vec<Target>>, ApiError> {
    require_admin(&state, &requester)?;
    let target = |node: atoll_consensus::state::cluster::NodeRecord| {
        let url: NodeUrl = node.addresses.http.parse().ok()?;
        let labels = [
            ("__scheme__", url.scheme().to_owned()),
            ("node", node.name.clone()),
            ("region", node.region.to_string()),
            ("zone", node.zone.clone().unwrap_or_default()),
        ];
        Some(Target { targets: [url.authority().to_owned()], labels: labels.into() })
    };
    Ok(Json(state.facts.nodes().into_iter().filter_map(target).collect()))
}

pub(crate) fn require_admin(state: &RestState, requester: &Requester) -> Result<(), ApiError> {
    if state.facts.may_administer(&requester.caller) {
        return Ok(());
    }
    Err(ApiError::Forbidden("this requires an API key that may administer the cluster"))
}
