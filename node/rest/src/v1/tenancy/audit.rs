//! The audit log: recording requests and listing entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use atoll_api::access::Caller;
use atoll_api::ids::OrganizationId;
use atoll_api::tokens::ApiKey;
use atoll_api_rest::{
    AuditLog, AuditScenarios, AuditTargetScenario, ErrorBody, PaginatedAuditLogs, Timestamp,
};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::UserRecord;
use atoll_ops::audit::{AuditEntry, AuditQuery, actor, client_address};
use atoll_ops::regional::Audit;
use axum::Json;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::State;
use axum::response::Response;
use http::{HeaderMap, Method};
use serde::Deserialize;
use uuid::Uuid;

use super::organizations::organization_param;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{PathParams, QueryParams};

const PAGE_SIZE_MAX: i64 = 200;
/// The highest page number. Each numbered page is read from the start of the log.
const PAGE_NUMBER_MAX: i64 = 50;
/// The actions whose target is the object in the response.
const CREATE_ACTIONS: [&str; 3] = ["create", "from_snapshot", "build_contexts"];

/// The actor, action and target of a request, captured after authentication.
#[derive(Debug, Clone)]
pub(crate) struct PendingAudit {
    caller: Caller,
    actor: String,
    key: Option<(String, String)>,
    /// The organization from the request path.
    organization: Option<OrganizationId>,
    target_type: String,
    target_id: Option<String>,
    action: String,
}

/// Set during authentication and read when the request completes.
pub(crate) type AuditSlot = OnceLock<PendingAudit>;

/// Records the audit entry on drop. This covers clients that disconnect, whose operation may still complete.
pub(crate) struct AuditGuard {
    pub(crate) slot: Arc<AuditSlot>,
    pub(crate) headers: HeaderMap,
    pub(crate) record: Arc<dyn Fn(AuditEntry) + Send + Sync>,
    pub(crate) status: Option<u16>,
    /// The ID of the object that the request created, or its [`AuditTarget`].
    pub(crate) created_id: Option<String>,
}

/// A response extension that names the target of a request whose path does not.
#[derive(Clone)]
pub(crate) struct AuditTarget(pub(crate) String);

/// The identifying fields of a response to a create request. API keys have only a name.
#[derive(Deserialize)]
struct Created {
    #[serde(alias = "sandboxID", alias = "volumeID", alias = "secretID")]
    id: Option<String>,
    name: Option<String>,
}

impl AuditGuard {
    /// Records the entry with the response's status and, for a create request, the new object's ID.
    pub(crate) async fn complete(mut self, response: Response) -> Response {
        self.status = Some(response.status().as_u16());
        self.created_id = response.extensions().get::<AuditTarget>().map(|target| target.0.clone());
        let is_create =
            self.slot.get().is_some_and(|pending| CREATE_ACTIONS.contains(&pending.action.as_str()));
        let is_buffered = response.body().size_hint().exact().is_some();
        if !(is_create && is_buffered && response.status().is_success()) {
            return response;
        }
        let (parts, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await.expect("reading a buffered body cannot fail");
        self.created_id = serde_json::from_slice(&body).ok().and_then(|Created { id, name }| id.or(name));
        Response::from_parts(parts, Body::from(body))
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        if let Some(mut pending) = self.slot.get().cloned() {
            pending.target_id = self.created_id.take().or(pending.target_id);
            (self.record)(pending.into_entry(self.status, &self.headers));
        }
    }
}

impl PendingAudit {
    /// Returns `None` for requests that do not modify state.
    pub(crate) fn new(
        caller: &Caller,
        user: Option<&UserRecord>,
        key: Option<&ApiKey>,
        method: &Method,
        route: &str,
        path_params: &[(&str, &str)],
    ) -> Option<PendingAudit> {
        const READ_ONLY_ROUTES: [&str; 2] = ["/api/v2/auth/token", "/api/v2/events/{region}/ticket"];
        if matches!(*method, Method::GET | Method::HEAD) || READ_ONLY_ROUTES.contains(&route) {
            return None;
        }
        let (target_type, action) = target_and_action(method, route);
        // On organization routes the target (a member, role or invitation) is the last parameter.
        let id = if route.contains("/organizations/") { path_params.last() } else { path_params.first() };
        Some(PendingAudit {
            caller: caller.clone(),
            actor: actor(caller, user),
            key: key.map(prefix_and_suffix),
            organization: path_params
                .iter()
                .find(|(name, _)| *name == "organizationId")
                .and_then(|(_, id)| id.parse().ok().map(OrganizationId)),
            target_type,
            target_id: id.map(|(_, value)| (*value).to_owned()),
            action,
        })
    }

