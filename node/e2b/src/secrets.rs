//! Secrets. They are Atoll's own, and clients address them by ID or by name. This API has no hosts, so its secrets
//! reach only the domains of the header rules that refer to them.

use std::collections::BTreeMap;

use atoll_api_rest::{Timestamp, UpdateSecret};
use atoll_consensus::state::cluster::SecretRecord;
use atoll_ops::{SecretSpec, catalogue as ops};
use atoll_rest::adapter::{ApiError, Body, PathParams, QueryParams, Requester, secret_name, secret_spec};
use axum::Json;
use axum::response::Response;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::protocol;

const METADATA_ENTRIES_MAX: usize = 32;
const METADATA_BYTES_MAX: usize = 8 * 1024;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SecretRequest {
    name: String,
    value: String,
    metadata: Option<BTreeMap<String, String>>,
    randomized_placeholder: Option<bool>,
}

impl SecretRequest {
    fn into_spec(self) -> Result<SecretSpec, ApiError> {
        // It promises that the name does not suffice to use the secret, but Atoll attaches secrets by name.
        if self.randomized_placeholder == Some(true) {
            return Err(ApiError::Unsupported("randomizedPlaceholder".to_owned()));
        }
        let sizes: Vec<usize> =
            self.metadata.iter().flatten().map(|(key, value)| key.len() + value.len()).collect();
        if sizes.len() > METADATA_ENTRIES_MAX || sizes.iter().sum::<usize>() > METADATA_BYTES_MAX {
            return Err(ApiError::Invalid(format!(
                "metadata can have at most {METADATA_ENTRIES_MAX} entries and {METADATA_BYTES_MAX} bytes"
            )));
        }
        let spec = secret_spec(UpdateSecret { value: Some(self.value), ..UpdateSecret::default() })?;
        Ok(SecretSpec { metadata: self.metadata, ..spec })
    }
}

pub(crate) async fn create(
    requester: Requester,
    Body(request): Body<SecretRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let name = secret_name(request.name.to_ascii_lowercase())?;
    let create = ops::CreateSecret { name, secret: request.into_spec()? };
    Ok((StatusCode::CREATED, Json(present(requester.perform(create).await?))))
}

pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let all = requester.perform(ops::ListSecrets {}).await?;
    protocol::page_of(
        all.into_iter().map(|secret| (secret.1.name.clone(), present(secret))).collect(),
        &queries,
    )
}

pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Value>, ApiError> {
    Ok(Json(present(find(&requester, &path).await?)))
}

pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(request): Body<SecretRequest>,
) -> Result<Json<Value>, ApiError> {
    let secret = request.into_spec()?;
    let (secret_id, _) = find(&requester, &path).await?;
    Ok(Json(present(requester.perform(ops::UpdateSecret { secret_id, secret }).await?)))
}

pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let (secret_id, _) = find(&requester, &path).await?;
    requester.perform(ops::DeleteSecret { secret_id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// This API stores names in lowercase, but the others do not, so an exact match comes first.
async fn find(requester: &Requester, path: &PathParams) -> Result<(Uuid, SecretRecord), ApiError> {
    let wanted = path.text("secretId")?;
    let all = requester.perform(ops::ListSecrets {}).await?;
    let lookup =
        |text: &str| all.iter().find(|(id, secret)| secret.name == text || id.to_string() == text).cloned();
    let found = lookup(wanted).or_else(|| lookup(&wanted.to_ascii_lowercase()));
    found.ok_or_else(|| ApiError::NotFound(format!("Secret {wanted} not found")))
}

fn present((id, secret): (Uuid, SecretRecord)) -> Value {
    json!({
        "secretID": id,
        "name": secret.name,
        "currentVersion": secret.version.unwrap_or(1),
        "metadata": secret.metadata,
        "createdAt": Timestamp(secret.created_at_ms),
        "updatedAt": Timestamp(secret.updated_at_ms),
        "randomizedPlaceholder": false,
        "placeholder": format!("${{e2b.secrets.{}}}", secret.name),
    })
}
