//! Organizations.

use atoll_api::ids::SnapshotId;

use super::*;

fn create(n: u128, name: &str) -> ClusterCommand {
    let organization = OrganizationRecord {
        name: name.into(),
        created_by: UserId(uuid::Uuid::nil()),
        created_at_ms: NOW_MS,
        default_region: None,
        suspension: None,
        default_queue_minutes: None,
        settings: Default::default(),
    };
    ClusterCommand::CreateOrganization { organization_id: self::organization(n), organization }
}

fn delete(n: u128) -> ClusterCommand {
    ClusterCommand::DeleteOrganization { organization_id: self::organization(n), now_ms: NOW_MS }
}

pub(super) fn any_command() -> impl Strategy<Value = ClusterCommand> {
    prop_oneof![
        (1..5u128, 1..4u128).prop_map(|(n, name)| create(n, &name.to_string())),
        (1..5u128).prop_map(delete)
    ]
}

#[test]
fn organization_names_are_unique() {
    let mut world = World::bootstrapped(1);
    world.accept(create(1, "research"));
    world.accept(create(1, "research"));

    world.reject(create(2, "research"), OrganizationNameTaken("research".into()));
    world.reject(create(1, "other"), NotFound);
    world.accept(create(2, "sales"));
}

#[test]
fn deleting_organization_removes_only_its_resources() {
    let mut world = World::bootstrapped(1);
    for n in [1, 2] {
        world.accept(create(n, &format!("o{n}")));
        let key = ApiKeyRecord { name: format!("k{n}"), ..api_key(n, None) };
        world.accept(ClusterCommand::CreateApiKey { key_hash: hash(&key.name), key });
        let source = SnapshotSource::Image { name: "debian:12".into() };
        let id = uuid::Uuid::from_u128(n);
        let snapshot = SnapshotRecord::pending(SnapshotId(id), organization(n), source, RESOURCES, NOW_MS);
        world.accept(ClusterCommand::CreateSnapshot {
            name: "own".into(),
            snapshot: Box::new(snapshot),
            count_max: None,
        });
        world.accept(ClusterCommand::CreateWarmPool { pool_id: pool_id(n), pool: pool(n, "own", 1) });
    }

    world.accept(delete(2));
    world.accept(delete(2));

    let state = &world.state;
    assert_eq!(state.organizations.keys().collect::<Vec<_>>(), [&organization(1)]);
    assert_eq!(state.deleted_organizations, [(organization(2), NOW_MS)].into());
    assert!(state.api_key(hash("k1"), NOW_MS).is_some() && state.api_key(hash("k2"), NOW_MS).is_none());
    assert_eq!((state.own_snapshots.len(), state.warm_pools.len()), (1, 1));
    world.reject(create(2, "o2"), NotFound);
    world.accept(create(3, "o2"));
    world.reject(delete(4), NotFound);
    world.reject(delete(1), LastAdministrator);
}
