//! Sample records from a healthy cluster.

use atoll_api::ids::{ImageRef, SnapshotId};

use super::*;

pub fn sandbox_id() -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [7; 14])
}

pub fn organization_id() -> OrganizationId {
    OrganizationId(uuid::Uuid::from_u128(1))
}

pub fn key() -> ApiKey {
    ApiKey::from_random([1; 32])
}

/// Returns a key with a single permission.
pub fn key_with(permission: Permission) -> ApiKey {
    let number = Permission::ALL.iter().position(|other| *other == permission).unwrap();
    ApiKey::from_random([100 + number as u8; 32])
}

/// Returns a credential for pushing images.
pub fn push_key() -> ApiKey {
    ApiKey::from_random([5; 32])
}

/// Returns a key whose lookup fails with an unreachable region.
pub fn unreachable_key() -> ApiKey {
    ApiKey::from_random([2; 32])
}

pub fn view() -> SandboxView {
    let resources = Resources { cpu: 1, memory_gib: 2, disk_gib: 3 };
    SandboxView {
        sandbox_id: sandbox_id(),
        region: "eu".parse().unwrap(),
        last_activity_at_ms: NOW_MS + 2,
        awake_reason: None,
        pending_uploads: None,
        is_failing_over: false,
        volumes_without_locks: Vec::new(),
        build: None,
        record: SandboxRecord {
            organization_id: organization_id(),
            name: NAME.into(),
            spec: SandboxSpec {
                snapshot: "base".into(),
                env: [("A".into(), "b".into())].into(),
                ..SandboxSpec::new("atoll/base:1", "daytona", resources)
            },
            labels: [("code-toolbox-language".into(), "python".into())].into(),
            pinned_labels: Default::default(),
            intervals: Intervals {
                auto_stop_minutes: 15,
                auto_pause_minutes: 0,
                auto_archive_minutes: 10_080,
                auto_delete_minutes: -1,
                deletes_when_idle: None,
                timeout: None,
            },
            access: Access::new(false, TokenHash::of("x")),
            desired: Desired::Running,
            phase: Phase::Running,
            placement: Placement { node_id: NodeId(5), generation: Generation::FIRST },
            created_at_ms: NOW_MS,
            updated_at_ms: NOW_MS + 1,
            desired_version: 1,
            stop_reason: None,
            termination: None,
            reported_cause: None,
            unresponsive_at: None,
            node_isolation: Default::default(),
            destroy_at_ms: None,
            storage: Default::default(),
            origin: Default::default(),
            resize: Default::default(),
            untouched_since_ms: None,
            waiting: None,
        },
    }
}

pub fn checkpoint() -> SavedDisk {
    SavedDisk {
        image: "atoll.internal/o/s@sha256:1".into(),
        bytes: 5,
        taken_at_ms: NOW_MS + 7,
        holders: [NodeId(5), NodeId(6)].into(),
        mark: None,
        in_bucket: None,
    }
}

pub fn snapshot_record(n: u128) -> SnapshotRecord {
    SnapshotRecord {
        default_user: "daytona".into(),
        ..SnapshotRecord::preloaded(
            SnapshotId(uuid::Uuid::from_u128(n)),
            "atoll/base:1".into(),
            Resources { cpu: 1, memory_gib: 1, disk_gib: 3 },
            NOW_MS,
        )
    }
}

/// Returns a snapshot that the test organization built from a Dockerfile.
pub fn own_snapshot() -> (String, SnapshotRecord) {
    let source =
        SnapshotSource::Build { dockerfile: "FROM alpine:3\n".into(), context_hashes: vec!["abc".into()] };
    let record = SnapshotRecord {
        source,
        organization_id: Some(organization_id()),
        regions: vec!["eu".parse().unwrap()],
        size_bytes: Some(3 << 28),
        last_used_at_ms: Some(NOW_MS + 3),
        worker: Some(NodeId(5)),
        updated_at_ms: NOW_MS + 1,
        ..snapshot_record(7)
    };
    ("mine".into(), record)
}

pub fn registry() -> (uuid::Uuid, RegistryRecord) {
    let record = RegistryRecord {
        organization_id: organization_id(),
        name: "hub".into(),
        url: "https://index.docker.io/v1/".into(),
        host: "docker.io".into(),
        username: "me".into(),
        sealed_password: b"sealed".to_vec(),
        project: String::new(),
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS + 1,
    };
    (uuid::Uuid::from_u128(8), record)
}

pub fn secret(n: u64) -> (uuid::Uuid, SecretRecord) {
    let record = SecretRecord {
        organization_id: organization_id(),
        name: format!("key-{n}"),
        description: None,
        placeholder: format!("dtn_secret_{n}"),
        hosts: vec!["api.example.org".into()],
        everywhere: false,
        sealed_key: b"sealed".to_vec(),
        sealed_value: b"sealed".to_vec(),
        metadata: Default::default(),
        version: None,
        header_rules_only: false,
        created_at_ms: NOW_MS + n,
        updated_at_ms: NOW_MS + n,
    };
    (uuid::Uuid::from_u128(n.into()), record)
}

