//! Keeps a saved sandbox from taking the name of an image that its organization builds on.

use atoll_api::access::Caller;
use atoll_api::permissions::Permission;
use atoll_consensus::state::cluster::{ClusterState, SnapshotSource, SnapshotState};
use atoll_images::build::base_image;
use atoll_images::store::Reference;
use atoll_ops::OpError;

/// Requires `write:snapshots` if one of the organization's snapshots or builds is based on an image with this name.
/// `FROM` prefers a snapshot to an image.
pub(super) fn authorize_name(state: &ClusterState, caller: &Caller, name: &str) -> Result<(), OpError> {
    if caller.has_permission(Permission::WriteSnapshots) {
        return Ok(());
    }
    let Ok(image) = name.parse::<Reference>() else { return Ok(()) };
    let is_same = |base: &str| base.parse::<Reference>().is_ok_and(|base| base == image);
    let untagged = name.split_once(':').map_or(name, |(untagged, _)| untagged);
    // A failed build does not show that the image exists.
    let mut usable = state
        .snapshots_of(caller.organization_id)
        .filter(|(_, snapshot)| matches!(snapshot.state, SnapshotState::Active | SnapshotState::Inactive));
    let is_base = usable.any(|(_, snapshot)| match &snapshot.source {
        SnapshotSource::Image { name: base } => is_same(base),
        SnapshotSource::Build { dockerfile, .. } => {
            dockerfile.contains(untagged)
                && base_image(dockerfile).ok().flatten().is_some_and(|base| is_same(&base))
        }
        SnapshotSource::Given | SnapshotSource::Sandbox { .. } => false,
    });
    if is_base {
        return Err(OpError::Forbidden(format!(
            "the organization has snapshots or builds that are based on {name}; choose another name, or use an \
             API key with the permission {}",
            Permission::WriteSnapshots
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{OrganizationId, SnapshotId};
    use atoll_api::sandbox::Resources;
    use atoll_consensus::state::cluster::SnapshotRecord;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn name_of_a_base_image_requires_write_snapshots() {
        let own = OrganizationId(Uuid::from_u128(1));
        let build = |base: &str| SnapshotSource::Build {
            dockerfile: format!("FROM {base}\n"),
            context_hashes: Vec::new(),
        };
        let mut cluster = ClusterState::default();
        for (name, source, state) in [
            (
                "pulled",
                SnapshotSource::Image { name: "docker.io/nvidia/cuda:12".into() },
                SnapshotState::Active,
            ),
            ("built", build("team/app"), SnapshotState::Active),
            ("failed", build("mine"), SnapshotState::BuildFailed { reason: "no such image".into() }),
        ] {
            let pending =
                SnapshotRecord::pending(SnapshotId(Uuid::nil()), own, source, Resources::default(), 0);
            cluster
                .own_snapshots
                .entry(own)
                .or_default()
                .insert(name.to_owned(), SnapshotRecord { state, ..pending });
        }
        let allows = |organization_id: OrganizationId, permission: Permission, name: &str| {
            let caller =
                Caller { organization_id, permissions: Some([permission].into()), ..Caller::anonymous() };
            authorize_name(&cluster, &caller, name).is_ok()
        };

        for name in ["nvidia/cuda:12", "team/app", "team/app:latest"] {
            assert!(!allows(own, Permission::WriteSandboxes, name), "{name}");
            assert!(allows(own, Permission::WriteSnapshots, name), "{name}");
            assert!(allows(OrganizationId(Uuid::from_u128(2)), Permission::WriteSandboxes, name), "{name}");
        }
        for name in ["mine", "team/app:2", "app", "Team"] {
            assert!(allows(own, Permission::WriteSandboxes, name), "{name}");
        }
    }
}
