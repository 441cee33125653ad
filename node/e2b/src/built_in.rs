//! E2B's default templates.
//!
//! Each has a built-in snapshot. If that of `base` is missing, its sandboxes are created from a Dockerfile that
//! extends the default snapshot. The control plane builds a Dockerfile once, however many requests ask for it, and
//! names the result after its content. No client can therefore substitute other files.

use atoll_consensus::state::cluster::SnapshotState;
use atoll_ops::catalogue as ops;
use atoll_rest::RestState;
use atoll_rest::adapter::{ApiError, Requester};

use crate::templates::without_default_tag;
use crate::versions::Version;

pub(crate) const BASE: &str = "base";
const BASE_SNAPSHOT: &str = "atoll-e2b";
/// Unlike the other names, this one is not reserved, because organizations may already have such a template.
pub(crate) const DESKTOP: &str = "desktop";
/// Each template and its snapshot.
const TEMPLATES: [(&str, &str); 2] =
    [(BASE, BASE_SNAPSHOT), ("code-interpreter-v1", "atoll-e2b-interpreter")];

pub(crate) fn snapshot_of(template: &str) -> Option<&'static str> {
    let found = TEMPLATES.into_iter().find(|(name, _)| *name == without_default_tag(template));
    found.map(|(_, snapshot)| snapshot)
}

pub(crate) fn template_of(snapshot: &str) -> Option<&'static str> {
    TEMPLATES.into_iter().find(|(_, name)| *name == snapshot).map(|(template, _)| template)
}

/// Fails if a request would change a default template.
pub(crate) fn reject(template: &str) -> Result<(), ApiError> {
    match snapshot_of(template) {
        Some(_) => {
            Err(ApiError::Invalid(format!("the template {template} is built in; choose another name")))
        }
        None => Ok(()),
    }
}

/// Returns the default snapshot if `template` is `base` and has to be derived from it. Reads this node's replica.
pub(crate) async fn stand_in(
    state: &RestState,
    requester: &Requester,
    template: &str,
) -> Result<Option<Version>, ApiError> {
    if without_default_tag(template) != BASE {
        return Ok(None);
    }
    // A deactivated snapshot is meant to stop new sandboxes.
    let is_ready = |own: Version| own.is_active() || own.record.state == SnapshotState::Inactive;
    if find(requester, BASE_SNAPSHOT).await?.is_some_and(is_ready) {
        return Ok(None);
    }
    Ok(find(requester, &state.settings.default_snapshot).await?.filter(is_unrestricted))
}

/// A build does not inherit the restrictions of its base, so it must not stand in for a snapshot that has any.
fn is_unrestricted(version: &Version) -> bool {
    let record = &version.record;
    version.is_active()
        && record.isolation.is_default()
        && record.egress.is_none()
        && record.regions.is_empty()
        && record.allow_sudo
}

async fn find(requester: &Requester, snapshot: &str) -> Result<Option<Version>, ApiError> {
    let found =
        requester.perform(ops::FindSnapshots { prefix: snapshot.to_owned(), allow_stale: true }).await?;
    Ok(found.into_iter().find(|(name, _)| name == snapshot).map(Version::new))
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{ImageRef, SnapshotId};
    use atoll_api::isolation::Isolation;
    use atoll_common::config::DEFAULT_RESOURCES;
    use atoll_consensus::state::cluster::SnapshotRecord;

    use super::*;

    #[test]
    fn base_is_not_derived_from_a_restricted_snapshot() {
        let open = || {
            SnapshotRecord::preloaded(
                SnapshotId(uuid::Uuid::nil()),
                ImageRef::default(),
                DEFAULT_RESOURCES,
                0,
            )
        };
        let is_usable = |record| is_unrestricted(&Version::new(("atoll-base".to_owned(), record)));

        assert!(is_usable(open()));
        assert!(!is_usable(SnapshotRecord { isolation: Isolation::Gvisor, ..open() }));
        assert!(!is_usable(SnapshotRecord { regions: vec!["eu".parse().unwrap()], ..open() }));
        assert!(!is_usable(SnapshotRecord { allow_sudo: false, ..open() }));
    }
}
