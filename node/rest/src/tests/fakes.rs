//! Fakes of the API's dependencies: the control plane, the directory and build logs.

use atoll_api::ids::{CheckpointId, SnapshotId};
use atoll_api::sandbox::RecordKind;
use atoll_api::services::{Service, ServiceSource, ServiceState};
use atoll_api::termination::{Termination, TerminationReason};
use atoll_ops::regional::ServiceOp;

use super::*;

pub type Script = Box<dyn Fn(&Op) -> Result<OpResponse, OpError> + Send + Sync>;

/// Returns scripted responses and records each call.
pub struct FakeControl {
    pub script: Mutex<Script>,
    pub calls: Mutex<Vec<(RequestId, Op)>>,
    /// Start operations block until this is notified.
    pub gate: Notify,
}

#[async_trait]
impl Control for FakeControl {
    async fn perform(&self, caller: &Caller, request_id: &RequestId, op: Op) -> Result<OpResponse, OpError> {
        assert!(caller.is_anonymous() || caller.organization_id == organization_id());
        self.calls.lock().push((request_id.clone(), op.clone()));
        if matches!(op, Op::Region(RegionOp::Sandbox(SandboxOp::Start(_)))) {
            self.gate.notified().await;
        }
        (self.script.lock())(&op)
    }

    fn set_stable_target(&self, _: &Caller, op: &mut Op) {
        if let Op::Region(RegionOp::Sandbox(SandboxOp::Create(create))) = op {
            create.0.target = "oldest".parse().ok();
        }
    }

    async fn largest_node_memory_mib(&self, _: Option<&atoll_api::ids::RegionName>) -> Option<u64> {
        Some(24 * 1024)
    }
}

/// Returns the response of a healthy cluster.
pub fn healthy(op: &Op) -> Result<OpResponse, OpError> {
    match op {
        Op::Region(op) => healthy_sandboxes(op),
        Op::Catalogue(op) => Ok(healthy_catalogue(op)),
        Op::Cluster(op) => Ok(healthy_cluster(op)),
        Op::Member(op) => Ok(healthy_members(op)),
        Op::Webhook(op) => Ok(healthy_webhooks(op)),
    }
}

