//! Authentication with a sandbox token instead of an API key. The token can grant stopping, pausing or
//! deleting its sandbox.

use atoll_api::access::Caller;
use atoll_api::ids::{SandboxId, UserId};
use atoll_api::permissions::Permission;
use atoll_api::sandbox_token::{Operation, SandboxToken};
use atoll_common::clock::now_ms;
use atoll_mesh::dial::{DirectoryError, verify_signed};
use http::Method;
use uuid::Uuid;

use super::errors::ApiError;
use crate::RestState;

/// Logged in place of an API key name.
const TOKEN_KEY_NAME: &str = "a sandbox's token";

fn required_operation(method: &Method, route: &str) -> Option<Operation> {
    match (method, route) {
        (&Method::POST, "/api/v2/sandboxes/{id}/stop") => Some(Operation::Stop),
        (&Method::POST, "/api/v2/sandboxes/{id}/pause") => Some(Operation::Pause),
        (&Method::DELETE, "/api/v2/sandboxes/{id}") => Some(Operation::Delete),
        _ => None,
    }
}

/// Verifies that the token grants this route. `sandbox` is the path parameter.
pub(crate) async fn authenticate(
    state: &RestState,
    token: &SandboxToken,
    method: &Method,
    route: &str,
    sandbox: &str,
) -> Result<Caller, ApiError> {
    const OUT_OF_SCOPE: ApiError =
        ApiError::Forbidden("the token does not grant this operation; use an API key");
    let operation = required_operation(method, route).ok_or(OUT_OF_SCOPE)?;
    let sandbox_id: SandboxId = sandbox.parse().map_err(|_| OUT_OF_SCOPE)?;
    let claims_match = token.unverified_claims_match(sandbox_id, now_ms());
    let secret = (state.signing_secret)();
    let verify = |version| token.verify(&secret, version, sandbox_id);
    let lookup_error = |error| match error {
        DirectoryError::NotFound => ApiError::NotFound(format!("Sandbox {sandbox_id} not found")),
        error => error.into(),
    };
    let facts = state.directory.sandbox(sandbox_id).await.map_err(lookup_error)?;
    let grant =
        verify_signed(state.directory.as_ref(), &facts, claims_match, verify).await.map_err(lookup_error)?;
    const REVOKED: ApiError =
        ApiError::Unauthorized("the token has expired or was revoked, or is another sandbox's");
    let grant = grant.filter(|grant| now_ms() < grant.expires_at_ms()).ok_or(REVOKED)?;
    if !grant.has(operation) {
        return Err(OUT_OF_SCOPE);
    }
    let required =
        if operation == Operation::Delete { Permission::DeleteSandboxes } else { Permission::WriteSandboxes };
    if let Some(issuer) = grant.issuer(facts.organization_id)
        && !state.directory.issuer_may(issuer, &[required]).await
    {
        return Err(REVOKED);
    }
    Ok(Caller {
        organization_id: facts.organization_id,
        user_id: UserId(Uuid::nil()),
        key_name: TOKEN_KEY_NAME.to_owned(),
        permissions: Some([Permission::WriteSandboxes, Permission::DeleteSandboxes].into()),
    })
}
