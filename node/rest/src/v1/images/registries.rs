//! The registries that an organization's images are pulled from. Passwords can be set but never read.

use atoll_api_rest::{
    CreateDockerRegistry, DockerRegistry, ErrorBody, RegistryType, Timestamp, UpdateDockerRegistry,
};
use atoll_consensus::state::cluster::RegistryRecord;
use atoll_ops::{Password, RegistrySpec, TypedOp, catalogue as ops};
use axum::Json;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

const NAME_CHARS_MAX: usize = 128;
const URL_CHARS_MAX: usize = 255;
const USERNAME_CHARS_MAX: usize = 255;
/// Large, because some cloud registries use signed tokens as passwords.
const PASSWORD_BYTES_MAX: usize = 16 * 1024;
const PROJECT_CHARS_MAX: usize = 255;
/// Docker Hub's host in image references. `HUB_HOSTS` lists its aliases in URLs.
const HUB: &str = "docker.io";
const HUB_HOSTS: [&str; 5] =
    ["docker.io", "index.docker.io", "registry-1.docker.io", "registry.hub.docker.com", "hub.docker.com"];

#[utoipa::path(
    post, path = "/docker-registry", operation_id = "createRegistry", tag = "docker-registry", security(("bearer" = [])),
    request_body = CreateDockerRegistry,
    responses((status = 201, body = DockerRegistry), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(body): Body<CreateDockerRegistry>,
) -> Result<(StatusCode, Json<DockerRegistry>), ApiError> {
    let CreateDockerRegistry { name, url, username, password, project } = body;
    let request = parse_spec(name, url, username, Some(password), project)?;
    Ok((StatusCode::CREATED, perform_and_present(&requester, ops::CreateRegistry(request)).await?))
}