    /// `status` is `None` if the client disconnected before the response.
    pub(crate) fn into_entry(self, status: Option<u16>, headers: &HeaderMap) -> AuditEntry {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        // Administrators can modify other organizations. Only successful requests go to the target
        // organization's log.
        let succeeded = status.is_some_and(|status| status < 300);
        let organization = self.organization.filter(|_| succeeded);
        AuditEntry {
            id: Uuid::new_v4(),
            at_ms: now_ms(),
            organization_id: organization.unwrap_or(self.caller.organization_id),
            actor_id: self.caller.user_id.0,
            actor: self.actor,
            key: self.key,
            action: self.action,
            target_type: self.target_type,
            target_id: self.target_id,
            status,
            address: text("x-forwarded-for").as_deref().map(client_address),
            user_agent: text("user-agent"),
            source: text("x-daytona-source"),
        }
    }
}

fn prefix_and_suffix(key: &ApiKey) -> (String, String) {
    let text = key.reveal();
    (text[..3].to_owned(), text[text.len() - 3..].to_owned())
}

/// Maps a final path segment to the public API's action name, where the two differ.
const ACTIONS: [(&str, &str); 24] = [
    ("access", "update_access"),
    ("autoarchive", "set_auto_archive_interval"),
    ("autodelete", "set_auto_delete_interval"),
    ("autopause", "set_auto_pause_interval"),
    ("autostop", "set_auto_stop_interval"),
    ("backup", "create_backup"),
    ("cordon", "update_scheduling"),
    ("default-queue-timeout", "update_default_queue_timeout"),
    ("default-region", "set_default"),
    ("drain", "update_draining"),
    ("egress-policy", "update_network_settings"),
    ("evacuate", "update_draining"),
    ("labels", "replace_labels"),
    ("leave", "leave_organization"),
    ("network", "update_network_settings"),
    ("network-settings", "update_network_settings"),
    ("public", "update_public_status"),
    ("quota", "update_quota"),
    ("rotate", "rotate_signing_key"),
    ("secrets", "update_secrets"),
    ("signed-preview-url", "get_port_preview_url"),
    ("ssh-access", "create_ssh_access"),
    ("ttl", "set_ttl"),
    ("last-activity", "update"),
];

/// Returns the audit target type and action of a route.
fn target_and_action(method: &Method, route: &str) -> (String, String) {
    // Accept both router paths and OpenAPI paths, which lack the `/api` prefix.
    let path = route.strip_prefix("/api/").unwrap_or(route.trim_start_matches('/'));
    let path = path.strip_prefix("v2/").unwrap_or(path);
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.starts_with('{')).collect();
    let (first, last) =
        (segments.first().copied().unwrap_or_default(), segments.last().copied().unwrap_or_default());
    let (target, resource_depth) = match (first, segments.get(1).copied()) {
        ("organizations", Some("invitations")) | ("invitations", _) => ("organization_invitation", 2),
        ("organizations", Some("roles")) => ("organization_role", 2),
        ("organizations", Some("users")) => ("organization_user", 2),
        ("organizations", _) => ("organization", 1),
        ("users", _) => ("user", 1),
        ("domains", _) => ("domain", 1),
        ("egress-rule-sets", _) => ("egress_rule_set", 1),
        ("api-keys", _) => ("api_key", 1),
        ("sandbox" | "sandboxes", _) => ("sandbox", 1),
        ("snapshots" | "images", _) => ("snapshot", 1),
        ("volumes", _) => ("volume", 1),
        ("secret" | "secrets", _) => ("secret", 1),
        ("docker-registry" | "registries", _) => ("docker_registry", 1),
        ("warm-pools", _) => ("warm_pool", 1),
        ("webhooks", _) if segments.get(2) == Some(&"endpoints") => ("webhook", 3),
        ("webhooks", _) => ("webhook", 2),
        ("cluster" | "runners", _) => ("runner", 1),
        _ => ("other", 0),
    };
    let by_method = match *method {
        Method::DELETE => "delete",
        Method::PUT | Method::PATCH => "update",
        _ => "create",
    };
    let action = match segments.len() > resource_depth {
        true if (last, method) == ("ssh-access", &Method::DELETE) => "revoke_ssh_access".to_owned(),
        true if last == "checkpoints" => format!("{by_method}_checkpoint"),
        true if segments.ends_with(&["checkpoints", "restore"]) => "restore_checkpoint".to_owned(),
        true if last == "backup-schedule" => format!("{by_method}_backup_schedule"),
        true if last == "forks" => "fork".to_owned(),
        true if (first, last) == ("cluster", "config") => "update_cluster_config".to_owned(),
        true if (first, last) == ("cluster", "rotate") => "rotate_cluster_key".to_owned(),
        true if (first, last) == ("cluster", "credentials") => "revoke_cluster_credential".to_owned(),
        true if (first, last) == ("cluster", "domain") => format!("{by_method}_cluster_domain"),
        true if (first, last) == ("webhooks", "rotate") => "rotate_secret".to_owned(),
        true if last == "services" => format!("{by_method}_service"),
        true if segments.ends_with(&["services", "restart"]) => "restart_service".to_owned(),
        true => {
            let known = ACTIONS.iter().find(|(segment, _)| *segment == last);
            known.map_or_else(|| last.replace('-', "_"), |(_, action)| (*action).to_owned())
        }
        false => by_method.to_owned(),
    };
    (target.to_owned(), action)
}