pub fn healthy_sandboxes(op: &RegionOp) -> Result<OpResponse, OpError> {
    let sandbox = |change: &dyn Fn(&mut SandboxRecord)| {
        let mut view = view();
        change(&mut view.record);
        Ok(OpResponse::Sandbox(Box::new(view)))
    };
    let access = |port| PreviewAccess { sandbox_id: sandbox_id(), port, token: "p".repeat(32) };
    let signed = |port| SignedPreview { sandbox_id: sandbox_id(), port, token: "s".repeat(16) };
    match op {
        RegionOp::Sandbox(op) => match op {
            SandboxOp::Get(regional::Get { sandbox: SandboxReference::Name(name) }) if name != NAME => {
                Err(OpError::NotFound("sandbox not found".into()))
            }
            SandboxOp::Stop(_) => sandbox(&|record| {
                record.desired = Desired::Stopped;
                record.phase = Phase::Stopped;
            }),
            SandboxOp::Delete(_) => sandbox(&|record| record.desired = Desired::Deleted),
            SandboxOp::Pause(_) => sandbox(&|record| {
                record.desired = Desired::Paused;
                record.phase = Phase::Paused;
            }),
            SandboxOp::Create(_)
            | SandboxOp::Get(_)
            | SandboxOp::Start(_)
            | SandboxOp::Resize(_)
            | SandboxOp::Recover(_) => sandbox(&|_| {}),
            SandboxOp::EntrypointLogs(_) => Ok(OpResponse::Metrics(Metrics(Some("\"said\"".into())))),
            SandboxOp::Metrics(_) => {
                Ok(OpResponse::Metrics(Metrics(Some(r#"{"cpuCount": 2, "memUsed": 5}"#.into()))))
            }
            SandboxOp::GetTermination(_) => {
                Ok(OpResponse::Termination(Termination { reason: TerminationReason::Idle, at_ms: 0 }))
            }
            SandboxOp::GetTimeline(_) => Ok(OpResponse::Timeline(Vec::new())),
            SandboxOp::Touch(_) => Ok(OpResponse::Done),
        },
        RegionOp::Settings(op) => match op {
            SettingsOp::SetLabels(set) => sandbox(&|record| record.labels = set.labels.clone()),
            SettingsOp::UpdateLabels(op) => {
                sandbox(&|record| record.labels = op.update.apply_to(&record.labels))
            }
            SettingsOp::SetPublic(set) => sandbox(&|record| record.access.public = set.public),
            SettingsOp::SetPublicPort(set) => {
                sandbox(&|record| record.access.public_ports.extend(Some(set.port).filter(|_| set.public)))
            }
            SettingsOp::SetTtl(_)
            | SettingsOp::SetTimeout(_)
            | SettingsOp::SetIntervals(_)
            | SettingsOp::SetEgress(_)
            | SettingsOp::UpdateEgressPolicy(_)
            | SettingsOp::SetSecrets(_) => sandbox(&|_| {}),
        },
        RegionOp::Service(op) => {
            let service = Service::new("web", ServiceSource::Api, None, ServiceState::Ready);
            Ok(match op {
                ServiceOp::ListServices(_) => OpResponse::Services(vec![service]),
                ServiceOp::GetService(_) | ServiceOp::SetService(_) | ServiceOp::RestartService(_) => {
                    OpResponse::Service(Box::new(service))
                }
                ServiceOp::DeleteService(_) => OpResponse::Done,
                ServiceOp::GetServiceLogs(_) => OpResponse::ServiceLogs(Default::default()),
            })
        }
        RegionOp::Egress(op) => match op {
            regional::EgressOp::SetEgressPolicy(set) => {
                sandbox(&|record| record.spec.egress.policy = set.policy.clone().non_empty())
            }
            regional::EgressOp::ReadEgressLog(_) => Ok(OpResponse::EgressLog(Default::default())),
        },
        RegionOp::Access(op) => match op {
            AccessOp::GrantAccess(_) => Ok(OpResponse::SigningKey(Password("sbx_a.b".into()))),
            AccessOp::RevokeSsh(_) => sandbox(&|_| {}),
            AccessOp::PreviewToken(request) => Ok(OpResponse::PreviewToken(access(request.port))),
            AccessOp::SignPreview(request) => Ok(OpResponse::SignedPreview(signed(request.port))),
            AccessOp::SigningKey(_) => Ok(OpResponse::SigningKey(Password("k".repeat(64)))),
            AccessOp::RotateSigningKey(_) => Ok(OpResponse::SigningKey(Password("n".repeat(64)))),
            AccessOp::ListSshTokens(_) => Ok(OpResponse::SshTokens(Vec::new())),
            AccessOp::RevokeSshById(_) => Ok(OpResponse::Done),
            AccessOp::IssueSsh(request) => Ok(OpResponse::SshAccess(SshAccess {
                is_concurrent: request.concurrent == Some(true),
                id: uuid::Uuid::from_u128(9),
                sandbox_id: sandbox_id(),
                token: "t".repeat(32),
                created_at_ms: NOW_MS,
                expires_at_ms: NOW_MS + 60_000,
            })),
            AccessOp::ValidateSsh(request) => Ok(OpResponse::SshValidity(SshValidity {
                sandbox_id: request.token.starts_with('t').then(sandbox_id),
            })),
            AccessOp::ExpirePreview(_) | AccessOp::ExpirePreviews(_) => Ok(OpResponse::Done),
        },
        RegionOp::Disk(op) => match op {
            DiskOp::Archive(_) => sandbox(&|record| {
                (record.desired, record.phase) = (Desired::Archived, Phase::Archived);
                record.storage.disk = Disk::Saved(checkpoint());
            }),
            DiskOp::Fork(fork) => sandbox(&|record| {
                record.name = fork.name.clone().unwrap_or_else(|| NAME.to_owned());
                record.origin.parent = Some(sandbox_id());
            }),
            DiskOp::Snapshot(_) => sandbox(&|record| {
                let purpose = CapturePurpose::Snapshot {
                    id: SnapshotId(uuid::Uuid::nil()),
                    name: "s".into(),
                    memory: Default::default(),
                };
                record.storage.captures.insert(1, purpose);
            }),
            DiskOp::Forks(_) | DiskOp::Ancestors(_) => Ok(OpResponse::Sandboxes(vec![view()])),
            DiskOp::ForkMany(_) => {
                Ok(OpResponse::Forks(vec![Ok(view()), Err(OpError::NoCapacity("full".into()))]))
            }
            DiskOp::CreateCheckpoint(_) | DiskOp::DeleteCheckpoint(_) => {
                Ok(OpResponse::Checkpoint(Box::new(atoll_consensus::state::region::HistoryEntry {
                    id: CheckpointId(uuid::Uuid::nil()),
                    name: None,
                    is_automatic: false,
                    disk: checkpoint(),
                    memory: None,
                    layers: Vec::new(),
                    expires_at_ms: None,
                })))
            }
            DiskOp::DiffCheckpoints(_) => {
                Ok(OpResponse::CheckpointDiff(atoll_ops::regional::CheckpointDiff {
                    from: CheckpointId(uuid::Uuid::nil()),
                    to: Some(CheckpointId(uuid::Uuid::nil())),
                    diff: Default::default(),
                }))
            }
            DiskOp::TakeRestorePoint(_) | DiskOp::RollBack(_) => sandbox(&|_| {}),
        },
        RegionOp::List(op) => match op {
            ListOp::List(_) => Ok(OpResponse::Page(SandboxPage {
                items: vec![view()],
                next_cursor: None,
                unreachable_regions: Vec::new(),
                total: None,
            })),
            ListOp::Order(_) | ListOp::Listed(_) | ListOp::KeptOrder(_) => {
                Err(OpError::Internal("no handler calls this operation".into()))
            }
        },
        RegionOp::Volume(op) => match op {
            VolumeOp::CreateVolume(_) | VolumeOp::Volume(_) => Ok(OpResponse::Volume(Box::new(volume()))),
            VolumeOp::FindVolume(_) => Ok(OpResponse::AnyVolume(Box::new(AnyVolume::Disk(volume())))),
            VolumeOp::CreateBucket(_) => Ok(OpResponse::AnyVolume(Box::new(bucket()))),
            VolumeOp::ListVolumes(_) => Ok(OpResponse::VolumeList(VolumeList {
                volumes: vec![AnyVolume::Disk(volume()), bucket()],
                unreachable_regions: Vec::new(),
            })),
            VolumeOp::UsersOfBucket(_) | VolumeOp::VolumesOfRegion(_) => {
                Err(OpError::Internal("no handler calls this operation".into()))
            }
            VolumeOp::DeleteVolume(_) => Ok(OpResponse::Done),
        },
        RegionOp::Usage(op) => match op {
            UsageOp::UsageOfRegion(_) | UsageOp::UseBySandboxInRegion(_) => {
                Err(OpError::Internal("no handler calls this operation".into()))
            }
            UsageOp::Usage(_) | UsageOp::SetQuota(_) => Ok(OpResponse::Usage(vec![usage()])),
            UsageOp::UseOfSandbox(_) => Ok(OpResponse::Spans(vec![span()])),
            UsageOp::UseBySandbox(_) => {
                let top = vec![(sandbox_id(), span())];
                Ok(OpResponse::ItemizedUse(Box::new(ItemizedUse { count: 1, total: Some(span()), top })))
            }
        },
        RegionOp::Audit(op) => match op {
            AuditOp::AuditOfNode(_) => Err(OpError::Internal("no handler calls this operation".into())),
            AuditOp::Audit(_) => {
                Ok(OpResponse::Audit(AuditPage { entries: vec![audit_entry(2), audit_entry(1)], total: 5 }))
            }
        },
        RegionOp::Peer(_) => Err(OpError::Internal("no handler calls this operation".into())),
        RegionOp::Outbox(op) => match op {
            OutboxOp::WatchInRegion(_) | OutboxOp::MessagesOfRegion(_) | OutboxOp::ResendInRegion(_) => {
                Err(OpError::Internal("no handler calls this operation".into()))
            }
        },
    }
}

fn volume() -> VolumeView {
    let mut disk = view();
    (disk.record.name, disk.record.spec.kind) = ("volume/data".to_owned(), RecordKind::Volume);
    VolumeView { disk, used_bytes: Some(5) }
}

fn bucket() -> AnyVolume {
    let record = BucketRecord {
        organization_id: view().record.organization_id,
        name: "theirs".into(),
        endpoint: "https://s3.example.org".parse().unwrap(),
        region: "eu-1".into(),
        bucket: "data".into(),
        prefix: String::new(),
        read_only: true,
        sealed_key: vec![1],
        created_at_ms: NOW_MS,
    };
    AnyVolume::Bucket(BucketView { bucket_id: sandbox_id(), record })
}

pub fn healthy_catalogue(op: &CatalogueOp) -> OpResponse {
    let listed =
        || [("base", 1), ("Alpine", 2), ("debian", 3)].map(|(name, n)| (name.to_owned(), snapshot_record(n)));
    match op {
        CatalogueOp::ListSnapshots(request) => {
            OpResponse::SnapshotList(request.0.select(listed().iter().map(|(name, record)| (name, record))))
        }
        CatalogueOp::FindSnapshots(_) => OpResponse::Snapshots(listed().to_vec()),
        CatalogueOp::GetSnapshot(request) if request.id_or_name == "captured" => {
            let source = SnapshotSource::Sandbox { sandbox_id: sandbox_id() };
            OpResponse::Snapshot(Box::new(("captured".into(), SnapshotRecord { source, ..own_snapshot().1 })))
        }
        CatalogueOp::GetSnapshot(request) if request.id_or_name != "mine" => {
            OpResponse::Snapshot(Box::new(("base".into(), snapshot_record(1))))
        }
        CatalogueOp::GetSnapshot(_)
        | CatalogueOp::CreateSnapshot(_)
        | CatalogueOp::ActivateSnapshot(_)
        | CatalogueOp::RetrySnapshot(_) => OpResponse::Snapshot(Box::new(own_snapshot())),
        CatalogueOp::LocateSnapshot(_) => OpResponse::Names(vec!["eu".into()]),
        CatalogueOp::WarmSnapshot(_) => OpResponse::Warming(Default::default()),
        CatalogueOp::ListRegistries(_) => OpResponse::Registries(vec![registry()]),
        CatalogueOp::GetRegistry(_) | CatalogueOp::CreateRegistry(_) | CatalogueOp::UpdateRegistry(_) => {
            OpResponse::Registry(Box::new(registry()))
        }
        CatalogueOp::ListSecrets(_) => OpResponse::Secrets((1..=3).map(secret).collect()),
        CatalogueOp::GetSecret(_) | CatalogueOp::CreateSecret(_) | CatalogueOp::UpdateSecret(_) => {
            OpResponse::Secret(Box::new(secret(1)))
        }
        CatalogueOp::TagSnapshot(_)
        | CatalogueOp::DeleteSnapshot(_)
        | CatalogueOp::DeleteRegistry(_)
        | CatalogueOp::DeleteSecret(_) => OpResponse::Done,
    }
}

pub fn healthy_cluster(op: &ClusterOp) -> OpResponse {
    match op {
        ClusterOp::ClusterStatus(_) => OpResponse::Cluster(cluster_view()),
        ClusterOp::ListClusterCredentials(_) => OpResponse::ClusterCredentials(Vec::new()),
        ClusterOp::CreateJoinToken(_) => {
            OpResponse::JoinToken(IssuedJoinToken { token: "join".into(), expires_at_ms: NOW_MS })
        }
        ClusterOp::GrantPush(_) => {
            OpResponse::PushGrant(PushGrant { secret: key().reveal().to_owned(), expires_at_ms: NOW_MS })
        }
        ClusterOp::ListApiKeys(_) => OpResponse::ApiKeys(cluster_state().api_keys.into_values().collect()),
        ClusterOp::CreateOrganization(cluster::CreateOrganization { name, .. }) => {
            let (id, record) = cluster_state().organizations.into_iter().next().unwrap();
            OpResponse::Organization(Box::new((id, OrganizationRecord { name: name.clone(), ..record })))
        }
        ClusterOp::CreateApiKey(cluster::CreateApiKey { name, permissions, .. }) => {
            let record = cluster_state().api_keys.into_values().next().unwrap();
            let record = ApiKeyRecord { name: name.clone(), permissions: permissions.clone(), ..record };
            OpResponse::ApiKey(Box::new(NewApiKey { secret: Password(key().reveal().to_owned()), record }))
        }
        ClusterOp::CreateUser(_) => {
            let record = cluster_state().api_keys.into_values().next().unwrap();
            OpResponse::ApiKey(Box::new(NewApiKey { secret: Password(key().reveal().to_owned()), record }))
        }
        ClusterOp::ListWarmPools(_) => OpResponse::WarmPools(WarmPools {
            pools: vec![warm_pool_view(2)],
            unreachable_regions: vec!["us".parse().unwrap()],
        }),
        ClusterOp::CreateWarmPool(cluster::CreateWarmPool { size, .. })
        | ClusterOp::ResizeWarmPool(cluster::ResizeWarmPool { size, .. }) => {
            OpResponse::WarmPool(Box::new(warm_pool_view(*size)))
        }
        ClusterOp::DiagnoseCluster(_) => OpResponse::Diagnostics(atoll_api_rest::ClusterDiagnostics {
            now: atoll_api_rest::Timestamp(0),
            nodes: Vec::new(),
        }),
        ClusterOp::CheckReplication(_) => OpResponse::Replication(Default::default()),
        ClusterOp::DrainNode(cluster::DrainNode { node_id, .. }) => {
            let moved = atoll_ops::MovedSandbox {
                sandbox_id: sandbox_id(),
                name: "mine".into(),
                to: *node_id,
                interruption_ms: 400,
                restarted: Vec::new(),
            };
            OpResponse::Drain(DrainStep {
                moved: Some(moved),
                left: 2,
                volumes_left: 0,
                staying: 1,
                unmovable: vec!["sandbox linked: it is paused".into()],
                restarting: Vec::new(),
                only_here: 1,
                only_here_names: vec!["linked".into()],
            })
        }
        ClusterOp::DefaultQuota(cluster::DefaultQuota { change }) => {
            OpResponse::Quota(atoll_consensus::state::region::DefaultQuota::default().changed(*change).quota)
        }
        ClusterOp::UpdateOrganizationEgressPolicy(_) => OpResponse::EgressPolicy(Default::default()),
        ClusterOp::GetClusterConfig(_) => OpResponse::ClusterConfig(Vec::new()),
        ClusterOp::ListRuleSets(_) => OpResponse::RuleSets(BTreeMap::new()),
        ClusterOp::UpdateRuleSet(op) => OpResponse::Rules(op.update.new_rules()),
        ClusterOp::CheckClusterDomain(_) => OpResponse::ClusterDomain(Box::default()),
        ClusterOp::BackUp(_) => OpResponse::Backup(Box::new(backup())),
        ClusterOp::GetBackupSchedule(_) => OpResponse::BackupSchedule(Box::default()),
        ClusterOp::ScheduleBackups(_) => OpResponse::Done,
        ClusterOp::RemoveNode(_)
        | ClusterOp::RemoveRegion(_)
        | ClusterOp::RevokeClusterCredential(_)
        | ClusterOp::EnableClusterDomain(_)
        | ClusterOp::DisableClusterDomain(_)
        | ClusterOp::CordonNode(_)
        | ClusterOp::HoldVersion(_)
        | ClusterOp::SetDefaultIsolation(_)
        | ClusterOp::UpdateClusterConfig(_)
        | ClusterOp::Rotate(_)
        | ClusterOp::DeleteApiKey(_)
        | ClusterOp::DeleteOrganization(_)
        | ClusterOp::SetDefaultRegion(_)
        | ClusterOp::SetDefaultQueue(_)
        | ClusterOp::SetCollector(_)
        | ClusterOp::RequireIsolation(_)
        | ClusterOp::SetSshAuthorities(_)
        | ClusterOp::SetOrganizationEgressPolicy(_)
        | ClusterOp::DeleteRuleSet(_)
        | ClusterOp::GiveDomains(_)
        | ClusterOp::PointDomain(_)
        | ClusterOp::DeleteDomain(_)
        | ClusterOp::Suspend(_)
        | ClusterOp::DeleteWarmPool(_) => OpResponse::Done,
    }
}

fn audit_entry(at_ms: u64) -> AuditEntry {
    AuditEntry {
        id: uuid::Uuid::from_u128(at_ms.into()),
        at_ms,
        organization_id: organization_id(),
        actor_id: uuid::Uuid::from_u128(2),
        actor: "Ada".into(),
        key: Some(("dtn".into(), "abc".into())),
        action: "create".into(),
        target_type: "sandbox".into(),
        target_id: Some("box".into()),
        status: Some(200),
        address: Some("192.0.2.1".into()),
        user_agent: None,
        source: None,
    }
}

/// An hour of one CPU with 2 GiB of memory.
fn span() -> Span {
    Span { from_ms: NOW_MS, until_ms: NOW_MS + 3_600_000, used: ResourceTime(3_600_000, 7_200_000, 0) }
}

fn usage() -> RegionUsage {
    let total = Resources { cpu: 4, memory_gib: 0, disk_gib: 30 };
    let per_sandbox = Resources { cpu: 2, memory_gib: 0, disk_gib: 0 };
    let used = NodeUsage { cpu: 1, memory_gib: 2, disk_gib: 3, sandboxes: 1 };
    RegionUsage {
        region: "eu".parse().unwrap(),
        quota: Quota { total, per_sandbox },
        used,
        volumes: 1,
        days: [(20_454, ResourceTime(3_600_000, 0, 0))].into(),
    }
}

pub fn healthy_members(op: &MemberOp) -> OpResponse {
    let role = || RoleView {
        role_id: uuid::Uuid::from_u128(1),
        name: "Developer".into(),
        description: String::new(),
        permissions: [Permission::WriteSandboxes].into(),
        is_built_in: true,
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    };
    let member = || MemberView {
        user_id: UserId(uuid::Uuid::from_u128(2)),
        organization_id: organization_id(),
        name: "Ada".into(),
        email: "ada@example.org".into(),
        role: MemberRole::Member,
        roles: vec![role()],
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    };
    let invitation = || InvitationView {
        invitation_id: uuid::Uuid::from_u128(3),
        organization_id: organization_id(),
        organization_name: "research".into(),
        email: "bob@example.org".into(),
        invited_by: "Ada".into(),
        role: MemberRole::Member,
        roles: vec![role()],
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
        expires_at_ms: NOW_MS + 1,
    };
    match op {
        MemberOp::ListMembers(_) => OpResponse::Members(vec![member()]),
        MemberOp::SetAccess(_) | MemberOp::LinkLogin(_) => OpResponse::Member(Box::new(member())),
        MemberOp::ListRoles(_) => OpResponse::Roles(vec![role()]),
        MemberOp::PutRole(_) => OpResponse::Role(Box::new(role())),
        MemberOp::ListInvitations(_) | MemberOp::ListOwnInvitations(_) => {
            OpResponse::Invitations(vec![invitation()])
        }
        MemberOp::Invite(_) => OpResponse::Invited(Box::new(Invited {
            invitation: invitation(),
            link: Password("http://here/dashboard/#invitation=t".into()),
            is_mailed: false,
        })),
        MemberOp::ReviseInvitation(_) | MemberOp::AcceptInvitation(_) | MemberOp::ReadInvitation(_) => {
            OpResponse::Invitation(Box::new(invitation()))
        }
        MemberOp::RedeemInvitation(_) => OpResponse::Joined(Joined {
            organization_id: organization_id(),
            organization_name: "research".into(),
            key: Some(Password(key().reveal().to_owned())),
        }),
        MemberOp::RemoveMember(_)
        | MemberOp::DeleteRole(_)
        | MemberOp::CancelInvitation(_)
        | MemberOp::DeclineInvitation(_) => OpResponse::Done,
    }
}

pub fn healthy_webhooks(op: &WebhookOp) -> OpResponse {
    let webhook_id = uuid::Uuid::from_u128(1);
    let record = || WebhookRecord {
        organization_id: organization_id(),
        url: "https://example.org/hook".into(),
        description: "ours".into(),
        events: [WebhookEvent::SandboxCreated].into(),
        enabled: true,
        disabled_because: None,
        sealed_secret: vec![1],
        replaced: None,
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    };
    let secret = || Password("whsec_c2VjcmV0".into());
    let message_id = MessageId { region: None, number: 1, at_ms: NOW_MS };
    match op {
        WebhookOp::ListWebhooks(_) => OpResponse::Webhooks(vec![(webhook_id, record())]),
        WebhookOp::GetWebhook(_) | WebhookOp::ReviseWebhook(_) => {
            OpResponse::Webhook(Box::new((webhook_id, record())))
        }
        WebhookOp::CreateWebhook(_) => {
            OpResponse::NewWebhook(Box::new(NewWebhook { webhook_id, record: record(), secret: secret() }))
        }
        WebhookOp::RevealSecret(_) | WebhookOp::RotateSecret(_) => {
            OpResponse::EndpointSecret(EndpointSecret { secret: secret(), previous_until_ms: Some(NOW_MS) })
        }
        WebhookOp::TestWebhook(_) => OpResponse::MessageId(message_id),
        WebhookOp::ListMessages(_) => {
            let event = OutboxEvent::Test { test_id: webhook_id, endpoint_id: webhook_id };
            let attempt = Attempt { at_ms: NOW_MS, took_ms: 5, status: Some(500), error: Some("no".into()) };
            let mut delivery = Delivery::due(NOW_MS);
            delivery.record_attempt(attempt, DeliveryState::GivenUp);
            let message = OutboxMessage { at_ms: NOW_MS, event, deliveries: [(webhook_id, delivery)].into() };
            OpResponse::Messages(MessagePage {
                messages: vec![(message_id, message)],
                dropped: 2,
                unreachable_regions: vec!["us".parse().unwrap()],
            })
        }
        WebhookOp::DeleteWebhook(_) | WebhookOp::ResendMessage(_) | WebhookOp::RefreshWebhooks(_) => {
            OpResponse::Done
        }
    }
}

pub struct NoBlobs;

#[async_trait]
impl atoll_store::any_store::Blobs for NoBlobs {
    async fn read(&self, _: atoll_runtime::Digest) -> Option<(u64, atoll_store::any_store::Blob)> {
        None
    }
}

pub struct FakeDirectory;

/// Returns the only sandbox in the fake directory. Used by token tests.
pub fn known_sandbox() -> SandboxFacts {
    SandboxFacts {
        sandbox_id: sandbox_id(),
        organization_id: organization_id(),
        preview_token_hash: TokenHash::of("p"),
        public: false,
        phase: Phase::Running,
        placement: Placement { node_id: NodeId(5), generation: Generation(1) },
        signing_key_version: 3,
        public_ports: Default::default(),
        previews_revoked_at_ms: 0,
        wakes: false,
        request_host: None,
        https_ports: Default::default(),
        is_e2b: false,
    }
}

pub const FORMER_MEMBER: UserId = UserId(uuid::Uuid::from_u128(404));

#[async_trait]
impl Directory for FakeDirectory {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        let facts = known_sandbox();
        if sandbox_id == facts.sandbox_id { Ok(facts) } else { Err(DirectoryError::NotFound) }
    }
    async fn sandbox_consistent(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.sandbox(sandbox_id).await
    }
    async fn signed_preview(&self, _: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn ssh_token(&self, _: &SshToken) -> Result<SshGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn api_key(&self, presented: &ApiKey) -> Result<Caller, DirectoryError> {
        if *presented == unreachable_key() {
            return Err(DirectoryError::Unreachable("eu".into()));
        }
        let single_permission =
            Permission::ALL.iter().find(|permission| key_with(**permission) == *presented);
        let is_push_key = *presented == push_key();
        (*presented == key() || single_permission.is_some() || is_push_key)
            .then(|| Caller {
                organization_id: organization_id(),
                user_id: UserId(uuid::Uuid::from_u128(2)),
                key_name: if is_push_key { "registry push 1" } else { "k" }.into(),
                permissions: single_permission.map(|permission| [*permission].into()),
            })
            .ok_or(DirectoryError::NotFound)
    }
    async fn issuer_may(&self, issuer: atoll_api::access::Issuer, _: &[Permission]) -> bool {
        issuer.user_id != FORMER_MEMBER
    }
    async fn ssh_token_ended(&self, _: &SshGrant) {
        std::future::pending().await
    }
}

/// A build log that echoes the request. In follow mode the stream stays open.
pub struct FakeLogs;

impl BuildLogSource for FakeLogs {
    fn read(&self, key: SnapshotKey, reading: LogReadMode) -> BoxStream<'static, Bytes> {
        let line = stream::iter([Bytes::from(format!("{} {reading:?}\n", key.name))]);
        match reading {
            LogReadMode::Now => line.boxed(),
            LogReadMode::Follow => line.chain(stream::pending()).boxed(),
        }
    }
}
