//! Operations of the public API for which Atoll has another way. They are answered with 501 and what that is.

/// By their paths below `/api`; `*` is one segment, and at the end any number. The rest of what is not served is answered with 404.
const INSTEAD: &[(&str, &str)] = &[
    ("admin/*", "administrators use /api/cluster, or the atoll command"),
    ("jobs/*", "nodes carry out what the cluster has decided, without jobs that could be polled"),
    ("jobs", "nodes carry out what the cluster has decided, without jobs that could be polled"),
    ("preview/*", "each node judges previews itself"),
    ("regions", "a region begins with its first node: atoll node join --region NAME"),
    ("regions/*", "a region begins with its first node, and needs no keys: atoll node join --region NAME"),
    ("runners", "a machine becomes a node by a token: atoll node join"),
    ("runners/*", "nodes share what they know by Raft: see /api/cluster, and atoll node drain"),
    ("sandbox/for-runner", "nodes share what they know by Raft"),
    (
        "sandbox/*/telemetry/logs",
        "what programs write is kept in the sandbox: see the logs of its sessions and processes",
    ),
    ("sandbox/*/telemetry/traces", TRACES),
    ("sandbox/*/telemetry/traces/*", TRACES),
    ("sandbox/*/state", "nodes share what they know by Raft"),
    ("sandbox/*/secrets", "the values of secrets are never shown"),
    ("sandbox/*/nodes", "a sandbox is one machine: create another"),
    ("sandbox/*/nodes/*", "a sandbox is one machine: create another, and delete this one"),
    ("sandbox/*/membership-operations/*", "a sandbox is one machine"),
    (
        "organizations/otel-config/*",
        "nodes send the metrics themselves: /api/organizations/ID shows where to",
    ),
    ("organizations/sandbox-identity/*", "nodes know the sandboxes that they serve"),
    ("organizations/*/gpu-capacity", "sandboxes have no GPUs"),
    (
        "organizations/*/otel-config",
        "nodes send the metrics themselves: /api/organizations/ID shows where to",
    ),
    ("organizations/*/identity-providers", ONE_PROVIDER),
    ("organizations/*/identity-providers/*", ONE_PROVIDER),
    ("organizations/*/sso-enabled", ONE_PROVIDER),
    (
        "organizations/*/preview-warning",
        "the operator decides for all: preview_warning in a node's configuration",
    ),
    ("organizations/*/experimental-config", "there is nothing that only some organizations have"),
    ("organizations/*/sandbox-default-limited-network-egress", "each create says what its sandbox may reach"),
    ("organization/*/usage/chart", "see /api/organizations/ID/usage/days"),
    ("organization/*/sandbox/*/telemetry/metrics", "see /api/sandbox/ID/telemetry/metrics"),
    ("sandbox/*/organization", "nodes know the sandboxes that they serve"),
    ("sandbox/*/region-quota", "nodes know the sandboxes that they serve: see /api/organizations/ID/usage"),
    ("v2/audit/*", "see /api/audit/organizations/ID"),
    ("v2/mac-catalog", "nodes run Linux"),
    ("v2/mac-models", "nodes run Linux"),
    ("v2/orgs/*", "see /api/organizations/ID/usage"),
    ("v2/reservations", "sandboxes need no reservations"),
    ("v2/reservations/*", "sandboxes need no reservations"),
    ("v2/sandboxes/gpu", "sandboxes have no GPUs"),
    ("v2/sandboxes/macos", "nodes run Linux"),
    ("v2/usage/*", "see /api/organizations/ID/usage/days"),
    ("users/*", "accounts and second factors are the matter of the cluster's provider of logins"),
];

const TRACES: &str = "programs send their traces to a collector of yours";
const ONE_PROVIDER: &str =
    "all organizations log in by the cluster's provider: see [login] in a node's configuration";

pub(crate) fn instead_of(path: &str) -> Option<&'static str> {
    let path = path.strip_prefix("/api/")?;
    let found = INSTEAD.iter().find(|(pattern, _)| matches(pattern, path));
    found.map(|(_, instead)| *instead)
}

fn matches(pattern: &str, path: &str) -> bool {
    let (mut wanted, mut given) = (pattern.split('/').peekable(), path.split('/'));
    while let Some(segment) = wanted.next() {
        let Some(there) = given.next() else { return false };
        if segment == "*" && wanted.peek().is_none() {
            return true;
        }
        if segment != "*" && segment != there {
            return false;
        }
    }
    given.next().is_none()
}
