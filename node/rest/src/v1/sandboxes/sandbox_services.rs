//! A sandbox's services: supervised commands that return whenever the sandbox starts.

use atoll_api::services::{Service, ServiceLogs, ServiceSpec, WAIT_SECONDS_MAX};
use atoll_api_rest::ErrorBody;
use atoll_ops::{SandboxReference, regional as ops};
use axum::Json;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};

/// Lists a sandbox's services. Services from files are included only while the sandbox runs.
///
/// An ignored file in the services directory appears as a failed service whose name is the file's path.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/services", operation_id = "listServices", tag = "services", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = [Service]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester, path: PathParams) -> Result<Json<Vec<Service>>, ApiError> {
    Ok(Json(requester.perform(ops::ListServices { sandbox: path.sandbox()? }).await?))
}

/// Returns a service and its state.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/services/{name}", operation_id = "getService", tag = "services", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("name" = String, Path),
        ("wait" = Option<u32>, Query, description = "seconds, up to 20, to wait until the service is ready, exits or fails")),
    responses((status = 200, body = Service), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(
    requester: Requester,
    path: PathParams,
    query: QueryParams,
) -> Result<Json<Service>, ApiError> {
    let (sandbox, name) = target(&path)?;
    let wait_s = query.number("wait", 0..=WAIT_SECONDS_MAX.into())?.unwrap_or(0) as u32;
    Ok(Json(requester.perform(ops::GetService { sandbox, name, wait_s }).await?))
}

/// Declares or replaces a service.
///
/// The declaration is replicated before the response. Repeating it does not restart the service.
#[utoipa::path(
    put, path = "/sandbox/{sandboxIdOrName}/services/{name}", operation_id = "setService", tag = "services", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("name" = String, Path)), request_body = ServiceSpec,
    responses((status = 200, body = Service), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set(
    requester: Requester,
    path: PathParams,
    Body(spec): Body<ServiceSpec>,
) -> Result<Json<Service>, ApiError> {
    let (sandbox, name) = target(&path)?;
    Ok(Json(requester.perform(ops::SetService { sandbox, name, spec }).await?))
}

/// Stops a service and removes its declaration.
#[utoipa::path(
    delete, path = "/sandbox/{sandboxIdOrName}/services/{name}", operation_id = "deleteService", tag = "services", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let (sandbox, name) = target(&path)?;
    requester.perform(ops::DeleteService { sandbox, name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Restarts a service, after rereading its file if it has one.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/services/{name}/restart", operation_id = "restartService", tag = "services", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = Service), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn restart(requester: Requester, path: PathParams) -> Result<Json<Service>, ApiError> {
    let (sandbox, name) = target(&path)?;
    Ok(Json(requester.perform(ops::RestartService { sandbox, name }).await?))
}

/// Returns a service's recent output.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/services/{name}/logs", operation_id = "getServiceLogs", tag = "services", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("name" = String, Path),
        ("offset" = Option<u64>, Query, description = "the `nextOffset` of the previous response"),
        ("timestamps" = Option<bool>, Query, description = "whether each line starts with its time")),
    responses((status = 200, body = ServiceLogs), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn logs(
    requester: Requester,
    path: PathParams,
    query: QueryParams,
) -> Result<Json<ServiceLogs>, ApiError> {
    let (sandbox, name) = target(&path)?;
    let offset = query.number("offset", 0..=i64::MAX)?.unwrap_or(0) as u64;
    let timestamps = query.flag("timestamps")?.unwrap_or(false);
    Ok(Json(requester.perform(ops::GetServiceLogs { sandbox, name, offset, timestamps }).await?))
}

fn target(path: &PathParams) -> Result<(SandboxReference, String), ApiError> {
    Ok((path.sandbox()?, path.text("name")?.to_owned()))
}
