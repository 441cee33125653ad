//! Builds a sandbox's specification from a create request and its snapshot.

use atoll_api::egress::EgressPolicy;
use atoll_api::sandbox::{Egress, Resources, SandboxSpec};
use atoll_consensus::state::cluster::SnapshotRecord;

use crate::CreateSandbox;

pub const AUTO_ARCHIVE_MINUTES: u32 = 7 * 24 * 60;

/// Returns the spec for a create request that specifies only a snapshot.
pub fn default_spec(snapshot_name: String, snapshot: SnapshotRecord) -> SandboxSpec {
    spec_of(&CreateSandbox::default(), snapshot_name, snapshot)
}

pub fn spec_of(create: &CreateSandbox, snapshot_name: String, snapshot: SnapshotRecord) -> SandboxSpec {
    let default = snapshot.default_resources;
    SandboxSpec {
        snapshot: snapshot_name,
        image: snapshot.image,
        user: create.user.clone().unwrap_or(snapshot.default_user),
        env: create.env.clone(),
        entrypoint: snapshot.entrypoint,
        resources: Resources {
            cpu: create.cpu.unwrap_or(default.cpu),
            memory_gib: create.memory_gib.unwrap_or(default.memory_gib),
            disk_gib: create.disk_gib.unwrap_or(default.disk_gib),
        },
        egress: egress_of(create, snapshot.egress.as_deref()),
        allow_sudo: snapshot.allow_sudo,
        link: None,
        kind: Default::default(),
        secrets: Default::default(),
        buckets: create.buckets.clone(),
        volume_versions: Vec::new(),
        isolation: snapshot.isolation,
        docker: false,
        architecture: snapshot.architecture,
        services: Default::default(),
    }
}

/// Returns the snapshot's network settings, unless the request gives others. Enabling the egress log lifts nothing.
pub fn egress_of(create: &CreateSandbox, of_snapshot: Option<&Egress>) -> Egress {
    let Some(inherited) = of_snapshot.filter(|_| !create.replaces_egress) else {
        return create.egress.clone();
    };
    let with_log = |mut egress: Egress| {
        egress.policy.get_or_insert_with(Box::<EgressPolicy>::default).log = true;
        egress
    };
    if create.egress == Egress::default() {
        inherited.clone()
    } else if create.egress == with_log(Egress::default()) {
        with_log(inherited.clone())
    } else {
        create.egress.clone()
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::SnapshotId;

    use super::*;

    #[test]
    fn network_settings_are_inherited_unless_the_request_gives_others() {
        let open = Egress::default;
        let blocked = || Egress { block_all: true, ..open() };
        let listed = || Egress { domains: vec!["a.example".into()], ..open() };
        let log = || Some(Box::new(EgressPolicy { log: true, ..EgressPolicy::default() }));
        let mut snapshot =
            SnapshotRecord::preloaded(SnapshotId(uuid::Uuid::nil()), "image".into(), Resources::default(), 0);
        snapshot.egress = Some(Box::new(blocked()));

        for (egress, replaces_egress, expected) in [
            (open(), false, blocked()),
            (open(), true, open()),
            (listed(), false, listed()),
            (Egress { policy: log(), ..open() }, false, Egress { policy: log(), ..blocked() }),
        ] {
            let create = CreateSandbox { egress, replaces_egress, ..CreateSandbox::default() };
            assert_eq!(spec_of(&create, "name".into(), snapshot.clone()).egress, expected);
        }
        assert_eq!(default_spec("name".into(), snapshot).egress, blocked(), "a warm pool's member");
    }
}