pub fn pool_id() -> WarmPoolId {
    WarmPoolId(uuid::Uuid::from_u128(3))
}

pub fn warm_pool_view(size: u32) -> WarmPoolView {
    WarmPoolView {
        pool_id: pool_id(),
        record: WarmPoolRecord {
            organization_id: organization_id(),
            snapshot: "base".into(),
            region: "eu".parse().unwrap(),
            size,
            error_reason: Some("no room".into()),
            created_at_ms: NOW_MS,
            updated_at_ms: NOW_MS + 1,
        },
        resources: Resources { cpu: 1, memory_gib: 2, disk_gib: 3 },
        user: "daytona".into(),
        current_size: 1,
    }
}

pub fn cluster_view() -> ClusterView {
    let record = NodeRecord {
        name: "n1".into(),
        region: "eu".parse().unwrap(),
        zone: None,
        addresses: NodeAddresses {
            mesh: "127.0.0.1:9103".into(),
            public_mesh: None,
            http: "http://127.0.0.1:9100".into(),
            https: None,
            ssh: "127.0.0.1:9102".into(),
        },
        capacity: NodeCapacity { total: Resources { cpu: 8, memory_gib: 8, disk_gib: 8 }, sandboxes_max: 8 },
        command_version: 1,
        joined_at_ms: NOW_MS,
        cordoned: false,
        cas: NodeCas::default(),
        is_joining: false,
    };
    ClusterView {
        backups: None,
        cluster_id: uuid::Uuid::from_u128(4),
        setting_warnings: Vec::new(),
        nodes: vec![
            NodeView {
                isolation: Some(atoll_api::isolation::Isolation::Gvisor),
                vm: false,
                node_id: NodeId(5),
                record: record.clone(),
                health: Some(NodeHealth::Ready),
                sandboxes: 3,
                volumes: None,
                load: None,
            },
            NodeView {
                node_id: NodeId(6),
                record,
                health: None,
                sandboxes: 0,
                volumes: None,
                isolation: None,
                vm: false,
                load: None,
            },
        ],
        groups: vec![GroupStatusView {
            name: "region/eu".into(),
            leader: Some(NodeId(5)),
            term: 2,
            voters: vec![NodeId(5)],
            learners: vec![NodeId(6)],
            last_applied: Some(40),
        }],
        command_version: 1,
        is_held: false,
        certificate_warnings: Vec::new(),
        ca_awaits: vec![NodeId(5)],
        latencies: Vec::new(),
        broken_links: Vec::new(),
        default_isolation: Default::default(),
        min_isolation: None,
    }
}

pub fn cluster_state() -> ClusterState {
    let user_id = UserId(uuid::Uuid::from_u128(2));
    let mut state = ClusterState::default();
    let organization = OrganizationRecord {
        name: "default".into(),
        created_by: user_id,
        created_at_ms: NOW_MS,
        default_region: None,
        suspension: None,
        default_queue_minutes: None,
        settings: Default::default(),
    };
    state.organizations.insert(organization_id(), organization);
    let record = ApiKeyRecord {
        name: "admin".into(),
        organization_id: organization_id(),
        user_id,
        hint: "dtn…101".into(),
        may_administer: true,
        created_at_ms: NOW_MS,
        expires_at_ms: None,
        permissions: None,
        last_used_at_ms: None,
        issuer_key: None,
    };
    state.api_keys.insert(key().hash(), record);
    let region = RegionRecord {
        ordinal: RegionOrdinal::new(0).unwrap(),
        bootstrap_node: NodeId(5),
        created_at_ms: NOW_MS,
    };
    state.regions.insert("eu".parse().unwrap(), region);
    state
}

pub fn backup() -> atoll_ops::Backup {
    atoll_ops::Backup {
        taken_at_ms: NOW_MS,
        version: "1.2.3".into(),
        secret: atoll_certs::seal::ClusterSecret::from_bytes([1; 32]),
        cluster: cluster_state(),
        regions: Default::default(),
        tags: None,
        checkpoints_awaited: Default::default(),
        saves: None,
        diskless: Default::default(),
        file_settings: None,
    }
}

/// Returns a sandbox whose image has not been built yet.
pub fn unbuilt(phase: Phase, progress: BuildProgress) -> SandboxView {
    let mut view = view();
    let snapshot_id = SnapshotId(uuid::Uuid::from_u128(9));
    view.record.spec.snapshot = "@build/abc".into();
    (view.record.origin.build, view.record.storage.disk, view.record.phase) =
        (Some(snapshot_id), Disk::Awaited, phase);
    view.build = Some(BuildView {
        snapshot_id,
        dockerfile: "FROM alpine:3".into(),
        context_hashes: vec!["abc".into()],
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
        image: ImageRef::default(),
        progress,
    });
    view
}
