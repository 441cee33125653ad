//! Snapshots named `{template}.e2b-{build ID}`, which are the versions of an E2B template. Every API can create them.

use atoll_api::permissions::Permission;
use uuid::Uuid;

use super::auth::Requester;
use super::errors::ApiError;

pub const VERSION_SEPARATOR: &str = ".e2b-";

/// Returns the template that the snapshot is a version of.
pub fn versioned_template(snapshot: &str) -> Option<&str> {
    let (template, build) = snapshot.rsplit_once(VERSION_SEPARATOR)?;
    build.parse::<Uuid>().is_ok().then_some(template)
}

/// Checks that the caller may save a sandbox under this name. A new version replaces its template for the whole
/// organization, so `write:sandboxes` is not enough.
pub fn authorize_snapshot_name(requester: &Requester, snapshot: &str) -> Result<(), ApiError> {
    if versioned_template(snapshot).is_some() && !requester.caller.has_permission(Permission::WriteSnapshots)
    {
        return Err(ApiError::MissingPermission(Permission::WriteSnapshots.name().to_owned()));
    }
    Ok(())
}
