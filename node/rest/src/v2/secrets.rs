//! Secrets, addressed by name, and their attachment to sandboxes.

use std::collections::BTreeMap;

use atoll_api::secrets::ANY_HOST;
use atoll_api_rest::{Timestamp, UpdateSecret};
use atoll_consensus::state::cluster::SecretRecord;
use atoll_ops::{SandboxView, catalogue, regional as ops};
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::header::{ETAG, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use uuid::Uuid;

use super::create::by_variable;
use super::images::Page;
use super::model::{PutSecret, SandboxSecrets, Secret, SecretBinding, SecretPage, SetSandboxSecrets};
use super::precondition::{Precondition, etag, revision};
use super::sandboxes;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::v1::secrets::{by_variable as checked, parse_spec, secret_name};

#[utoipa::path(
    get, path = "/secrets", operation_id = "listSecrets", tag = "secrets", security(("bearer" = [])),
    params(("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query)),
    responses((status = 200, body = SecretPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Json<SecretPage>, ApiError> {
    search(requester, queries).await
}

#[utoipa::path(
    get, path = "/secrets/search", operation_id = "searchSecrets", tag = "secrets", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query), ("q" = Option<String>, Query, description = "part of the name"),
        ("name" = Option<String>, Query), ("name_prefix" = Option<String>, Query), ("allowed_domain" = Option<String>, Query),
    ),
    responses((status = 200, body = SecretPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn search(requester: Requester, queries: QueryParams) -> Result<Json<SecretPage>, ApiError> {
    let (substring, prefix) =
        (queries.text("q")?.unwrap_or_default(), queries.text("name_prefix")?.unwrap_or_default());
    let (name, domain) = (queries.text("name")?, queries.text("allowed_domain")?);
    let all = requester.perform(catalogue::ListSecrets {}).await?;
    let mut all: Vec<Secret> = all.into_iter().map(|(_, secret)| to_dto(secret)).collect();
    all.retain(|secret| {
        secret.name.contains(substring)
            && secret.name.starts_with(prefix)
            && name.is_none_or(|name| name == secret.name)
            && domain.is_none_or(|domain| secret.allowed_domains.iter().any(|allowed| allowed == domain))
    });
    all.sort_by(|a, b| (b.created_at, &a.name).cmp(&(a.created_at, &b.name)));
    let Page { items, next_cursor, total } = Page::paginate(all, &queries)?;
    Ok(Json(SecretPage { secrets: items, next_cursor, total, total_relation: "eq" }))
}

#[utoipa::path(
    get, path = "/secrets/{name}", operation_id = "getSecret", tag = "secrets", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 200, body = Secret), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Secret>, ApiError> {
    let name = path.text("name")?;
    let (_, secret) = find_by_name(&requester, name).await?.ok_or_else(|| not_found(name))?;
    Ok(Json(to_dto(secret)))
}

/// Creates or replaces a secret. The new value applies from each sandbox's next request.
#[utoipa::path(
    put, path = "/secrets/{name}", operation_id = "setSecret", tag = "secrets", security(("bearer" = [])),
    params(("name" = String, Path), ("If-None-Match" = Option<String>, Header, description = "* creates the secret only if it does not exist")),
    request_body = PutSecret,
    responses((status = 200, body = Secret), (status = 201, body = Secret), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn put(
    requester: Requester,
    path: PathParams,
    headers: HeaderMap,
    Body(body): Body<PutSecret>,
) -> Result<(StatusCode, Json<Secret>), ApiError> {
    let name = secret_name(path.text("name")?.to_owned())?;
    let PutSecret { value, allowed_domains, description } = body;
    let hosts = allowed_domains.unwrap_or_default();
    if hosts.is_empty() {
        return Err(ApiError::Invalid(
            "allowed_domains must list the hosts that may receive the value, or \"*\"".to_owned(),
        ));
    }
    let secret =
        parse_spec(UpdateSecret { value: Some(value), description, hosts: Some(hosts), everywhere: None })?;
    let before = find_by_name(&requester, &name).await?;
    if before.is_some() && headers.get(IF_NONE_MATCH).is_some_and(|tag| tag == "*") {
        return Err(ApiError::Coded {
            status: StatusCode::PRECONDITION_FAILED,
            code: "SECRET_ALREADY_EXISTS",
            message: format!("a secret named {name} already exists"),
        });
    }
    let (status, (_, record)) = match before {
        Some((secret_id, _)) => {
            (StatusCode::OK, requester.perform(catalogue::UpdateSecret { secret_id, secret }).await?)
        }
        None => (StatusCode::CREATED, requester.perform(catalogue::CreateSecret { name, secret }).await?),
    };
    Ok((status, Json(to_dto(record))))
}

#[utoipa::path(
    delete, path = "/secrets/{name}", operation_id = "deleteSecret", tag = "secrets", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 204), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let name = path.text("name")?;
    let (secret_id, _) = find_by_name(&requester, name).await?.ok_or_else(|| not_found(name))?;
    requester.perform(catalogue::DeleteSecret { secret_id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn find_by_name(requester: &Requester, name: &str) -> Result<Option<(Uuid, SecretRecord)>, ApiError> {
    Ok(requester
        .perform(catalogue::ListSecrets {})
        .await?
        .into_iter()
        .find(|(_, secret)| secret.name == name))
}

fn not_found(name: &str) -> ApiError {
    ApiError::NotFound(format!("Secret {name} not found"))
}

fn to_dto(secret: SecretRecord) -> Secret {
    let SecretRecord { name, description, hosts, header_rules_only, created_at_ms, updated_at_ms, .. } =
        secret;
    Secret {
        cursor: name.clone(),
        name,
        kind: "value",
        description: description.unwrap_or_default(),
        allowed_domains: if hosts.is_empty() && !header_rules_only {
            vec![ANY_HOST.to_owned()]
        } else {
            hosts
        },
        created_at: Timestamp(created_at_ms),
        updated_at: Timestamp(updated_at_ms),
    }
}

#[utoipa::path(
    get, path = "/sandboxes/{id}/secrets", operation_id = "getSandboxSecrets", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = SandboxSecrets), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list_attached(requester: Requester, path: PathParams) -> Result<Response, ApiError> {
    let view = requester.perform(ops::Get { sandbox: sandboxes::id_param(&path)? }).await?;
    attached_response(&requester, &view).await
}

/// Replaces all secrets of a sandbox. The environment variables apply only to new processes.
#[utoipa::path(
    put, path = "/sandboxes/{id}/secrets", operation_id = "setSandboxSecrets", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path), ("If-Match" = String, Header)), request_body = SetSandboxSecrets,
    responses((status = 202, body = SandboxSecrets), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn replace_attached(
    requester: Requester,
    path: PathParams,
    headers: HeaderMap,
    Body(SetSandboxSecrets { secrets }): Body<SetSandboxSecrets>,
) -> Result<Response, ApiError> {
    let sandbox = sandboxes::id_param(&path)?;
    let secrets = checked(vec![by_variable(secrets)])?;
    let before = requester.perform(ops::Get { sandbox: sandbox.clone() }).await?;
    let current = before.record.spec.secrets.clone();
    let precondition =
        Precondition::check(&headers, revision(&current.to_stored()), "STALE_SECRETS_REVISION")?;
    let set = ops::SetSecrets {
        sandbox,
        secrets: secrets.into(),
        header_rules: Vec::new(),
        expected: precondition.expected(current),
    };
    let view = requester.perform(set).await.map_err(|error| precondition.map_conflict(error))?;
    Ok((StatusCode::ACCEPTED, attached_response(&requester, &view).await?).into_response())
}

async fn attached_response(requester: &Requester, view: &SandboxView) -> Result<Response, ApiError> {
    let attached = &view.record.spec.secrets;
    let names: BTreeMap<Uuid, String> = match attached.is_empty() {
        true => BTreeMap::new(),
        false => {
            let all = requester.perform(catalogue::ListSecrets {}).await?;
            all.into_iter().map(|(id, secret)| (id, secret.name)).collect()
        }
    };
    // Skip secrets that have since been deleted.
    let bindings: Vec<SecretBinding> = attached
        .variables
        .iter()
        .filter_map(|(env, id)| Some(SecretBinding { name: names.get(id)?.clone(), env: env.clone() }))
        .collect();
    let revision = revision(&attached.to_stored());
    let response = SandboxSecrets {
        secrets: bindings.iter().map(|binding| binding.name.clone()).collect(),
        bindings,
        desired_revision: revision,
        applied_revision: revision,
        status: "applied",
    };
    Ok(([(ETAG, etag(revision))], Json(response)).into_response())
}
