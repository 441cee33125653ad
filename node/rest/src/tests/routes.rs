//! Checks every route against the models of the public SDKs.

use atoll_api::services::ServiceSpec;

use super::*;

/// A request's method, path and body, with the expected status, operation and response model.
type RouteCase = (&'static str, String, Value, u16, Option<Op>, &'static str);

/// Built outside the test's future, where the table would overflow the stack.
#[rustfmt::skip]
fn route_cases() -> Vec<RouteCase> {
    let id = sandbox_id();
    let by_id = || SandboxReference::Id(id);
    let token = "s".repeat(16);
    let interval = |change| Some(regional::SetIntervals { sandbox: by_name(), change }.into());
    let list = |change: fn(&mut ListSandboxes)| {
        let mut list = ListSandboxes { limit: 100, ..ListSandboxes::default() };
        change(&mut list);
        Some(regional::List(list).into())
    };
    let organization = format!("/api/organizations/{}", organization_id());
    let analytics = format!("/api/organization/{}", organization_id());
    let used = |from_ms, until_ms| {
        Some(regional::UseBySandbox { organization_id: organization_id(), from_ms, until_ms }.into())
    };
    let webhooks = format!("/api/webhooks/organizations/{}", organization_id());
    let endpoint = format!("{webhooks}/endpoints/{}", uuid::Uuid::from_u128(1));
    let message_id = MessageId { region: RegionOrdinal::new(1), number: 3, at_ms: NOW_MS };
    let registry_id = uuid::Uuid::from_u128(8);
    let (user, role) = (uuid::Uuid::from_u128(2), uuid::Uuid::from_u128(1));
    let put_role = |role_id| {
        let (name, description) = ("r".to_owned(), "d".to_owned());
        let permissions = [Permission::WriteSandboxes].into();
        Some(
            members::PutRole { organization_id: organization_id(), role_id, name, description, permissions }
                .into(),
        )
    };
    let params = |password: Option<&str>, project: Option<&str>| RegistrySpec {
        name: "hub".into(),
        url: "docker.io".into(),
        host: "docker.io".into(),
        username: "me".into(),
        password: password.map(|password| Password(password.into())),
        project: project.map(str::to_owned),
    };
    let bucket = || BucketSpec {
        name: "theirs".into(),
        endpoint: None,
        region: None,
        bucket: "b".into(),
        prefix: String::new(),
        read_only: false,
        keys: BucketKeys::Given { access_key_id: "a".into(), secret_access_key: Password("s".into()) },
    };
    let secret = |value: Option<&str>, host: Option<&str>| SecretSpec {
        value: value.map(|value| Password(value.into())),
        description: None,
        hosts: host.map(|host| vec![host.into()]),
        everywhere: None,
        metadata: None,
    };
    vec![
        ("POST", "/api/sandbox".to_owned(), json!({"labels": {"a": "b"}, "volumes": []}), 200,
            Some(Op::from(regional::Create(CreateSandbox { labels: [("a".into(), "b".into())].into(), ..Default::default() }))), "Sandbox"),
        ("POST", "/api/sandbox".to_owned(), Value::Null, 200, Some(regional::Create(CreateSandbox::default()).into()), "Sandbox"),
        ("GET", "/api/sandbox".to_owned(), Value::Null, 200, list(|_| {}), "ListSandboxesResponse"),
        ("GET", "/api/sandbox?limit=7&cursor=abc&labels=%7B%22a%22%3A%20%22b%22%7D&states=started&states=archived&regionIds=eu&snapshots=base&id=0&name=b&includeErroredDeleted=true".to_owned(),
            Value::Null, 200,
            list(|list| {
                list.limit = 7;
                list.cursor = Some("abc".into());
                list.labels = [("a".into(), "b".into())].into();
                list.states = vec!["started".into(), "archived".into()];
                list.regions = vec!["eu".parse().unwrap()];
                list.snapshots = vec!["base".into()];
                list.id_prefix = Some("0".into());
                list.name_prefix = Some("b".into());
                list.bounds.with_failed_deletes = true;
            }), "ListSandboxesResponse"),
        ("GET", "/api/sandbox?sort=lastActivityAt&order=asc&minCpu=1&maxCpu=4.0&minGpu=0&minMemoryGiB=2&maxDiskGiB=9&isPublic=true&isRecoverable=false\
            &createdAtAfter=1970-01-01T00:00:01.000000%2B0000&lastEventBefore=1970-01-01T00:00:02Z&autoDestroyAtAfter=1970-01-01&includeWarm=true&sandboxClasses=container".to_owned(),
            Value::Null, 200,
            list(|list| {
                list.sort = Sort { by: SortBy::Used, direction: Direction::Ascending };
                list.bounds = Bounds {
                    cpu: Between { from: Some(1), to: Some(4) },
                    memory_gib: Between { from: Some(2), to: None },
                    disk_gib: Between { from: None, to: Some(9) },
                    isolation: Some(atoll_api::isolation::Isolation::SharedKernel),
                    public: Some(true),
                    recoverable: Some(false),
                    created_at_ms: Between { from: Some(1_001), to: None },
                    used_at_ms: Between { from: None, to: Some(1_999) },
                    destroy_at_ms: Between { from: Some(1), to: None },
                    with_warm: true,
                    ..Bounds::default()
                };
            }), "ListSandboxesResponse"),
        ("GET", "/api/sandbox?sandboxClasses=windows".to_owned(), Value::Null, 200,
            list(|list| list.states = vec!["unknown".into()]), "ListSandboxesResponse"),
        ("GET", "/api/sandbox/paginated?page=2&limit=5&labels=null&name=b&regions=eu&sort=state".to_owned(), Value::Null, 200,
            list(|list| {
                (list.page, list.limit) = (Some(2), 5);
                list.bounds.name_part = Some("b".into());
                list.regions = vec!["eu".parse().unwrap()];
                list.sort.by = SortBy::State;
            }), ""),
        ("POST", format!("/api/sandbox/{NAME}/resize"), json!({"cpu": 2, "disk": 9}), 200,
            Some(regional::Resize { sandbox: by_name(), cpu: Some(2), memory_gib: None, disk_gib: Some(9) }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/recover"), Value::Null, 200,
            Some(regional::Recover { sandbox: by_name(), skip_start: false, force: false }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/recover?skipStart=true&force=true"), Value::Null, 200,
            Some(regional::Recover { sandbox: by_name(), skip_start: true, force: true }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{id}/telemetry/metrics?from=2001-01-01&to=2999-01-01T00:00:00.000000%2B0000&metricNames=daytona.sandbox.cpu.limit"),
            Value::Null, 200, Some(regional::Metrics { sandbox: by_id() }.into()), ""),
        ("POST", format!("/api/sandbox/{NAME}/ttl/60"), Value::Null, 200, Some(regional::SetTtl { sandbox: by_name(), minutes: 60 }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{NAME}"), Value::Null, 200, Some(regional::Get { sandbox: by_name() }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{id}?verbose=true"), Value::Null, 200, Some(regional::Get { sandbox: by_id() }.into()), "Sandbox"),
        ("DELETE", format!("/api/sandbox/{id}"), Value::Null, 200, Some(regional::Delete { sandbox: by_id() }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/start"), Value::Null, 200, Some(regional::Start { sandbox: by_name() }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/stop"), Value::Null, 200, Some(regional::Stop { sandbox: by_name(), force: false }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/stop?force=true"), Value::Null, 200, Some(regional::Stop { sandbox: by_name(), force: true }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/pause"), Value::Null, 200, Some(regional::Pause { sandbox: by_name() }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/network-settings"), json!({"networkBlockAll": false, "networkAllowList": "10.0.0.0/8", "domainAllowList": null}), 200,
            Some(regional::SetEgress { sandbox: by_name(), block_all: Some(false), networks: Some("10.0.0.0/8".into()), domains: None, proxy: None, expected: None }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/snapshot"), json!({"name": "s"}), 200,
            Some(regional::Snapshot { sandbox: by_name(), name: "s".into(), memory: None, requires_memory: false }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/snapshot"), json!({"name": "s:1", "includeMemory": false}), 200,
            Some(regional::Snapshot { sandbox: by_name(), name: "s:1".into(), memory: None, requires_memory: false }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/snapshot"), json!({"name": "s", "includeMemory": true}), 200,
            Some(regional::Snapshot { sandbox: by_name(), name: "s".into(), memory: Some(true), requires_memory: true }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/fork"), json!({"name": "f"}), 200, Some(regional::Fork { sandbox: by_name(), name: Some("f".into()), request: None, memory: Some(false), target: None }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/fork"), json!({}), 200, Some(regional::Fork { sandbox: by_name(), name: None, request: None, memory: Some(false), target: None }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/fork"), Value::Null, 200, Some(regional::Fork { sandbox: by_name(), name: None, request: None, memory: Some(false), target: None }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{NAME}/forks?includeDestroyed=true"), Value::Null, 200, Some(regional::Forks { sandbox: by_name() }.into()), "List[Sandbox]"),
        ("GET", format!("/api/sandbox/{NAME}/termination"), Value::Null, 200, Some(regional::GetTermination { sandbox: by_name() }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/events"), Value::Null, 200, Some(regional::GetTimeline { sandbox: by_name() }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/parent"), Value::Null, 200, Some(regional::Ancestors { sandbox: by_name() }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{NAME}/ancestors"), Value::Null, 200, Some(regional::Ancestors { sandbox: by_name() }.into()), "List[Sandbox]"),
        ("POST", format!("/api/sandbox/{NAME}/forks"), json!({"count": 2, "names": ["a", "b"], "labels": {"x": "y"}}), 200,
            Some(regional::ForkMany { sandbox: by_name(), count: 2, names: vec!["a".into(), "b".into()], labels: [("x".into(), "y".into())].into(), request: None, memory: None }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/checkpoints"), Value::Null, 200, Some(regional::Get { sandbox: by_name() }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/rollbacks"), Value::Null, 200, Some(regional::Get { sandbox: by_name() }.into()), ""),
        ("POST", format!("/api/sandbox/{NAME}/checkpoints"), json!({"name": "c"}), 200,
            Some(regional::CreateCheckpoint { sandbox: by_name(), name: Some("c".into()), memory: None, keep: None }.into()), ""),
        ("DELETE", format!("/api/sandbox/{NAME}/checkpoints/c"), Value::Null, 200, Some(regional::DeleteCheckpoint { sandbox: by_name(), checkpoint: "c".into() }.into()), ""),
        ("POST", format!("/api/sandbox/{NAME}/checkpoints/c/restore"), json!({"memory": false}), 200,
            Some(regional::RollBack { sandbox: by_name(), checkpoint: "c".into(), memory: Some(false) }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{NAME}/checkpoints/c/diff?from=b&path=/a//b/"), Value::Null, 200,
            Some(regional::DiffCheckpoints { sandbox: by_name(), from: Some("b".into()), to: Some("c".into()), path: "/a/b".into(), limit: 1_000, with_patches: false }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/diff?patch=true&limit=5"), Value::Null, 200,
            Some(regional::DiffCheckpoints { sandbox: by_name(), from: None, to: None, path: "/".into(), limit: 5, with_patches: true }.into()), ""),
        ("POST", format!("/api/sandbox/{NAME}/archive"), Value::Null, 200, Some(regional::Archive { sandbox: by_name() }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/backup"), Value::Null, 200, Some(regional::TakeRestorePoint { sandbox: by_name() }.into()), "Sandbox"),
        ("PUT", format!("/api/sandbox/{NAME}/labels"), json!({"labels": {"x": "y"}}), 200,
            Some(regional::SetLabels { sandbox: by_name(), labels: [("x".into(), "y".into())].into() }.into()), "SandboxLabels"),
        ("PATCH", format!("/api/sandbox/{NAME}/labels"), json!({}), 200,
            Some(regional::UpdateLabels { sandbox: by_name(), update: Default::default() }.into()), "SandboxLabels"),
        ("POST", format!("/api/sandbox/{NAME}/public/true"), Value::Null, 200, Some(regional::SetPublic { sandbox: by_name(), public: true }.into()), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/autostop/5"), Value::Null, 200, interval(IntervalChange::Stop(5)), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/autopause/5"), Value::Null, 200, interval(IntervalChange::Pause(5)), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/autoarchive/0"), Value::Null, 200, interval(IntervalChange::Archive(43_200)), "Sandbox"),
        ("POST", format!("/api/sandbox/{NAME}/autodelete/-9"), Value::Null, 200, interval(IntervalChange::Delete(-1)), "Sandbox"),
        ("POST", format!("/api/sandbox/{id}/last-activity"), json!({"lastActivityAt": "2026-01-01T00:00:00Z"}), 201, Some(regional::Touch { sandbox: by_id() }.into()), ""),
        ("GET", format!("/api/sandbox/{id}/toolbox-proxy-url"), Value::Null, 200, Some(regional::Get { sandbox: by_id() }.into()), "ToolboxProxyUrl"),
        ("GET", format!("/api/sandbox/{id}/signing-key"), Value::Null, 200, Some(regional::SigningKey { sandbox: by_id() }.into()), "str"),
        ("POST", format!("/api/sandbox/{id}/signing-key/rotate"), Value::Null, 200, Some(regional::RotateSigningKey { sandbox: by_id() }.into()), "str"),
        ("GET", format!("/api/sandbox/{NAME}/ports/3000/preview-url"), Value::Null, 200, Some(regional::PreviewToken { sandbox: by_name(), port: 3000 }.into()), "PortPreviewUrl"),
        ("GET", format!("/api/sandbox/{NAME}/ports/3000/signed-preview-url"), Value::Null, 200,
            Some(regional::SignPreview { sandbox: by_name(), port: 3000, expires_in_s: 60 }.into()), "SignedPortPreviewUrl"),
        ("GET", format!("/api/sandbox/{NAME}/ports/3000/signed-preview-url?expiresInSeconds=86400"), Value::Null, 200,
            Some(regional::SignPreview { sandbox: by_name(), port: 3000, expires_in_s: 86_400 }.into()), "SignedPortPreviewUrl"),
        ("POST", format!("/api/sandbox/{NAME}/ports/3000/signed-preview-url/{token}/expire"), Value::Null, 200,
            Some(regional::ExpirePreview { sandbox: by_name(), port: 3000, token: token.clone() }.into()), ""),
        ("POST", format!("/api/sandbox/{NAME}/ssh-access"), Value::Null, 200, Some(regional::IssueSsh { sandbox: by_name(), expires_in_minutes: 60, concurrent: None }.into()), "SshAccessDto"),
        ("POST", format!("/api/sandbox/{NAME}/ssh-access?expiresInMinutes=1440&concurrent=true"), Value::Null, 200,
            Some(regional::IssueSsh { sandbox: by_name(), expires_in_minutes: 1_440, concurrent: Some(true) }.into()), "SshAccessDto"),
        ("GET", format!("/api/sandbox/{NAME}/ssh-access"), Value::Null, 200, Some(regional::ListSshTokens { sandbox: by_name() }.into()), ""),
        ("DELETE", format!("/api/sandbox/{NAME}/ssh-access/{}", uuid::Uuid::nil()), Value::Null, 204, Some(regional::RevokeSshById { sandbox: by_name(), token_id: uuid::Uuid::nil() }.into()), ""),
        ("DELETE", format!("/api/sandbox/{NAME}/ssh-access"), Value::Null, 200, Some(regional::RevokeSsh { sandbox: by_name(), token: None }.into()), "Sandbox"),
        ("DELETE", format!("/api/sandbox/{NAME}/ssh-access?token=abc"), Value::Null, 200, Some(regional::RevokeSsh { sandbox: by_name(), token: Some("abc".into()) }.into()), "Sandbox"),
        ("GET", "/api/sandbox/ssh-access/validate?token=ttt".to_owned(), Value::Null, 200, Some(regional::ValidateSsh { token: "ttt".into() }.into()), "SshAccessValidationDto"),
        ("GET", "/api/sandbox/ssh-access/validate?token=other".to_owned(), Value::Null, 200, Some(regional::ValidateSsh { token: "other".into() }.into()), "SshAccessValidationDto"),
        ("GET", "/api/config".to_owned(), Value::Null, 200, None, "DaytonaConfiguration"),
        ("GET", "/api/health".to_owned(), Value::Null, 200, None, ""),
        ("GET", "/api/health/ready".to_owned(), Value::Null, 200, None, ""),
        ("GET", "/api/cluster".to_owned(), Value::Null, 200, Some(cluster::ClusterStatus {}.into()), ""),
        ("GET", "/api/cluster/credentials".to_owned(), Value::Null, 200, Some(cluster::ListClusterCredentials {}.into()), ""),
        ("DELETE", format!("/api/cluster/credentials/{}", uuid::Uuid::nil()), Value::Null, 204, Some(cluster::RevokeClusterCredential { id: uuid::Uuid::nil() }.into()), ""),
        ("POST", "/api/cluster/tokens".to_owned(), json!({"ttlSeconds": 60, "uses": 3}), 201, Some(cluster::CreateJoinToken { ttl_s: 60, uses: 3 }.into()), ""),
        ("DELETE", format!("/api/cluster/nodes/{}", NodeId(6)), Value::Null, 204, Some(cluster::RemoveNode { node_id: NodeId(6), force: false }.into()), ""),
        ("PUT", format!("/api/cluster/nodes/{}/cordon", NodeId(6)), Value::Null, 204, Some(cluster::CordonNode { node_id: NodeId(6), cordoned: true }.into()), ""),
        ("DELETE", format!("/api/cluster/nodes/{}/cordon", NodeId(6)), Value::Null, 204, Some(cluster::CordonNode { node_id: NodeId(6), cordoned: false }.into()), ""),
        ("GET", "/api/cluster/diagnostics".into(), Value::Null, 200, Some(cluster::DiagnoseCluster {}.into()), ""),
        ("GET", "/api/cluster/replication".into(), json!(null), 200, Some(cluster::CheckReplication { leaving: None, evacuate: false }.into()), ""),
        ("POST", format!("/api/cluster/nodes/{}/evacuate", NodeId(6)), json!({}), 200, Some(cluster::CheckReplication { leaving: Some(NodeId(6)), evacuate: true }.into()), ""),
        ("POST", format!("/api/cluster/nodes/{}/drain", NodeId(6)), json!({"dryRun": true}), 200, Some(cluster::DrainNode { node_id: NodeId(6), dry_run: true, strict: false }.into()), ""),
        ("GET", "/api/runners?regionId=eu".to_owned(), Value::Null, 200, Some(cluster::ClusterStatus {}.into()), "List[Runner]"),
        ("GET", format!("/api/runners/{}", NodeId(6)), Value::Null, 200, Some(cluster::ClusterStatus {}.into()), "Runner"),
        ("PATCH", format!("/api/runners/{}/scheduling", NodeId(6)), json!({"unschedulable": true}), 200, Some(cluster::ClusterStatus {}.into()), "Runner"),
        ("DELETE", format!("/api/runners/{}", NodeId(6)), Value::Null, 204, Some(cluster::RemoveNode { node_id: NodeId(6), force: false }.into()), ""),
        ("PUT", "/api/cluster/hold".to_owned(), Value::Null, 204, Some(cluster::HoldVersion { held: true }.into()), ""),
        ("POST", "/api/cluster/rotate/secret".to_owned(), Value::Null, 204, Some(cluster::Rotate { what: RotationTarget::Secret }.into()), ""),
        ("DELETE", "/api/cluster/hold".to_owned(), Value::Null, 204, Some(cluster::HoldVersion { held: false }.into()), ""),
        ("PATCH", "/api/cluster/quota".to_owned(), json!({"totalCpuQuota": 4}), 200,
            Some(cluster::DefaultQuota { change: QuotaChange { total_cpu: Some(4), ..Default::default() } }.into()), ""),
        ("GET", "/api/cluster/backup-schedule".to_owned(), Value::Null, 200, Some(cluster::GetBackupSchedule {}.into()), ""),
        ("PUT", "/api/cluster/backup-schedule".to_owned(), json!(atoll_api_rest::SetBackupSchedule::default()), 204,
            Some(cluster::ScheduleBackups { request: Some(Box::default()) }.into()), ""),
        ("DELETE", "/api/cluster/backup-schedule".to_owned(), Value::Null, 204, Some(cluster::ScheduleBackups { request: None }.into()), ""),
        ("GET", "/api/cluster/backup".to_owned(), Value::Null, 200, Some(cluster::BackUp { partial: false, checkpoint: false, changes: false }.into()), ""),
        ("PUT", "/api/cluster/isolation".to_owned(), json!({"isolation": "gvisor"}), 204, Some(cluster::SetDefaultIsolation { isolation: atoll_api::isolation::Isolation::Gvisor, minimum: None }.into()), ""),
        ("GET", "/api/cluster/domain".to_owned(), Value::Null, 200, Some(cluster::CheckClusterDomain {}.into()), ""),
        ("PUT", "/api/cluster/domain".to_owned(), json!({"name": ""}), 204, Some(cluster::EnableClusterDomain { settings: Box::default() }.into()), ""),
        ("DELETE", "/api/cluster/domain".to_owned(), Value::Null, 204, Some(cluster::DisableClusterDomain {}.into()), ""),
        ("GET", "/api/cluster/config".to_owned(), Value::Null, 200, Some(cluster::GetClusterConfig {}.into()), ""),
        ("PATCH", "/api/cluster/config".to_owned(), json!({"unset": ["login"]}), 204, Some(cluster::UpdateClusterConfig { set: Default::default(), unset: vec!["login".into()] }.into()), ""),
        ("DELETE", "/api/cluster/regions/us".to_owned(), Value::Null, 204, Some(cluster::RemoveRegion { name: "us".parse().unwrap() }.into()), ""),
        ("GET", format!("/api/cluster/blobs/sha256:{}", "0".repeat(64)), Value::Null, 403, None, ""),
        ("GET", "/api/snapshots".to_owned(), Value::Null, 200, Some(catalogue::ListSnapshots(atoll_ops::SnapshotQuery { ignores_case: true, sort: atoll_ops::SnapshotSort::LastUsed, is_descending: true, limit: Some(100), ..Default::default() }).into()), "PaginatedSnapshots"),
        ("GET", "/api/snapshots/base".to_owned(), Value::Null, 200, Some(catalogue::GetSnapshot { id_or_name: "base".into() }.into()), "SnapshotDto"),
        ("GET", "/api/docker-registry/registry-push-access?regionId=eu".to_owned(), Value::Null, 200, Some(cluster::GrantPush {}.into()), "RegistryPushAccessDto"),
        ("GET", "/api/warm-pools".to_owned(), Value::Null, 200, Some(cluster::ListWarmPools {}.into()), "List[WarmPool]"),
        ("POST", "/api/warm-pools".to_owned(), json!({"snapshot": "base", "pool": 3.0, "target": "us"}), 201,
            Some(cluster::CreateWarmPool { snapshot: "base".into(), size: 3, target: Some("us".parse().unwrap()) }.into()), "WarmPool"),
        ("POST", "/api/warm-pools".to_owned(), json!({"snapshot": "base", "pool": 1, "target": null}), 201,
            Some(cluster::CreateWarmPool { snapshot: "base".into(), size: 1, target: None }.into()), "WarmPool"),
        ("PATCH", format!("/api/warm-pools/{}", pool_id()), json!({"pool": 0}), 200,
            Some(cluster::ResizeWarmPool { pool_id: pool_id(), size: 0 }.into()), "WarmPool"),
        ("DELETE", format!("/api/warm-pools/{}", pool_id()), Value::Null, 204, Some(cluster::DeleteWarmPool { pool_id: pool_id() }.into()), ""),
        ("GET", "/api/snapshots/me%2Fbase:1".to_owned(), Value::Null, 200, Some(catalogue::GetSnapshot { id_or_name: "me/base:1".into() }.into()), "SnapshotDto"),
        ("POST", "/api/snapshots".to_owned(), json!({"name": "a", "imageName": "alpine:3"}), 200,
            Some(catalogue::CreateSnapshot(NewSnapshot {
                name: "a".into(), source: SnapshotSource::Image { name: "alpine:3".into() }, entrypoint: vec![],
                cpu: None, memory_gib: None, disk_gib: None, region: None, isolation: Default::default(), tags: None,
            }).into()), "SnapshotDto"),
        ("GET", "/api/snapshots/mine/build-logs-url".to_owned(), Value::Null, 200, Some(catalogue::GetSnapshot { id_or_name: "mine".into() }.into()), ""),
        ("POST", "/api/snapshots".to_owned(), json!({"name": "a", "buildInfo": {"dockerfileContent": "FROM b"}}), 200,
            Some(catalogue::CreateSnapshot(NewSnapshot {
                name: "a".into(), source: SnapshotSource::Build { dockerfile: "FROM b".into(), context_hashes: vec![] },
                entrypoint: vec![], cpu: None, memory_gib: None, disk_gib: None, region: None, isolation: Default::default(), tags: None,
            }).into()), "SnapshotDto"),
        ("DELETE", "/api/snapshots/mine".to_owned(), Value::Null, 200, Some(catalogue::DeleteSnapshot { id_or_name: "mine".into() }.into()), ""),
        ("POST", "/api/snapshots/mine/activate".to_owned(), Value::Null, 200,
            Some(catalogue::ActivateSnapshot { id_or_name: "mine".into(), activation: Activation::Active }.into()), "SnapshotDto"),
        ("POST", "/api/snapshots/mine/deactivate".to_owned(), Value::Null, 204,
            Some(catalogue::ActivateSnapshot { id_or_name: "mine".into(), activation: Activation::Inactive }.into()), ""),
        ("GET", "/api/docker-registry".to_owned(), Value::Null, 200, Some(catalogue::ListRegistries {}.into()), "List[DockerRegistry]"),
        ("POST", "/api/docker-registry".to_owned(), json!({"name": "hub", "url": "docker.io", "username": "me", "password": "p"}), 201,
            Some(catalogue::CreateRegistry(params(Some("p"), None)).into()), "DockerRegistry"),
        ("GET", format!("/api/docker-registry/{registry_id}"), Value::Null, 200, Some(catalogue::GetRegistry { registry_id }.into()), "DockerRegistry"),
        ("PATCH", format!("/api/docker-registry/{registry_id}"), json!({"name": "hub", "url": "docker.io", "username": "me", "project": "x"}), 200,
            Some(catalogue::UpdateRegistry { registry_id, registry: params(None, Some("x")) }.into()), "DockerRegistry"),
        ("DELETE", format!("/api/docker-registry/{registry_id}"), Value::Null, 204, Some(catalogue::DeleteRegistry { registry_id }.into()), ""),
        ("GET", "/api/volumes".to_owned(), Value::Null, 200, Some(regional::ListVolumes {}.into()), "List[VolumeDto]"),
        ("POST", "/api/volumes".to_owned(), json!({"name": "data"}), 200, Some(regional::CreateVolume { name: "data".into(), disk_gib: None, labels: BTreeMap::new(), target: None }.into()), "VolumeDto"),
        ("POST", "/api/volumes".to_owned(), json!({"name": "theirs", "bucket": {"bucket": "b", "accessKeyId": "a", "secretAccessKey": "s"}}), 200,
            Some(regional::CreateBucket(bucket()).into()), "VolumeDto"),
        ("GET", format!("/api/volumes/{id}"), Value::Null, 200, Some(regional::FindVolume { volume: by_id() }.into()), "VolumeDto"),
        ("GET", "/api/volumes/by-name/data".to_owned(), Value::Null, 200,
            Some(regional::FindVolume { volume: SandboxReference::Name("data".into()) }.into()), "VolumeDto"),
        ("DELETE", format!("/api/volumes/{id}"), Value::Null, 200, Some(regional::DeleteVolume { volume: by_id() }.into()), ""),
        ("POST", "/api/secret".to_owned(), json!({"name": "prod", "value": "v", "hosts": ["A.org"]}), 201,
            Some(catalogue::CreateSecret { name: "prod".into(), secret: secret(Some("v"), Some("a.org")) }.into()), "Secret"),
        ("GET", "/api/secret".to_owned(), Value::Null, 200, Some(catalogue::ListSecrets {}.into()), "List[Secret]"),
        ("GET", "/api/secret/paginated?limit=2&name=key&sort=name&order=asc".to_owned(), Value::Null, 200,
            Some(catalogue::ListSecrets {}.into()), "ListSecretsResponse"),
        ("GET", format!("/api/secret/{registry_id}"), Value::Null, 200, Some(catalogue::GetSecret { secret_id: registry_id }.into()), "Secret"),
        ("PATCH", format!("/api/secret/{registry_id}"), json!({"hosts": ["b.org"]}), 200,
            Some(catalogue::UpdateSecret { secret_id: registry_id, secret: secret(None, Some("b.org")) }.into()), "Secret"),
        ("DELETE", format!("/api/secret/{registry_id}"), Value::Null, 204, Some(catalogue::DeleteSecret { secret_id: registry_id }.into()), ""),
        ("PUT", format!("/api/sandbox/{NAME}/secrets"), json!({"secrets": [{"KEY": "prod"}]}), 200,
            Some(regional::SetSecrets { sandbox: by_name(), secrets: std::collections::BTreeMap::from([("KEY".into(), "prod".into())]).into(), header_rules: Vec::new(), expected: None }.into()), "Sandbox"),
        ("GET", format!("/api/sandbox/{NAME}/services"), Value::Null, 200,
            Some(regional::ListServices { sandbox: by_name() }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/services/web?wait=5"), Value::Null, 200,
            Some(regional::GetService { sandbox: by_name(), name: "web".into(), wait_s: 5 }.into()), ""),
        ("PUT", format!("/api/sandbox/{NAME}/services/web"), json!({"command": "a"}), 200,
            Some(regional::SetService { sandbox: by_name(), name: "web".into(), spec: ServiceSpec { command: "a".into(), ..Default::default() } }.into()), ""),
        ("DELETE", format!("/api/sandbox/{NAME}/services/web"), Value::Null, 204,
            Some(regional::DeleteService { sandbox: by_name(), name: "web".into() }.into()), ""),
        ("POST", format!("/api/sandbox/{NAME}/services/web/restart"), Value::Null, 200,
            Some(regional::RestartService { sandbox: by_name(), name: "web".into() }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/services/web/logs?offset=7"), Value::Null, 200,
            Some(regional::GetServiceLogs { sandbox: by_name(), name: "web".into(), offset: 7, timestamps: false }.into()), ""),
        ("GET", "/api/regions".to_owned(), Value::Null, 200, None, "List[Region]"),
        ("GET", "/api/shared-regions".to_owned(), Value::Null, 200, None, "List[Region]"),
        ("GET", "/api/regions/eu".to_owned(), Value::Null, 200, None, "Region"),
        ("POST", "/api/api-keys".to_owned(), json!({"name": "ci"}), 201,
            Some(cluster::CreateApiKey { organization_id: None, name: "ci".into(), permissions: None, may_administer: false, expires_at_ms: None }.into()), "ApiKeyResponse"),
        ("POST", "/api/api-keys".to_owned(), json!({"name": "first", "organizationId": uuid::Uuid::from_u128(7)}), 201,
            Some(cluster::CreateApiKey {
                organization_id: Some(OrganizationId(uuid::Uuid::from_u128(7))),
                name: "first".into(),
                permissions: None,
                may_administer: false,
                expires_at_ms: None,
            }.into()), "ApiKeyResponse"),
        ("GET", "/api/api-keys".to_owned(), Value::Null, 200, Some(cluster::ListApiKeys {}.into()), "List[ApiKeyList]"),
        ("GET", "/api/api-keys/admin".to_owned(), Value::Null, 200, Some(cluster::ListApiKeys {}.into()), "ApiKeyList"),
        ("DELETE", "/api/api-keys/ci".to_owned(), Value::Null, 204,
            Some(cluster::DeleteApiKey { user_id: None, name: "ci".into() }.into()), ""),
        ("DELETE", format!("/api/api-keys/{}/ci", uuid::Uuid::from_u128(2)), Value::Null, 204,
            Some(cluster::DeleteApiKey { user_id: Some(UserId(uuid::Uuid::from_u128(2))), name: "ci".into() }.into()), ""),
        ("GET", "/api/api-keys/current".to_owned(), Value::Null, 200, None, "ApiKeyList"),
        ("GET", "/api/users/me".to_owned(), Value::Null, 200, None, "User"),
        ("GET", "/api/object-storage/push-access".to_owned(), Value::Null, 200, None, "StorageAccessDto"),
        ("GET", "/api/organizations".to_owned(), Value::Null, 200, None, "List[Organization]"),
        ("POST", "/api/organizations".to_owned(), json!({"name": " research ", "defaultRegionId": "eu"}), 201,
            Some(cluster::CreateOrganization { name: "research".into(), default_region: Some("eu".parse().unwrap()) }.into()), "Organization"),
        ("DELETE", format!("/api/organizations/{}", uuid::Uuid::from_u128(7)), Value::Null, 204,
            Some(cluster::DeleteOrganization { organization_id: OrganizationId(uuid::Uuid::from_u128(7)) }.into()), ""),
        ("GET", format!("{organization}/users"), Value::Null, 200, Some(members::ListMembers { organization_id: organization_id() }.into()), "List[OrganizationUser]"),
        ("POST", format!("{organization}/users/{user}/access"), json!({"role": "member", "assignedRoleIds": [role]}), 200,
            Some(members::SetAccess { organization_id: organization_id(), user_id: UserId(user), role: MemberRole::Member, role_ids: [role].into() }.into()), "OrganizationUser"),
        ("DELETE", format!("{organization}/users/{user}"), Value::Null, 204,
            Some(members::RemoveMember { organization_id: organization_id(), user_id: Some(UserId(user)) }.into()), ""),
        ("POST", format!("{organization}/leave"), Value::Null, 204,
            Some(members::RemoveMember { organization_id: organization_id(), user_id: None }.into()), ""),
        ("GET", format!("{organization}/roles"), Value::Null, 200, Some(members::ListRoles { organization_id: organization_id() }.into()), "List[OrganizationRole]"),
        ("POST", format!("{organization}/roles"), json!({"name": "r", "description": "d", "permissions": ["write:sandboxes"]}), 201, put_role(None), "OrganizationRole"),
        ("PUT", format!("{organization}/roles/{role}"), json!({"name": "r", "description": "d", "permissions": ["write:sandboxes"]}), 200, put_role(Some(role)), "OrganizationRole"),
        ("DELETE", format!("{organization}/roles/{role}"), Value::Null, 204,
            Some(members::DeleteRole { organization_id: organization_id(), role_id: role }.into()), ""),
        ("GET", format!("{organization}/invitations"), Value::Null, 200,
            Some(members::ListInvitations { organization_id: organization_id() }.into()), "List[OrganizationInvitation]"),
        ("POST", format!("{organization}/invitations"), json!({"email": "bob@example.org", "role": "owner", "assignedRoleIds": []}), 201,
            Some(members::Invite {
                organization_id: organization_id(),
                email: "bob@example.org".into(),
                role: MemberRole::Owner,
                role_ids: [].into(),
                expires_at_ms: None,
                dashboard: "http://127.0.0.1:9100/dashboard/".into(),
            }.into()), "OrganizationInvitation"),
        ("PUT", format!("{organization}/invitations/{role}"), json!({"role": "member", "assignedRoleIds": []}), 200,
            Some(members::ReviseInvitation {
                organization_id: organization_id(),
                invitation_id: role,
                role: MemberRole::Member,
                role_ids: [].into(),
                expires_at_ms: None,
            }.into()), "OrganizationInvitation"),
        ("POST", format!("{organization}/invitations/{role}/cancel"), Value::Null, 204,
            Some(members::CancelInvitation { organization_id: organization_id(), invitation_id: role }.into()), ""),
        ("GET", "/api/organizations/invitations".to_owned(), Value::Null, 200, Some(members::ListOwnInvitations {}.into()), "List[OrganizationInvitation]"),
        ("GET", "/api/organizations/invitations/count".to_owned(), Value::Null, 200, Some(members::ListOwnInvitations {}.into()), ""),
        ("POST", format!("/api/organizations/invitations/{role}/accept"), Value::Null, 200,
            Some(members::AcceptInvitation { invitation_id: role }.into()), "OrganizationInvitation"),
        ("POST", format!("/api/organizations/invitations/{role}/decline"), Value::Null, 200,
            Some(members::DeclineInvitation { invitation_id: role }.into()), ""),
        ("POST", "/api/invitations/read".to_owned(), json!({"token": "t"}), 200,
            Some(members::ReadInvitation { token: Password("t".into()) }.into()), "OrganizationInvitation"),
        ("POST", "/api/invitations/redeem".to_owned(), json!({"token": "t", "name": " Bob "}), 200,
            Some(members::RedeemInvitation { token: Password("t".into()), name: Some("Bob".into()) }.into()), ""),
        ("GET", format!("{organization}/usage"), Value::Null, 200, Some(regional::Usage { organization_id: organization_id() }.into()), "OrganizationUsageOverview"),
        ("GET", format!("/api/audit/organizations/{}?limit=1&action=create&page=2", organization_id()), Value::Null, 200,
            Some(regional::Audit(AuditQuery {
                organization_id: organization_id(),
                from_ms: None,
                to_ms: None,
                before: None,
                actor_id: None,
                action: Some("create".into()),
                target_type: None,
                target_id: None,
                status: None,
                limit: 3,
            }).into()), "PaginatedAuditLogs"),
        ("GET", "/api/audit/scenarios".to_owned(), Value::Null, 200, None, "AuditScenarios"),
        ("GET", format!("{organization}/usage/days"), Value::Null, 200, Some(regional::Usage { organization_id: organization_id() }.into()), ""),
        ("GET", format!("{analytics}/sandbox/{id}/usage?from=1970-01-01T00:00:01Z"), Value::Null, 200,
            Some(regional::UseOfSandbox { organization_id: organization_id(), sandbox_id: id, from_ms: 1_000, until_ms: u64::MAX }.into()),
            "List[UsagePeriod]"),
        ("GET", format!("{analytics}/usage/sandbox"), Value::Null, 200, used(0, u64::MAX), "List[SandboxUsage]"),
        ("GET", format!("{analytics}/usage/aggregated?from=1970-01-01T00:00:01Z&to=1970-01-01T00:00:02.000000Z"), Value::Null, 200,
            used(1_000, 2_000), "AggregatedUsage"),
        ("PATCH", format!("{organization}/quota"), json!({"maxCpuPerSandbox": 2, "snapshotQuota": null}), 204,
            Some(regional::SetQuota {
                organization_id: organization_id(),
                region: None,
                change: QuotaChange { cpu_per_sandbox: Some(2), ..Default::default() },
            }.into()), ""),
        ("PATCH", format!("{organization}/quota/eu"), json!({"totalCpuQuota": 8, "totalMemoryQuota": null, "totalGpuQuota": null}), 204,
            Some(regional::SetQuota {
                organization_id: organization_id(),
                region: Some("eu".parse().unwrap()),
                change: QuotaChange { total_cpu: Some(8), ..Default::default() },
            }.into()), ""),
        ("GET", format!("{organization}/available-sandbox-classes"), Value::Null, 200, None, "List[AvailableSandboxClass]"),
        ("POST", format!("{webhooks}/app-portal-access"), Value::Null, 200, None, "WebhookAppPortalAccess"),
        ("GET", format!("{webhooks}/initialization-status"), Value::Null, 200, None, "WebhookInitializationStatus"),
        ("POST", format!("{webhooks}/initialize"), Value::Null, 201, None, "WebhookInitializationStatus"),
        ("POST", format!("{webhooks}/refresh-endpoints"), Value::Null, 204,
            Some(hooks::RefreshWebhooks { organization_id: organization_id() }.into()), ""),
        ("GET", format!("{webhooks}/endpoints"), Value::Null, 200, Some(hooks::ListWebhooks { organization_id: organization_id() }.into()), ""),
        ("POST", format!("{webhooks}/endpoints"), json!({"url": "https://example.org", "events": ["sandbox.created"]}), 201,
            Some(hooks::CreateWebhook {
                organization_id: organization_id(),
                url: "https://example.org".into(),
                description: String::new(),
                events: [WebhookEvent::SandboxCreated].into(),
                enabled: true,
            }.into()), ""),
        ("GET", endpoint.clone(), Value::Null, 200, Some(hooks::GetWebhook { organization_id: organization_id(), webhook_id: role }.into()), ""),
        ("PATCH", endpoint.clone(), json!({"enabled": false}), 200,
            Some(hooks::ReviseWebhook {
                organization_id: organization_id(),
                webhook_id: role,
                change: WebhookChange { enabled: Some(false), ..Default::default() },
            }.into()), ""),
        ("DELETE", endpoint.clone(), Value::Null, 204, Some(hooks::DeleteWebhook { organization_id: organization_id(), webhook_id: role }.into()), ""),
        ("GET", format!("{endpoint}/secret"), Value::Null, 200, Some(hooks::RevealSecret { organization_id: organization_id(), webhook_id: role }.into()), ""),
        ("POST", format!("{endpoint}/secret/rotate"), Value::Null, 200,
            Some(hooks::RotateSecret { organization_id: organization_id(), webhook_id: role }.into()), ""),
        ("POST", format!("{endpoint}/test"), Value::Null, 202, Some(hooks::TestWebhook { organization_id: organization_id(), webhook_id: role }.into()), ""),
        ("GET", format!("{webhooks}/messages?limit=7"), Value::Null, 200,
            Some(hooks::ListMessages { organization_id: organization_id(), filter: MessageFilter::All, limit: 7 }.into()), ""),
        ("GET", format!("{webhooks}/dead-letters"), Value::Null, 200,
            Some(hooks::ListMessages { organization_id: organization_id(), filter: MessageFilter::GivenUp, limit: 50 }.into()), ""),
        ("POST", format!("{webhooks}/messages/{message_id}/resend"), json!({"endpointId": role}), 202,
            Some(hooks::ResendMessage { organization_id: organization_id(), message_id, webhook_id: Some(role) }.into()), ""),
        ("PATCH", format!("{organization}/default-region"), json!({"defaultRegionId": "eu"}), 204,
            Some(cluster::SetDefaultRegion { organization_id: organization_id(), region: "eu".parse().unwrap() }.into()), ""),
        ("PATCH", format!("{organization}/default-queue-timeout"), json!({"defaultQueueTimeout": 20}), 204,
            Some(cluster::SetDefaultQueue { organization_id: organization_id(), minutes: Some(20) }.into()), ""),
        ("PATCH", format!("{organization}/default-queue-timeout"), json!({"defaultQueueTimeout": null}), 204,
            Some(cluster::SetDefaultQueue { organization_id: organization_id(), minutes: None }.into()), ""),
        ("PUT", format!("{organization}/egress-policy"), json!({}), 204,
            Some(cluster::SetOrganizationEgressPolicy { organization_id: organization_id(), policy: Default::default() }.into()), ""),
        ("PUT", format!("/api/sandbox/{NAME}/egress-policy"), json!({}), 200,
            Some(regional::SetEgressPolicy { sandbox: by_name(), policy: Default::default() }.into()), ""),
        ("PATCH", format!("{organization}/egress-policy"), json!({}), 200,
            Some(cluster::UpdateOrganizationEgressPolicy { organization_id: organization_id(), update: Default::default() }.into()), ""),
        ("PATCH", format!("/api/sandbox/{NAME}/egress-policy"), json!({}), 200,
            Some(regional::UpdateEgressPolicy { sandbox: by_name(), update: Default::default() }.into()), ""),
        ("GET", "/api/egress-rule-sets".to_owned(), Value::Null, 200, Some(cluster::ListRuleSets {}.into()), ""),
        ("PATCH", "/api/egress-rule-sets/pypi".to_owned(), json!({}), 200,
            Some(cluster::UpdateRuleSet { name: "pypi".parse().unwrap(), update: Default::default() }.into()), ""),
        ("DELETE", "/api/egress-rule-sets/pypi".to_owned(), Value::Null, 204,
            Some(cluster::DeleteRuleSet { name: "pypi".parse().unwrap() }.into()), ""),
        ("GET", format!("/api/sandbox/{NAME}/egress-log?after=7"), Value::Null, 200,
            Some(regional::ReadEgressLog { sandbox: by_name(), after_us: 7 }.into()), ""),
        ("POST", format!("{organization}/unsuspend"), Value::Null, 204,
            Some(cluster::Suspend { organization_id: organization_id(), suspension: None }.into()), ""),
        ("GET", organization, Value::Null, 200, None, "Organization"),
    ]
}

#[tokio::test]
async fn every_route_calls_its_operation_and_responds_in_the_documented_shape() {
    for (method, path, body, status, op, model) in route_cases() {
        let api = TestApi::new();

        let response = api.request(method, &path, body).await;

        assert_eq!(response.status, status, "{method} {path}: {}", response.body);
        assert_eq!(api.last_op(), op, "{method} {path}");
        if !model.is_empty() {
            Reference::load().check(model, &response.body, &path);
        }
    }
}

#[tokio::test]
async fn only_the_force_parameter_forces_a_node_removal() {
    for route in ["cluster/nodes", "runners"] {
        for (query, force) in [("", false), ("?force=false", false), ("?force=true", true)] {
            let api = TestApi::new();
            let path = format!("/api/{route}/{}{query}", NodeId(6));
            // These are reqwest's default headers.
            let request = with_key("DELETE", &path).header("accept", "*/*");

            let response = api.send(request.body(Body::empty()).unwrap()).await;

            assert_eq!(response.status, 204, "{path}: {}", response.body);
            assert_eq!(
                api.last_op(),
                Some(cluster::RemoveNode { node_id: NodeId(6), force }.into()),
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn openapi_operation_ids_match_reference() {
    let api = TestApi::new();
    let document = api.request("GET", "/api/openapi.json", Value::Null).await.body;
    let reference: Value = serde_json::from_str(REFERENCE).unwrap();
    let paths = document["paths"].as_object().unwrap();
    assert_eq!(document["servers"][0]["url"], "/api");
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));

    let mut documented = 0;
    for operation in reference["operations"].as_array().unwrap() {
        let [method, path, id] =
            ["method", "path", "operationId"].map(|key| operation[key].as_str().unwrap());
        let actual = &paths[path][method];
        assert_eq!(actual["operationId"], id, "{method} {path}");
        assert!(actual["responses"].get(operation["success"].to_string()).is_some(), "{method} {path}");
        documented += 1;
    }
    // The extra routes are Atoll extensions (cluster, default quota, invitation links, daily usage, users,
    // settings, domains, checkpoints, egress, services and webhooks) and the sandbox usage routes, whose reference
    // document has no operation IDs.
    let all: usize = paths.values().map(|item| item.as_object().unwrap().len()).sum();
    assert_eq!(all, documented + 83);

    for (model, required) in Reference::load().required {
        let schema = &document["components"]["schemas"][&model]["required"];
        let schema: Vec<&str> =
            schema.as_array().expect(&model).iter().map(|f| f.as_str().unwrap()).collect();
        for field in required.keys() {
            assert!(schema.contains(&field.as_str()), "{model}.{field} is not required in the document");
        }
    }
}

#[tokio::test]
async fn audit_log_records_actor_and_outcome() {
    let api = TestApi::new();
    api.request("GET", "/api/sandbox", Value::Null).await;
    let request = with_key("POST", &format!("/api/sandbox/{NAME}/stop"))
        .header("x-forwarded-for", "192.0.2.1, 10.0.0.1")
        .header("user-agent", "sdk");
    api.send(request.body(Body::empty()).unwrap()).await;
    api.request(
        "PATCH",
        &format!("/api/organizations/{}/quota", organization_id()),
        json!({"volumeQuota": 5}),
    )
    .await;
    api.send(Request::post("/api/sandbox").body(Body::empty()).unwrap()).await;

    let changes = api.audit_entries.lock().clone();
    let entry = |n: usize| {
        let AuditEntry { action, target_type, target_id, status, .. } = changes[n].clone();
        (action, target_type, target_id.unwrap_or_default(), status)
    };
    assert_eq!(entry(0), ("stop".into(), "sandbox".into(), NAME.into(), Some(200)));
    assert_eq!(
        entry(1),
        ("update_quota".into(), "organization".into(), organization_id().to_string(), Some(400))
    );
    assert_eq!(changes.len(), 2, "unauthenticated requests must not be audited: {changes:?}");
    assert_eq!(
        (changes[0].address.as_deref(), changes[0].user_agent.as_deref()),
        (Some("192.0.2.1"), Some("sdk"))
    );
    // A cancelled request is audited too. First consume the permit that earlier requests left in the gate.
    api.control.gate.notified().await;
    let cancelled = api
        .router
        .clone()
        .oneshot(with_key("POST", &format!("/api/sandbox/{NAME}/start")).body(Body::empty()).unwrap());
    drop(tokio::time::timeout(Duration::from_millis(50), cancelled).await);
    let last = api.audit_entries.lock().last().cloned().unwrap();
    assert_eq!((last.action.as_str(), last.status), ("start", None));
    assert_eq!(changes[0].key, Some(("dtn".into(), key().reveal()[65..].into())));
}
