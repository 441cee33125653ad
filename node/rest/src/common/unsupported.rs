//! Public API routes that do not apply to Atoll. They return 501 with a hint about the alternative.

/// Hints by path under `/api`. `*` matches one segment, or one or more at the end of a pattern. Other unknown
/// paths return 404.
const HINTS: &[(&str, &str)] = &[
    ("admin/*", "administrators use /api/cluster, or the atoll command"),
    ("jobs/*", "nodes reconcile the cluster's state directly, so there are no jobs to poll"),
    ("jobs", "nodes reconcile the cluster's state directly, so there are no jobs to poll"),
    ("preview/*", "each node authorizes preview requests itself"),
    ("regions", "create a region by joining its first node: `atoll node join --region NAME`"),
    ("regions/*", "regions have no keys; create one with `atoll node join --region NAME`"),
    ("runners", "add a node with a join token: `atoll node join`"),
    ("runners/*", "nodes share their state through Raft; see /api/cluster and `atoll node drain`"),
    ("sandbox/for-runner", "nodes share their state through Raft"),
    ("sandbox/*/telemetry/logs", "logs stay in the sandbox; use the session and process log routes"),
    ("sandbox/*/telemetry/traces", TRACES),
    ("sandbox/*/telemetry/traces/*", TRACES),
    ("sandbox/*/state", "nodes share their state through Raft"),
    ("sandbox/*/secrets", "the values of secrets are never shown"),
    ("sandbox/*/nodes", "a sandbox is one machine: create another"),
    ("sandbox/*/nodes/*", "a sandbox is one machine: create another, and delete this one"),
    ("sandbox/*/membership-operations/*", "a sandbox is one machine"),
    (
        "organizations/otel-config/*",
        "nodes export metrics directly; /api/organizations/ID shows the collector",
    ),
    ("organizations/sandbox-identity/*", "nodes look up sandboxes in their own replica"),
    ("organizations/*/gpu-capacity", "sandboxes have no GPUs"),
    (
        "organizations/*/otel-config",
        "nodes export metrics directly; /api/organizations/ID shows the collector",
    ),
    ("organizations/*/identity-providers", ONE_PROVIDER),
    ("organizations/*/identity-providers/*", ONE_PROVIDER),
    ("organizations/*/sso-enabled", ONE_PROVIDER),
    (
        "organizations/*/preview-warning",
        "this is a cluster-wide setting: preview_warning in each node's configuration",
    ),
    ("organizations/*/experimental-config", "there are no per-organization feature flags"),
    (
        "organizations/*/sandbox-default-limited-network-egress",
        "set the network policy when you create each sandbox",
    ),
    ("organization/*/usage/chart", "see /api/organizations/ID/usage/days"),
    ("organization/*/sandbox/*/telemetry/metrics", "see /api/sandbox/ID/telemetry/metrics"),
    ("sandbox/*/organization", "nodes look up sandboxes in their own replica"),
    (
        "sandbox/*/region-quota",
        "nodes look up sandboxes in their own replica; see /api/organizations/ID/usage",
    ),
    ("v2/audit/*", "see /api/audit/organizations/ID"),
    ("v2/mac-catalog", "nodes run Linux"),
    ("v2/mac-models", "nodes run Linux"),
    ("v2/orgs/*", "see /api/organizations/ID/usage"),
    ("v2/reservations", "sandboxes need no reservations"),
    ("v2/reservations/*", "sandboxes need no reservations"),
    ("v2/sandboxes/gpu", "sandboxes have no GPUs"),
    ("v2/sandboxes/macos", "nodes run Linux"),
    ("v2/sandboxes/windows", "nodes run Linux"),
    ("v2/usage/*", "see /api/organizations/ID/usage/days"),
    ("users/*", "the cluster's identity provider manages accounts and multi-factor authentication"),
];

const TRACES: &str = "programs must export traces directly to your collector";
const ONE_PROVIDER: &str =
    "all organizations use the cluster's identity provider; see [login] in the node configuration";

pub(crate) fn hint_for(path: &str) -> Option<&'static str> {
    let path = path.strip_prefix("/api/")?;
    let found = HINTS.iter().find(|(pattern, _)| matches(pattern, path));
    found.map(|(_, hint)| *hint)
}

fn matches(pattern: &str, path: &str) -> bool {
    let (mut pattern_segments, mut path_segments) = (pattern.split('/').peekable(), path.split('/'));
    while let Some(segment) = pattern_segments.next() {
        let Some(actual) = path_segments.next() else { return false };
        if segment == "*" && pattern_segments.peek().is_none() {
            return true;
        }
        if segment != "*" && segment != actual {
            return false;
        }
    }
    path_segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_in_hints_are_documented() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../dashboard/openapi.json");
        let document: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let generic = |route: &String| {
            let segments =
                route.split('/').map(|segment| if segment.starts_with('{') { "ID" } else { segment });
            segments.collect::<Vec<_>>().join("/")
        };
        let documented: Vec<String> = document["paths"].as_object().unwrap().keys().map(generic).collect();
        let words = HINTS.iter().flat_map(|(_, hint)| hint.split([' ', ',', ';']));
        for route in words.filter_map(|word| word.strip_prefix("/api")) {
            assert!(documented.iter().any(|other| other == route), "/api{route}");
        }
    }
}