/// Lists audit entries, newest first. Entries stored on a node that is down are missing until it returns.
#[utoipa::path(
    get, path = "/audit/organizations/{organizationId}", operation_id = "getOrganizationAuditLogs", tag = "audit", security(("bearer" = [])),
    params(
        ("organizationId" = String, Path), ("page" = Option<u32>, Query), ("limit" = Option<u32>, Query), ("nextToken" = Option<String>, Query),
        ("from" = Option<String>, Query), ("to" = Option<String>, Query), ("actorId" = Option<String>, Query), ("action" = Option<String>, Query),
        ("targetType" = Option<String>, Query), ("targetId" = Option<String>, Query), ("statusCode" = Option<u16>, Query)
    ),
    responses((status = 200, body = PaginatedAuditLogs), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<PaginatedAuditLogs>, ApiError> {
    let limit = queries.number("limit", 1..=PAGE_SIZE_MAX)?.unwrap_or(100) as usize;
    let before = queries.text("nextToken")?.map(read_token).transpose()?;
    let number = match before {
        Some(_) => 1,
        None => queries.number("page", 1..=PAGE_NUMBER_MAX)?.unwrap_or(1) as usize,
    };
    let text = |name: &str| queries.text(name).map(|text| text.map(str::to_owned));
    let query = AuditQuery {
        organization_id: organization_param(&path)?,
        from_ms: queries.timestamp_ms("from")?,
        to_ms: queries.timestamp_ms("to")?,
        before,
        actor_id: text("actorId")?,
        action: text("action")?,
        target_type: text("targetType")?,
        target_id: text("targetId")?,
        status: queries.number("statusCode", 100..=599)?.map(|status| status as u16),
        limit: number * limit + 1,
    };
    let found = requester.perform(Audit(query)).await?;
    let mut entries = found.entries.into_iter().skip((number - 1) * limit);
    let items: Vec<AuditEntry> = entries.by_ref().take(limit).collect();
    let has_more = entries.next().is_some();
    let next_token =
        items.last().filter(|_| has_more).map(|last| format!("{}-{}", last.at_ms, last.id.simple()));
    Ok(Json(PaginatedAuditLogs {
        items: items.into_iter().map(to_dto).collect(),
        total: found.total,
        page: number as u32,
        total_pages: found.total.div_ceil(limit as u64),
        next_token,
    }))
}

fn read_token(text: &str) -> Result<(u64, Uuid), ApiError> {
    let read = || {
        let (at_ms, id) = text.split_once('-')?;
        Some((at_ms.parse().ok()?, id.parse().ok()?))
    };
    read().ok_or_else(|| ApiError::Invalid("nextToken must come from the previous page".to_owned()))
}

fn to_dto(entry: AuditEntry) -> AuditLog {
    let (prefix, suffix) = entry.key.unzip();
    AuditLog {
        id: entry.id,
        actor_id: entry.actor_id.to_string(),
        actor_email: entry.actor,
        actor_api_key_prefix: prefix,
        actor_api_key_suffix: suffix,
        organization_id: entry.organization_id,
        action: entry.action,
        target_type: entry.target_type,
        target_id: entry.target_id,
        status_code: entry.status,
        ip_address: entry.address,
        user_agent: entry.user_agent,
        source: entry.source,
        created_at: Timestamp(entry.at_ms),
    }
}

/// Lists the audited actions by resource type. Toolbox actions, named `toolbox_…`, are not included.
#[utoipa::path(
    get, path = "/audit/scenarios", operation_id = "getAuditScenarios", tag = "audit", security(("bearer" = [])),
    responses((status = 200, body = AuditScenarios), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn scenarios(State(state): State<RestState>, _: Requester) -> Json<AuditScenarios> {
    let mut targets: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (method, route) in crate::v1::mutating_routes(&state.settings.version) {
        let (target, action) = target_and_action(&method, &route);
        targets.entry(target).or_default().insert(action);
    }
    let scenario = |(target_type, actions): (String, BTreeSet<String>)| AuditTargetScenario {
        target_type,
        actions: actions.into_iter().collect(),
    };
    Json(AuditScenarios { targets: targets.into_iter().map(scenario).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_map_to_public_action_names() {
        for (method, route, target, action) in [
            (Method::POST, "/api/sandbox", "sandbox", "create"),
            (Method::POST, "/api/v2/sandboxes/{id}/stop", "sandbox", "stop"),
            (Method::DELETE, "/api/sandbox/{sandboxIdOrName}", "sandbox", "delete"),
            (
                Method::POST,
                "/api/sandbox/{sandboxIdOrName}/autostop/{interval}",
                "sandbox",
                "set_auto_stop_interval",
            ),
            (Method::DELETE, "/api/sandbox/{sandboxIdOrName}/ssh-access", "sandbox", "revoke_ssh_access"),
            (
                Method::POST,
                "/api/organizations/{organizationId}/users/{userId}/access",
                "organization_user",
                "update_access",
            ),
            (
                Method::POST,
                "/api/organizations/invitations/{invitationId}/accept",
                "organization_invitation",
                "accept",
            ),
            (
                Method::PATCH,
                "/api/organizations/{organizationId}/quota/{regionId}",
                "organization",
                "update_quota",
            ),
            (Method::POST, "/api/api-keys", "api_key", "create"),
            (Method::PATCH, "/api/egress-rule-sets/{name}", "egress_rule_set", "update"),
            (Method::POST, "/api/webhooks/organizations/{organizationId}/endpoints", "webhook", "create"),
            (
                Method::POST,
                "/api/webhooks/organizations/{organizationId}/refresh-endpoints",
                "webhook",
                "refresh_endpoints",
            ),
            (Method::POST, "/api-keys", "api_key", "create"),
            (Method::POST, "/api/cluster/rotate/{what}", "runner", "rotate_cluster_key"),
            (
                Method::POST,
                "/api/webhooks/organizations/{id}/endpoints/{id}/secret/rotate",
                "webhook",
                "rotate_secret",
            ),
            (Method::POST, "/api/sandbox/{id}/signing-key/rotate", "sandbox", "rotate_signing_key"),
            (Method::POST, "/api/cluster/tokens", "runner", "tokens"),
        ] {
            assert_eq!(
                target_and_action(&method, route),
                (target.to_owned(), action.to_owned()),
                "{method} {route}"
            );
        }
    }
}
