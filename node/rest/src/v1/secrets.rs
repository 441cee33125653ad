//! Secrets are write-only. Sandboxes see placeholders, which their nodes replace in outbound requests.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use atoll_api::secrets::{ANY_HOST, SecretHost};
use atoll_api_rest::{CreateSecret, ErrorBody, ListSecretsResponse, Secret, Timestamp, UpdateSecret};
use atoll_consensus::state::cluster::SecretRecord;
use atoll_ops::{Password, SecretSpec, catalogue as ops};
use axum::Json;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};

const NAME_CHARS_MAX: usize = 128;
/// Twice the header size limit of common servers.
const VALUE_BYTES_MAX: usize = 16 * 1024;
const DESCRIPTION_CHARS_MAX: usize = 1024;
const HOSTS_MAX: usize = 50;
pub(crate) const SECRETS_PER_SANDBOX_MAX: usize = 50;
const PAGE: RangeInclusive<i64> = 1..=200;
const PAGE_DEFAULT: usize = 100;

#[utoipa::path(
    post, path = "/secret", operation_id = "createSecret", tag = "secret", security(("bearer" = [])),
    request_body = CreateSecret,
    responses((status = 201, body = Secret), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(body): Body<CreateSecret>,
) -> Result<(StatusCode, Json<Secret>), ApiError> {
    let CreateSecret { name, value, description, hosts, everywhere } = body;
    // Daytona's SDKs document that omitted hosts allow any host.
    let hosts = Some(hosts.unwrap_or_default());
    let update = UpdateSecret { value: Some(value), description, hosts, everywhere };
    let op = ops::CreateSecret { name: secret_name(name)?, secret: parse_spec(update)? };
    Ok((StatusCode::CREATED, Json(to_dto(requester.perform(op).await?))))
}

