//! Converts sandboxes to response bodies.

use atoll_api::durability::{WAKE_ON_REQUEST, wakes_on_request};
use atoll_api::e2b::TokenKind;
use atoll_api::labels::https_ports::HTTPS_PORTS;
use atoll_api::labels::request_host::REQUEST_HOST;
use atoll_api::sandbox::{Desired, Phase};
use atoll_api_rest::Timestamp;
use atoll_consensus::state::region::{SandboxRecord, TimeoutAction};
use atoll_ops::SandboxView;
use atoll_rest::RestState;
use atoll_rest::adapter::Requester;
use serde_json::{Value, json};

use crate::{network, templates, volumes};

/// Clients enable features by this version.
pub(crate) const ENVD_VERSION: &str = "0.6.4";
pub(crate) const MIB_PER_GIB: u32 = 1024;
/// `endAt` is required, so a sandbox without a deadline reports the start of the year 9999.
const NEVER_MS: u64 = 253_370_764_800_000;

/// E2B has two states. Every sandbox that `connect` would have to start counts as paused.
pub(crate) fn is_paused(record: &SandboxRecord) -> bool {
    record.desired != Desired::Running || matches!(record.phase, Phase::Stopped | Phase::Failed { .. })
}

pub(crate) fn state(record: &SandboxRecord) -> &'static str {
    if is_paused(record) { "paused" } else { "running" }
}

/// Describes a sandbox without credentials, because any API key may read it.
pub(crate) fn detail(view: &SandboxView) -> Value {
    let record = &view.record;
    let template = templates::of_sandbox(&record.spec);
    let mut metadata = record.labels.clone();
    metadata.remove(WAKE_ON_REQUEST);
    metadata.remove(HTTPS_PORTS);
    metadata.remove(REQUEST_HOST);
    let pauses = record.intervals.timeout.is_some_and(|timeout| timeout.action != TimeoutAction::Delete);
    json!({
        "sandboxID": view.sandbox_id,
        "templateID": template,
        "alias": template,
        "clientID": view.region,
        "envdVersion": ENVD_VERSION,
        "state": state(record),
        "startedAt": Timestamp(record.created_at_ms),
        "endAt": Timestamp(record.deadline_ms().or(record.destroy_at_ms).unwrap_or(NEVER_MS)),
        "expiresAt": record.destroy_at_ms.map(Timestamp),
        "pausedRetentionSeconds": null,
        "cpuCount": record.spec.resources.cpu,
        "memoryMB": record.spec.resources.memory_gib * MIB_PER_GIB,
        "diskSizeMB": record.spec.resources.disk_gib * MIB_PER_GIB,
        // An Atoll extension. E2B's SDKs ignore unknown fields.
        "isolation": record.isolation(),
        "metadata": metadata,
        "allowInternetAccess": !record.spec.egress.block_all,
        "network": network::describe(record),
        "volumeMounts": volumes::describe_mounts(&record.spec),
        "lifecycle": {
            "onTimeout": if pauses { "pause" } else { "kill" },
            "autoResume": wakes_on_request(&record.labels) == Ok(true),
        },
    })
}

/// Describes a sandbox with the tokens and the domain that a client needs to use it.
pub(crate) fn connection(state: &RestState, requester: &Requester, view: &SandboxView) -> Value {
    let (secret, facts) = ((state.signing_secret)(), view.record.facts_of(view.sandbox_id));
    let issuer = requester.caller.issuer(requester.key_hash());
    let mut body = detail(view);
    body["envdAccessToken"] = TokenKind::Access.derive(&secret, &facts, issuer).reveal().into();
    body["trafficAccessToken"] = TokenKind::Traffic.derive(&secret, &facts, issuer).reveal().into();
    body["domain"] = domain(state, requester).into();
    body
}

/// Returns the preview domain with the HTTPS port, because clients always use HTTPS for a sandbox's hosts.
fn domain(state: &RestState, requester: &Requester) -> String {
    if let Some((name, _)) = state.facts.active_domain() {
        return name.preview_domain();
    }
    let https = state.settings.https_base.as_ref().filter(|_| !requester.base_url.is_secure());
    let port = https.unwrap_or(&requester.base_url).port().map(|port| format!(":{port}"));
    format!("{}{}", state.settings.preview_domain, port.unwrap_or_default())
}
