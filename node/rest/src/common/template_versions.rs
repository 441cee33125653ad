//! Snapshots named `{template}.e2b-{build ID}`, which are the versions of an E2B template. Every API can create them.

use atoll_api::permissions::Permission;
use atoll_common::config::{BASE_SNAPSHOT, EXTRA_SNAPSHOTS};
use atoll_ops::OpError;
use atoll_ops::catalogue::FindSnapshots;
use atoll_store::names::shadowing::snapshot_shadows_image;
use uuid::Uuid;

use super::auth::Requester;
use super::errors::ApiError;

pub const VERSION_SEPARATOR: &str = ".e2b-";

/// Returns the template that the snapshot is a version of.
pub fn versioned_template(snapshot: &str) -> Option<&str> {
    let (template, build) = snapshot.rsplit_once(VERSION_SEPARATOR)?;
    build.parse::<Uuid>().is_ok().then_some(template)
}

/// Checks that the caller may save a sandbox under this name. `write:sandboxes` is not enough if the snapshot would
/// replace an image, a template or a missing built-in snapshot, because that changes the whole organization's new
/// sandboxes.
pub async fn authorize_snapshot_name(requester: &Requester, snapshot: &str) -> Result<(), ApiError> {
    if requester.caller.has_permission(Permission::WriteSnapshots) {
        return Ok(());
    }
    if snapshot_shadows_image(snapshot) {
        return Err(ApiError::Op(OpError::Forbidden(format!(
            "a snapshot named {snapshot} would replace that image for the whole organization; choose another \
             name, or use an API key with the permission {}",
            Permission::WriteSnapshots
        ))));
    }
    let is_built_in = snapshot == BASE_SNAPSHOT
        || snapshot == requester.state.settings.default_snapshot
        || EXTRA_SNAPSHOTS.contains(&snapshot);
    if is_built_in || versioned_template(snapshot).is_some() || is_template(requester, snapshot).await? {
        return Err(ApiError::MissingPermission(Permission::WriteSnapshots.name().to_owned()));
    }
    Ok(())
}

/// Returns whether `name` is that of a template with builds, with any tag or none.
async fn is_template(requester: &Requester, name: &str) -> Result<bool, ApiError> {
    let name = without_tag(name);
    let snapshots = requester.perform(FindSnapshots { prefix: name.to_owned(), allow_stale: false }).await?;
    Ok(snapshots.iter().any(|(snapshot, _)| versioned_template(snapshot).map(without_tag) == Some(name)))
}

fn without_tag(template: &str) -> &str {
    template.split_once(':').map_or(template, |(name, _)| name)
}