#[utoipa::path(
    get, path = "/secret", operation_id = "listSecrets", tag = "secret", security(("bearer" = [])),
    responses((status = 200, body = [Secret]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<Secret>>, ApiError> {
    let mut all = requester.perform(ops::ListSecrets {}).await?;
    all.sort_by(|(_, a), (_, b)| (a.created_at_ms, &a.name).cmp(&(b.created_at_ms, &b.name)));
    Ok(Json(all.into_iter().map(to_dto).collect()))
}

#[utoipa::path(
    get, path = "/secret/paginated", operation_id = "listSecretsPaginated", tag = "secret", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query), ("limit" = Option<i64>, Query), ("name" = Option<String>, Query),
        ("sort" = Option<String>, Query), ("order" = Option<String>, Query)
    ),
    responses((status = 200, body = ListSecretsResponse), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn page(
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<ListSecretsResponse>, ApiError> {
    let limit = queries.number("limit", PAGE)?;
    let limit = limit.map_or(PAGE_DEFAULT, |limit| limit as usize);
    let key: fn(&SecretRecord) -> String = match queries.text("sort")? {
        None | Some("createdAt") => |secret| format!("{:020}", secret.created_at_ms),
        Some("updatedAt") => |secret| format!("{:020}", secret.updated_at_ms),
        Some("name") => |secret| secret.name.clone(),
        Some(_) => return Err(ApiError::Invalid("sort must be name, createdAt or updatedAt".to_owned())),
    };
    let is_ascending = match queries.text("order")? {
        None | Some("desc") => false,
        Some("asc") => true,
        Some(_) => return Err(ApiError::Invalid("order must be asc or desc".to_owned())),
    };
    let after = queries.text("cursor")?.map(read_cursor).transpose()?;
    let name_filter = queries.text("name")?.unwrap_or_default().to_lowercase();

    let mut all = requester.perform(ops::ListSecrets {}).await?;
    all.retain(|(_, secret)| secret.name.to_lowercase().contains(&name_filter));
    let total = all.len() as u64;
    let mut all: Vec<((String, uuid::Uuid), SecretRecord)> =
        all.into_iter().map(|(id, secret)| ((key(&secret), id), secret)).collect();
    all.sort_by(|(a, _), (b, _)| if is_ascending { a.cmp(b) } else { b.cmp(a) });
    if let Some(after) = after {
        all.retain(|(position, _)| if is_ascending { *position > after } else { *position < after });
    }
    let has_more = all.len() > limit;
    all.truncate(limit);
    let next_cursor = all.last().filter(|_| has_more).map(|(position, _)| write_cursor(position));
    let items = all.into_iter().map(|((_, id), secret)| to_dto((id, secret))).collect();
    Ok(Json(ListSecretsResponse { items, total, next_cursor }))
}

#[utoipa::path(
    get, path = "/secret/{secretId}", operation_id = "getSecret", tag = "secret", security(("bearer" = [])),
    params(("secretId" = String, Path)),
    responses((status = 200, body = Secret), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Secret>, ApiError> {
    Ok(Json(to_dto(requester.perform(ops::GetSecret { secret_id: secret_id(&path)? }).await?)))
}

/// Updates a secret. The change applies from each sandbox's next request.
#[utoipa::path(
    patch, path = "/secret/{secretId}", operation_id = "updateSecret", tag = "secret", security(("bearer" = [])),
    params(("secretId" = String, Path)), request_body = UpdateSecret,
    responses((status = 200, body = Secret), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateSecret>,
) -> Result<Json<Secret>, ApiError> {
    let op = ops::UpdateSecret { secret_id: secret_id(&path)?, secret: parse_spec(body)? };
    Ok(Json(to_dto(requester.perform(op).await?)))
}

/// Deletes a secret. Its placeholder stops working, and new processes no longer get its variable.
#[utoipa::path(
    delete, path = "/secret/{secretId}", operation_id = "deleteSecret", tag = "secret", security(("bearer" = [])),
    params(("secretId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteSecret { secret_id: secret_id(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Merges a list of maps from environment variable to secret name.
pub(crate) fn by_variable(
    entries: Vec<BTreeMap<String, String>>,
) -> Result<BTreeMap<String, String>, ApiError> {
    let mut secrets = BTreeMap::new();
    for (variable, name) in entries.into_iter().flatten() {
        let mut bytes = variable.bytes();
        let is_variable = bytes.next().is_some_and(|first| first.is_ascii_alphabetic() || first == b'_')
            && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_variable || variable.len() > NAME_CHARS_MAX {
            return Err(ApiError::Invalid(format!(
                "secrets: {variable:?} is not a valid variable name: use 1 to {NAME_CHARS_MAX} letters, digits or '_', not beginning with a digit"
            )));
        }
        if secrets.insert(variable.clone(), name).is_some() {
            return Err(ApiError::Invalid(format!("secrets: {variable} is listed twice")));
        }
    }
    if secrets.len() > SECRETS_PER_SANDBOX_MAX {
        return Err(ApiError::Invalid(format!("secrets: at most {SECRETS_PER_SANDBOX_MAX} are allowed")));
    }
    Ok(secrets)
}

fn to_dto((id, secret): (uuid::Uuid, SecretRecord)) -> Secret {
    let SecretRecord {
        name,
        description,
        placeholder,
        hosts,
        header_rules_only,
        everywhere,
        created_at_ms,
        updated_at_ms,
        ..
    } = secret;
    let (created_at, updated_at) = (Timestamp(created_at_ms), Timestamp(updated_at_ms));
    Secret {
        id,
        name,
        description,
        placeholder,
        hosts,
        header_rules_only,
        everywhere,
        created_at,
        updated_at,
    }
}

fn secret_id(path: &PathParams) -> Result<uuid::Uuid, ApiError> {
    let text = path.text("secretId")?;
    text.parse().map_err(|_| ApiError::NotFound(format!("Secret {text} not found")))
}

pub fn secret_name(name: String) -> Result<String, ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let ok = (1..=NAME_CHARS_MAX).contains(&name.len())
        && name.chars().all(is_allowed)
        && !name.starts_with(|c: char| c.is_ascii_digit() || c == '-');
    ok.then_some(name).ok_or_else(|| {
        ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} letters, digits, '-' or '_', and begin with a letter or '_'"
        ))
    })
}

pub fn parse_spec(body: UpdateSecret) -> Result<SecretSpec, ApiError> {
    let UpdateSecret { value, description, hosts, everywhere } = body;
    if value.as_ref().is_some_and(|value| value.is_empty() || value.len() > VALUE_BYTES_MAX) {
        return Err(ApiError::Invalid(format!("value must be 1 to {VALUE_BYTES_MAX} bytes")));
    }
    if description.as_ref().is_some_and(|text| text.chars().count() > DESCRIPTION_CHARS_MAX) {
        return Err(ApiError::Invalid(format!(
            "description must be at most {DESCRIPTION_CHARS_MAX} characters"
        )));
    }
    let host = |host: String| {
        let host: Result<SecretHost, _> = host.trim().parse();
        host.map(|host| host.to_string()).map_err(|error| ApiError::Invalid(format!("hosts: {error}")))
    };
    let hosts = hosts.map(|hosts| if hosts == [ANY_HOST] { Vec::new() } else { hosts });
    let hosts = hosts.map(|hosts| hosts.into_iter().map(host).collect::<Result<Vec<_>, _>>()).transpose()?;
    if hosts.as_ref().is_some_and(|hosts| hosts.len() > HOSTS_MAX) {
        return Err(ApiError::Invalid(format!("hosts: at most {HOSTS_MAX} are allowed")));
    }
    Ok(SecretSpec { value: value.map(Password), description, hosts, everywhere, metadata: None })
}

fn write_cursor((key, id): &(String, uuid::Uuid)) -> String {
    URL_SAFE_NO_PAD.encode(format!("{id}{key}"))
}

fn read_cursor(cursor: &str) -> Result<(String, uuid::Uuid), ApiError> {
    const ID_CHARS: usize = 36;
    let read = || {
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
        let (id, key) = text.split_at_checked(ID_CHARS)?;
        Some((key.to_owned(), id.parse().ok()?))
    };
    read().ok_or_else(|| ApiError::Invalid("cursor must be nextCursor of the previous page".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_secret_is_rejected_with_hint() {
        let value = |value: &str| UpdateSecret { value: Some(value.into()), ..UpdateSecret::default() };
        let host = |host: &str| UpdateSecret { hosts: Some(vec![host.into()]), ..UpdateSecret::default() };
        for (body, needle) in [
            (value(""), "value must be 1 to"),
            (value(&"a".repeat(VALUE_BYTES_MAX + 1)), "value must be 1 to"),
            (host("https://a.org"), "hosts: \"https://a.org\" is not a host such as"),
        ] {
            let error = parse_spec(body).unwrap_err().to_string();
            assert!(error.contains(needle), "{error}");
        }
        for name in ["", "1a", "a b", "a.b"] {
            assert!(secret_name(name.into()).is_err(), "{name}");
        }
    }

    #[test]
    fn secret_variables_must_be_valid_and_unique() {
        let list = |pairs: &[(&str, &str)]| -> Vec<BTreeMap<String, String>> {
            pairs.iter().map(|(variable, name)| [(variable.to_string(), name.to_string())].into()).collect()
        };
        assert_eq!(by_variable(list(&[("A", "x"), ("B", "x")])).unwrap().len(), 2);
        assert!(by_variable(list(&[("A", "x"), ("A", "y")])).is_err());
        assert!(by_variable(list(&[("A=B", "x")])).is_err());
    }
}
