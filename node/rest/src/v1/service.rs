//! Client configuration, liveness and readiness.

use std::collections::BTreeMap;

use atoll_api_rest::{DaytonaConfiguration, Health, HealthIndicator};
use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use http::{HeaderMap, StatusCode, header};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::common::auth::ClientBaseUrl;
use crate::common::errors;
use crate::common::validate::AUTO_ARCHIVE_MINUTES_MAX;
use crate::{Component, Readiness, RestState};

/// Serves `/`. Browsers are redirected to the dashboard.
pub(crate) async fn welcome(State(state): State<RestState>, headers: HeaderMap) -> Response {
    let accepts = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if accepts.contains("text/html") {
        return Redirect::temporary("/dashboard/").into_response();
    }
    Json(json!({
        "product": "Atoll",
        "version": state.settings.version,
        "api": "/api",
        "openapi": "/api/openapi.json",
    }))
    .into_response()
}

/// Returns the empty response for a CORS preflight.
pub(crate) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Returns the configuration that clients can read before they have a key.
#[utoipa::path(
    get, path = "/config", operation_id = "ConfigController_getConfig", tag = "config",
    responses((status = 200, body = DaytonaConfiguration))
)]
pub(crate) async fn config(
    State(state): State<RestState>,
    ClientBaseUrl(base_url): ClientBaseUrl,
) -> Json<DaytonaConfiguration> {
    let settings = &state.settings;
    let ssh_host_key = (settings.ssh_host_key)();
    let (ssh_host, ssh_port) = state.ssh_address();
    let nodes = if base_url.is_cluster_wide() { state.facts.nodes() } else { Vec::new() };
    let region_api_urls = nodes
        .iter()
        .map(|node| (node.region.to_string(), format!("{}/api", base_url.in_region(&node.region).base())))
        .collect();
    let regions = state.facts.regions().into_iter();
    let region_ssh_hosts = regions
        .filter_map(|(name, region)| Some((name.to_string(), state.facts.region_ssh_host(region.ordinal)?)))
        .collect();
    Json(DaytonaConfiguration {
        version: settings.version.clone(),
        oidc: (settings.login)(),
        linked_accounts_enabled: false,
        announcements: BTreeMap::new(),
        proxy_template_url: base_url.preview_template(state.preview_style()),
        proxy_toolbox_url: base_url.toolbox(),
        default_snapshot: settings.default_snapshot.clone(),
        dashboard_url: base_url.base(),
        max_auto_archive_interval: AUTO_ARCHIVE_MINUTES_MAX,
        maintenance_mode: false,
        environment: "production".to_owned(),
        ssh_gateway_command: format!("ssh -p {ssh_port} {{{{TOKEN}}}}@{ssh_host}"),
        ssh_gateway_host: ssh_host,
        ssh_gateway_port: ssh_port,
        ssh_gateway_host_key_fingerprints: fingerprint(&ssh_host_key).into_iter().collect(),
        ssh_gateway_host_keys: vec![ssh_host_key],
        ca_certificate: state.facts.ca_certificate(),
        nodes_digest: nodes_digest(&state),
        cluster_url: state.facts.active_domain().map(|(name, _)| name.url()),
        region_api_urls,
        region_ssh_hosts,
    })
}

/// Callers need no key, so the digest includes the join times, which make the addresses harder to guess.
fn nodes_digest(state: &RestState) -> String {
    let mut digest = Sha256::new();
    for node in state.facts.nodes() {
        let (http, https) = (node.addresses.http, node.addresses.https.unwrap_or_default());
        digest.update(format!("{} {http} {https}\n", node.joined_at_ms));
    }
    STANDARD_NO_PAD.encode(&digest.finalize()[..12])
}

/// A public key's fingerprint as `ssh-keygen -lf` prints it; `None` if the line holds no key.
fn fingerprint(public_key_line: &str) -> Option<String> {
    let blob = STANDARD.decode(public_key_line.split_ascii_whitespace().nth(1)?).ok()?;
    Some(format!("SHA256:{}", STANDARD_NO_PAD.encode(Sha256::digest(blob))))
}

/// Reports that the process is alive.
#[utoipa::path(
    get, path = "/health", operation_id = "HealthController_live", tag = "Health",
    responses((status = 200, body = Health))
)]
pub(crate) async fn alive() -> Json<Health> {
    Json(health(Readiness::default()))
}

/// Reports whether this node can serve requests now, and which components are down.
#[utoipa::path(
    get, path = "/health/ready", operation_id = "HealthController_check", tag = "Health",
    responses((status = 200, body = Health), (status = 503, body = Health))
)]
pub(crate) async fn ready(State(state): State<RestState>) -> Response {
    let health = health((state.readiness)());
    if health.error.is_empty() { Json(health).into_response() } else { errors::not_ready(health) }
}

fn health(readiness: Readiness) -> Health {
    let indicator = |Component { name, down, warning }: Component| {
        let status = if down.is_none() { "up" } else { "down" };
        (name, HealthIndicator { status: status.to_owned(), message: down.or(warning) })
    };
    let details: BTreeMap<_, _> = readiness.components.into_iter().map(indicator).collect();
    let (info, error): (BTreeMap<_, _>, BTreeMap<_, _>) =
        details.clone().into_iter().partition(|(_, indicator)| indicator.status == "up");
    let status = if error.is_empty() { "ok" } else { "error" };
    Health { status: status.to_owned(), info, error, details }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_matches_ssh_keygen() {
        // Both printed by OpenSSH 9.2.
        let line = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAICHfv0ZwSKZIghski5EnFATaRtkxY1HbNew44KlSe/id comment";

        assert_eq!(fingerprint(line).as_deref(), Some("SHA256:HQZGGe39GkBE6Ok0J+SJo/Mtt45Zkw1s52eMDVqcWdI"));
        assert_eq!(fingerprint("nonsense"), None);
        assert_eq!(fingerprint("ssh-ed25519 %%%"), None);
    }

    #[test]
    fn a_warning_leaves_the_node_ready() {
        let cluster = Component { name: "cluster".into(), down: None, warning: Some("cut off".into()) };

        let health = health(Readiness { components: vec![cluster] });

        assert!(health.error.is_empty());
        assert_eq!(health.info["cluster"].message.as_deref(), Some("cut off"));
    }
}