#[utoipa::path(
    get, path = "/docker-registry", operation_id = "listRegistries", tag = "docker-registry", security(("bearer" = [])),
    responses((status = 200, body = [DockerRegistry]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<DockerRegistry>>, ApiError> {
    let mut all = requester.perform(ops::ListRegistries {}).await?;
    all.sort_by(|(_, a), (_, b)| (a.created_at_ms, &a.name).cmp(&(b.created_at_ms, &b.name)));
    Ok(Json(all.into_iter().map(present).collect()))
}

#[utoipa::path(
    get, path = "/docker-registry/{id}", operation_id = "getRegistry", tag = "docker-registry", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = DockerRegistry), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<DockerRegistry>, ApiError> {
    perform_and_present(&requester, ops::GetRegistry { registry_id: registry_id(&path)? }).await
}

#[utoipa::path(
    patch, path = "/docker-registry/{id}", operation_id = "updateRegistry", tag = "docker-registry", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = UpdateDockerRegistry,
    responses((status = 200, body = DockerRegistry), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateDockerRegistry>,
) -> Result<Json<DockerRegistry>, ApiError> {
    let UpdateDockerRegistry { name, url, username, password, project } = body;
    let registry = parse_spec(name, url, username, password, project)?;
    perform_and_present(&requester, ops::UpdateRegistry { registry_id: registry_id(&path)?, registry }).await
}

#[utoipa::path(
    delete, path = "/docker-registry/{id}", operation_id = "deleteRegistry", tag = "docker-registry", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteRegistry { registry_id: registry_id(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn perform_and_present(
    requester: &Requester,
    op: impl TypedOp<Response = (uuid::Uuid, RegistryRecord)>,
) -> Result<Json<DockerRegistry>, ApiError> {
    Ok(Json(present(requester.perform(op).await?)))
}

fn present((id, registry): (uuid::Uuid, RegistryRecord)) -> DockerRegistry {
    let RegistryRecord { name, url, username, project, created_at_ms, updated_at_ms, .. } = registry;
    DockerRegistry {
        id,
        name,
        url,
        username,
        project,
        registry_type: RegistryType::Organization,
        created_at: Timestamp(created_at_ms),
        updated_at: Timestamp(updated_at_ms),
    }
}

fn registry_id(path: &PathParams) -> Result<uuid::Uuid, ApiError> {
    path.text("id")?.parse().map_err(|_| not_found())
}

fn not_found() -> ApiError {
    ApiError::NotFound("registry not found".to_owned())
}

pub(crate) fn parse_spec(
    name: String,
    url: String,
    username: String,
    password: Option<String>,
    project: Option<String>,
) -> Result<RegistrySpec, ApiError> {
    let host = registry_host(&url)?;
    let password = match password {
        Some(password) if password.is_empty() || password.len() > PASSWORD_BYTES_MAX => {
            return Err(ApiError::Invalid(format!("password must be 1 to {PASSWORD_BYTES_MAX} bytes")));
        }
        password => password.map(Password),
    };
    // Basic authentication splits the credentials at the first colon.
    let username = validate_text("username", username, 1..=USERNAME_CHARS_MAX)?;
    if username.contains(':') {
        return Err(ApiError::Invalid("username must not contain ':'".to_owned()));
    }
    Ok(RegistrySpec {
        name: validate_text("name", name, 1..=NAME_CHARS_MAX)?,
        url,
        host,
        username,
        password,
        project: project
            .map(|project| validate_text("project", project, 0..=PROJECT_CHARS_MAX))
            .transpose()?,
    })
}

fn validate_text(
    field: &str,
    text: String,
    chars: std::ops::RangeInclusive<usize>,
) -> Result<String, ApiError> {
    if chars.contains(&text.chars().count()) && !text.chars().any(char::is_control) {
        return Ok(text);
    }
    let (min, max) = (chars.start(), chars.end());
    Err(ApiError::Invalid(format!(
        "{field} must be {min} to {max} characters, none of them control characters"
    )))
}

/// Converts a URL such as `https://ghcr.io/` or `https://index.docker.io/v1/` to the host used in image
/// references.
fn registry_host(url: &str) -> Result<String, ApiError> {
    let invalid = || ApiError::Invalid("url must be that of a registry: https://host[:port]".to_owned());
    if url.is_empty() || url.chars().count() > URL_CHARS_MAX {
        return Err(invalid());
    }
    let (scheme, rest) = url.split_once("://").map_or((None, url), |(scheme, rest)| (Some(scheme), rest));
    let host = rest.split('/').next().unwrap_or_default().to_ascii_lowercase();
    // A host that cannot be part of an image's name would never match.
    let parsed = format!("{host}/a:1").parse::<atoll_images::store::Reference>();
    let is_host = parsed.is_ok_and(|reference| reference.repository == "a" && reference.host == host)
        || HUB_HOSTS.contains(&host.as_str());
    if !is_host {
        return Err(invalid());
    }
    let name = host.rsplit_once(':').map_or(host.as_str(), |(name, _)| name);
    let is_loopback = name == "localhost"
        || name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    match scheme {
        None | Some("https") => {}
        Some("http") if is_loopback => {}
        Some(_) => {
            return Err(ApiError::Invalid(
                "url must begin with https://, because registries require TLS".to_owned(),
            ));
        }
    }
    Ok(if HUB_HOSTS.contains(&host.as_str()) { HUB.to_owned() } else { host })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_maps_to_image_reference_host() {
        for (url, host) in [
            ("https://registry.hub.docker.com", "docker.io"),
            ("https://index.docker.io/v1/", "docker.io"),
            ("docker.io", "docker.io"),
            ("https://ghcr.io/", "ghcr.io"),
            ("GHCR.io", "ghcr.io"),
            ("https://r.example:5000/v2/", "r.example:5000"),
            ("http://127.0.0.1:5000", "127.0.0.1:5000"),
            ("http://localhost:5000", "localhost:5000"),
            ("[::1]:5000", "[::1]:5000"),
        ] {
            assert_eq!(registry_host(url).unwrap(), host, "{url}");
        }
        for url in [
            "",
            "https://",
            "http://r.example",
            "ftp://r.example",
            "a b.c",
            "u@r.example",
            "r",
            "r.example:x",
        ] {
            assert!(registry_host(url).is_err(), "{url}");
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        let parse_spec = |name: &str, username: &str, password: Option<&str>| {
            let password = password.map(str::to_owned);
            super::parse_spec(name.into(), "ghcr.io".into(), username.into(), password, None)
        };
        assert!(parse_spec("a", "u", Some("p")).is_ok() && parse_spec("a", "u", None).is_ok());
        for (name, username, password, needle) in [
            ("", "u", Some("p"), "name"),
            ("a\n", "u", Some("p"), "name"),
            ("a", "", Some("p"), "username"),
            ("a", "u:v", Some("p"), "username"),
            ("a", "u", Some(""), "password"),
        ] {
            let error = parse_spec(name, username, password).unwrap_err();
            assert!(matches!(&error, ApiError::Invalid(text) if text.starts_with(needle)), "{error}");
        }
    }
}
