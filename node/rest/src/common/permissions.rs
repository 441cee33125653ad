//! Maps routes to required permissions. Administrator access is checked by the operations themselves.

use atoll_api::access::Caller;
use atoll_api::permissions::Permission;
use http::Method;

use super::errors::ApiError;

/// Returns the permissions of which the caller needs at least one, or an empty slice if any key is allowed.
/// `path` is the route template, such as `/api/sandbox/{sandboxIdOrName}`.
fn required_permissions(method: &Method, path: &str) -> &'static [Permission] {
    use Permission::*;
    let path = path.strip_prefix("/api/").unwrap_or(path);
    let (path, is_v2) = path.strip_prefix("v2/").map_or((path, false), |path| (path, true));
    let (resource, rest) = path.split_once('/').unwrap_or((path, ""));
    let resource = if is_v2 { v1_resource_name(resource) } else { resource };
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    match resource {
        // These reads return credentials for accessing a sandbox or pushing images.
        "sandbox" if is_read && (rest.ends_with("signing-key") || rest.ends_with("preview-url")) => {
            &[WriteSandboxes]
        }
        // These reads reveal which secrets are in use, and program output.
        "sandbox" if is_v2 && is_read && (rest.ends_with("/secrets") || rest.ends_with("/logs")) => {
            &[WriteSandboxes]
        }
        // Reading services reveals their variables and output.
        "sandbox" if rest.contains("/services") => &[WriteSandboxes],
        // The egress log reveals what programs in the sandbox do.
        "sandbox" if rest.ends_with("/egress-log") => &[WriteSandboxes],
        // The list of SSH tokens reveals who has access.
        "sandbox" if rest.ends_with("/ssh-access") => &[WriteSandboxes],
        // A diff reveals the names and contents of files.
        "sandbox" if rest.ends_with("/diff") => &[WriteSandboxes],
        "docker-registry" | "object-storage" if rest.ends_with("push-access") => UPLOAD,
        "audit" if rest != "scenarios" => &[ReadAuditLogs],
        "api-keys" if rest == "current" => &[],
        "api-keys" => &[ManageApiKeys],
        // The member list reveals API key names.
        "organizations" if rest.ends_with("/users") => &[ManageApiKeys],
        "organizations" if *method == Method::DELETE && !rest.contains('/') => &[DeleteSandboxes],
        "volumes" if is_read => &[ReadVolumes],
        "volumes" if *method == Method::DELETE => &[DeleteVolumes],
        "volumes" => &[WriteVolumes],
        "secret" => &[ManageSecrets],
        "runners" if is_read => &[ReadRunners],
        "runners" if *method == Method::DELETE => &[DeleteRunners],
        "runners" => &[WriteRunners],
        _ if is_read => &[],
        "sandbox" if *method == Method::DELETE && !rest.contains('/') => &[DeleteSandboxes],
        "sandbox" | "warm-pools" | "domains" => &[WriteSandboxes],
        "snapshots" if *method == Method::DELETE => &[DeleteSnapshots],
        "snapshots" => &[WriteSnapshots],
        "docker-registry" if *method == Method::DELETE => &[DeleteRegistries],
        "docker-registry" => &[WriteRegistries],
        _ => &[],
    }
}

/// Either permission allows pushing an image or uploading a build context.
pub(crate) const UPLOAD: &[Permission] = &[Permission::WriteSnapshots, Permission::WriteSandboxes];

/// Maps a v2 resource name to its v1 name.
fn v1_resource_name(resource: &str) -> &str {
    match resource {
        "sandboxes" => "sandbox",
        "images" | "build-contexts" => "snapshots",
        "secrets" => "secret",
        "registries" => "docker-registry",
        other => other,
    }
}

pub(crate) fn check(caller: &Caller, method: &Method, path: &str) -> Result<(), ApiError> {
    let required = required_permissions(method, path);
    if required.is_empty() || required.iter().any(|permission| caller.has_permission(*permission)) {
        return Ok(());
    }
    let names: Vec<&str> = required.iter().map(|permission| permission.name()).collect();
    Err(ApiError::MissingPermission(names.join(" or ")))
}
