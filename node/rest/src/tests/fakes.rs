//! Stand-ins for what the door asks: control, the directory, the logs of builds.

use super::*;

pub type Script = Box<dyn Fn(&Verb) -> Result<VerbAnswer, VerbError> + Send + Sync>;

/// Answers as told, and remembers what it was asked.
pub struct FakeControl {
    pub script: Mutex<Script>,
    pub asked: Mutex<Vec<(RequestId, Verb)>>,
    /// A start waits for it.
    pub gate: Notify,
}

#[async_trait]
impl Control for FakeControl {
    async fn perform(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        verb: Verb,
    ) -> Result<VerbAnswer, VerbError> {
        assert!(caller.is_nobody() || caller.organization_id == organization_id());
        self.asked.lock().unwrap().push((request_id.clone(), verb.clone()));
        if matches!(verb, Verb::Sandbox(SandboxVerb::Start(_))) {
            self.gate.notified().await;
        }
        (self.script.lock().unwrap())(&verb)
    }
}

/// What a healthy system says.
pub fn healthy(verb: &Verb) -> Result<VerbAnswer, VerbError> {
    match verb {
        Verb::Sandbox(verb) => healthy_sandboxes(verb),
        Verb::Catalogue(verb) => Ok(healthy_catalogue(verb)),
        Verb::Cluster(verb) => Ok(healthy_cluster(verb)),
        Verb::Member(verb) => Ok(healthy_members(verb)),
        Verb::Webhook(verb) => Ok(healthy_webhooks(verb)),
    }
}

pub fn healthy_sandboxes(verb: &SandboxVerb) -> Result<VerbAnswer, VerbError> {
    let sandbox = |change: &dyn Fn(&mut SandboxRecord)| {
        let mut view = view();
        change(&mut view.record);
        Ok(VerbAnswer::Sandbox(Box::new(view)))
    };
    let access = |port| PreviewAccess { sandbox_id: sandbox_id(), port, token: "p".repeat(32) };
    let signed = |port| SignedPreview { sandbox_id: sandbox_id(), port, token: "s".repeat(16) };
    match verb {
        SandboxVerb::Get(sandboxes::Get { sandbox: SandboxReference::Name(name) }) if name != NAME => {
            Err(VerbError::NotFound("sandbox not found".into()))
        }
        SandboxVerb::Stop(_) => sandbox(&|record| {
            record.desired = Desired::Stopped;
            record.phase = Phase::Stopped;
        }),
        SandboxVerb::Delete(_) => sandbox(&|record| record.desired = Desired::Deleted),
        SandboxVerb::Pause(_) => sandbox(&|record| {
            record.desired = Desired::Paused;
            record.phase = Phase::Paused;
        }),
        SandboxVerb::SetLabels(set) => sandbox(&|record| record.labels = set.labels.clone()),
        SandboxVerb::SetPublic(set) => sandbox(&|record| record.public = set.public),
        SandboxVerb::SetPublicPort(set) => {
            sandbox(&|record| record.public_ports.extend(Some(set.port).filter(|_| set.public)))
        }
        SandboxVerb::GrantAccess(_) => Ok(VerbAnswer::SigningKey(Password("sbx_a.b".into()))),
        SandboxVerb::Archive(_) => sandbox(&|record| {
            (record.desired, record.phase) = (Desired::Archived, Phase::Archived);
            record.disk = Disk::Checkpoint(checkpoint());
        }),
        SandboxVerb::Fork(fork) => sandbox(&|record| {
            record.name = fork.name.clone().unwrap_or_else(|| NAME.to_owned());
            record.parent = Some(sandbox_id());
        }),
        SandboxVerb::Snapshot(_) => sandbox(&|record| {
            let purpose = CapturePurpose::Snapshot {
                id: uuid::Uuid::nil(),
                name: "s".into(),
                memory: Default::default(),
            };
            record.captures.insert(1, purpose);
        }),
        SandboxVerb::Forks(_) | SandboxVerb::Ancestors(_) => Ok(VerbAnswer::Sandboxes(vec![view()])),
        SandboxVerb::CreateVolume(_) | SandboxVerb::Volume(_) => Ok(VerbAnswer::Volume(Box::new(volume()))),
        SandboxVerb::FindVolume(_) => Ok(VerbAnswer::AnyVolume(Box::new(AnyVolume::Disk(volume())))),
        SandboxVerb::CreateBucket(_) => Ok(VerbAnswer::AnyVolume(Box::new(bucket()))),
        SandboxVerb::ListVolumes(_) => Ok(VerbAnswer::AnyVolumes(vec![AnyVolume::Disk(volume()), bucket()])),
        SandboxVerb::Create(_)
        | SandboxVerb::Get(_)
        | SandboxVerb::Save(_)
        | SandboxVerb::Start(_)
        | SandboxVerb::Resize(_)
        | SandboxVerb::Recover(_)
        | SandboxVerb::SetTtl(_)
        | SandboxVerb::SetIntervals(_)
        | SandboxVerb::SetEgress(_)
        | SandboxVerb::SetSecrets(_)
        | SandboxVerb::RevokeSsh(_) => sandbox(&|_| {}),
        SandboxVerb::List(_) => Ok(VerbAnswer::Page(SandboxPage {
            items: vec![view()],
            next_cursor: None,
            unreachable_regions: vec!["us".parse().unwrap(), "ap".parse().unwrap()],
            total: None,
        })),
        SandboxVerb::EntrypointLogs(_) => Ok(VerbAnswer::Metrics(Metrics(Some("\"said\"".into())))),
        SandboxVerb::Metrics(_) => {
            Ok(VerbAnswer::Metrics(Metrics(Some(r#"{"cpuCount": 2, "memUsed": 5}"#.into()))))
        }
        SandboxVerb::Order(_)
        | SandboxVerb::Listed(_)
        | SandboxVerb::KeptOrder(_)
        | SandboxVerb::UsageOfRegion(_)
        | SandboxVerb::UseBySandboxInRegion(_)
        | SandboxVerb::AuditOfNode(_)
        | SandboxVerb::WatchInRegion(_)
        | SandboxVerb::MessagesOfRegion(_)
        | SandboxVerb::ResendInRegion(_)
        | SandboxVerb::UsersOfBucket(_)
        | SandboxVerb::VolumesOfRegion(_) => Err(VerbError::Internal("no door asks for it".into())),
        SandboxVerb::Audit(_) => {
            Ok(VerbAnswer::Audit(AuditPage { entries: vec![change(2), change(1)], total: 5 }))
        }
        SandboxVerb::Usage(_) | SandboxVerb::SetQuota(_) => Ok(VerbAnswer::Usage(vec![usage()])),
        SandboxVerb::UseOfSandbox(_) => Ok(VerbAnswer::Spans(vec![span()])),
        SandboxVerb::UseBySandbox(_) => {
            let most = vec![(sandbox_id(), span())];
            Ok(VerbAnswer::ItemizedUse(Box::new(ItemizedUse { count: 1, total: Some(span()), most })))
        }
        SandboxVerb::PreviewToken(ask) => Ok(VerbAnswer::PreviewToken(access(ask.port))),
        SandboxVerb::SignPreview(ask) => Ok(VerbAnswer::SignedPreview(signed(ask.port))),
        SandboxVerb::SigningKey(_) => Ok(VerbAnswer::SigningKey(Password("k".repeat(64)))),
        SandboxVerb::RotateSigningKey(_) => Ok(VerbAnswer::SigningKey(Password("n".repeat(64)))),
        SandboxVerb::IssueSsh(_) => Ok(VerbAnswer::SshAccess(SshAccess {
            id: uuid::Uuid::from_u128(9),
            sandbox_id: sandbox_id(),
            token: "t".repeat(32),
            created_at_ms: NOW_MS,
            expires_at_ms: NOW_MS + 60_000,
        })),
        SandboxVerb::ValidateSsh(ask) => Ok(VerbAnswer::SshValidity(SshValidity {
            sandbox_id: ask.token.starts_with('t').then(sandbox_id),
        })),
        SandboxVerb::Touch(_)
        | SandboxVerb::ExpirePreview(_)
        | SandboxVerb::ExpirePreviews(_)
        | SandboxVerb::DeleteVolume(_) => Ok(VerbAnswer::Done),
    }
}

fn volume() -> VolumeView {
    let mut disk = view();
    (disk.record.name, disk.record.spec.volumes) = ("volume/data".to_owned(), Volumes::Itself);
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

pub fn healthy_catalogue(verb: &CatalogueVerb) -> VerbAnswer {
    match verb {
        CatalogueVerb::ListSnapshots(_) => VerbAnswer::Snapshots(
            [("base", 1), ("Alpine", 2), ("debian", 3)]
                .map(|(name, n)| (name.to_owned(), snapshot_record(n)))
                .to_vec(),
        ),
        CatalogueVerb::GetSnapshot(ask) if ask.id_or_name == "captured" => {
            let source = SnapshotSource::Sandbox { sandbox_id: sandbox_id() };
            VerbAnswer::Snapshot(Box::new(("captured".into(), SnapshotRecord { source, ..own_snapshot().1 })))
        }
        CatalogueVerb::GetSnapshot(ask) if ask.id_or_name != "mine" => {
            VerbAnswer::Snapshot(Box::new(("base".into(), snapshot_record(1))))
        }
        CatalogueVerb::GetSnapshot(_)
        | CatalogueVerb::CreateSnapshot(_)
        | CatalogueVerb::ActivateSnapshot(_)
        | CatalogueVerb::RetrySnapshot(_) => VerbAnswer::Snapshot(Box::new(own_snapshot())),
        CatalogueVerb::ListRegistries(_) => VerbAnswer::Registries(vec![registry()]),
        CatalogueVerb::GetRegistry(_)
        | CatalogueVerb::CreateRegistry(_)
        | CatalogueVerb::UpdateRegistry(_) => VerbAnswer::Registry(Box::new(registry())),
        CatalogueVerb::ListSecrets(_) => VerbAnswer::Secrets((1..=3).map(secret).collect()),
        CatalogueVerb::GetSecret(_) | CatalogueVerb::CreateSecret(_) | CatalogueVerb::UpdateSecret(_) => {
            VerbAnswer::Secret(Box::new(secret(1)))
        }
        CatalogueVerb::DeleteSnapshot(_)
        | CatalogueVerb::DeleteRegistry(_)
        | CatalogueVerb::DeleteSecret(_) => VerbAnswer::Done,
    }
}

pub fn healthy_cluster(verb: &ClusterVerb) -> VerbAnswer {
    match verb {
        ClusterVerb::ClusterStatus(_) => VerbAnswer::Cluster(cluster_view()),
        ClusterVerb::CreateJoinToken(_) => {
            VerbAnswer::JoinToken(Invitation { token: "join".into(), expires_at_ms: NOW_MS })
        }
        ClusterVerb::GrantPush(_) => {
            VerbAnswer::PushGrant(PushGrant { secret: key().reveal().to_owned(), expires_at_ms: NOW_MS })
        }
        ClusterVerb::ListApiKeys(_) => VerbAnswer::ApiKeys(cluster_state().api_keys.into_values().collect()),
        ClusterVerb::CreateOrganization(cluster::CreateOrganization { name, .. }) => {
            let (id, record) = cluster_state().organizations.into_iter().next().unwrap();
            VerbAnswer::Organization(Box::new((id, OrganizationRecord { name: name.clone(), ..record })))
        }
        ClusterVerb::CreateApiKey(cluster::CreateApiKey { name, permissions, .. }) => {
            let record = cluster_state().api_keys.into_values().next().unwrap();
            let record = ApiKeyRecord { name: name.clone(), permissions: permissions.clone(), ..record };
            VerbAnswer::ApiKey(Box::new(NewApiKey { secret: Password(key().reveal().to_owned()), record }))
        }
        ClusterVerb::CreateUser(_) => {
            let record = cluster_state().api_keys.into_values().next().unwrap();
            VerbAnswer::ApiKey(Box::new(NewApiKey { secret: Password(key().reveal().to_owned()), record }))
        }
        ClusterVerb::ListWarmPools(_) => VerbAnswer::WarmPools(WarmPools {
            pools: vec![warm_pool_view(2)],
            unreachable_regions: vec!["us".parse().unwrap()],
        }),
        ClusterVerb::CreateWarmPool(cluster::CreateWarmPool { size, .. })
        | ClusterVerb::ResizeWarmPool(cluster::ResizeWarmPool { size, .. }) => {
            VerbAnswer::WarmPool(Box::new(warm_pool_view(*size)))
        }
        ClusterVerb::DrainNode(cluster::DrainNode { node_id, .. }) => {
            let moved = atoll_ops::MovedSandbox {
                sandbox_id: sandbox_id(),
                name: "mine".into(),
                to: *node_id,
                interruption_ms: 400,
            };
            VerbAnswer::Drain(DrainStep { moved: Some(moved), left: 2, staying: 1, only_here: 1 })
        }
        ClusterVerb::DefaultQuota(cluster::DefaultQuota { change }) => {
            VerbAnswer::Quota(atoll_consensus::state::region::DefaultQuota::default().changed(*change).quota)
        }
        ClusterVerb::BackUp(_) => VerbAnswer::Backup(Box::new(backup())),
        ClusterVerb::RemoveNode(_)
        | ClusterVerb::CordonNode(_)
        | ClusterVerb::HoldVersion(_)
        | ClusterVerb::Rotate(_)
        | ClusterVerb::DeleteApiKey(_)
        | ClusterVerb::DeleteOrganization(_)
        | ClusterVerb::SetDefaultRegion(_)
        | ClusterVerb::SetDefaultQueue(_)
        | ClusterVerb::SetCollector(_)
        | ClusterVerb::RequireIsolation(_)
        | ClusterVerb::SetSshAuthorities(_)
        | ClusterVerb::GiveDomains(_)
        | ClusterVerb::PointDomain(_)
        | ClusterVerb::DeleteDomain(_)
        | ClusterVerb::Suspend(_)
        | ClusterVerb::DeleteWarmPool(_) => VerbAnswer::Done,
    }
}

fn change(at_ms: u64) -> AuditEntry {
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
    Span { from_ms: NOW_MS, until_ms: NOW_MS + 3_600_000, used: Used(3_600_000, 7_200_000, 0) }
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
        days: [(20_454, Used(3_600_000, 0, 0))].into(),
    }
}

pub fn healthy_members(verb: &MemberVerb) -> VerbAnswer {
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
    match verb {
        MemberVerb::ListMembers(_) => VerbAnswer::Members(vec![member()]),
        MemberVerb::SetAccess(_) => VerbAnswer::Member(Box::new(member())),
        MemberVerb::ListRoles(_) => VerbAnswer::Roles(vec![role()]),
        MemberVerb::PutRole(_) => VerbAnswer::Role(Box::new(role())),
        MemberVerb::ListInvitations(_) | MemberVerb::ListOwnInvitations(_) => {
            VerbAnswer::Invitations(vec![invitation()])
        }
        MemberVerb::Invite(_) => VerbAnswer::Invited(Box::new(Invited {
            invitation: invitation(),
            link: Password("http://here/dashboard/#invitation=t".into()),
            is_mailed: false,
        })),
        MemberVerb::ReviseInvitation(_) | MemberVerb::AcceptInvitation(_) | MemberVerb::ReadInvitation(_) => {
            VerbAnswer::Invitation(Box::new(invitation()))
        }
        MemberVerb::RedeemInvitation(_) => VerbAnswer::Joined(Joined {
            organization_id: organization_id(),
            organization_name: "research".into(),
            key: Some(Password(key().reveal().to_owned())),
        }),
        MemberVerb::RemoveMember(_)
        | MemberVerb::DeleteRole(_)
        | MemberVerb::CancelInvitation(_)
        | MemberVerb::DeclineInvitation(_) => VerbAnswer::Done,
    }
}

pub fn healthy_webhooks(verb: &WebhookVerb) -> VerbAnswer {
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
    match verb {
        WebhookVerb::ListWebhooks(_) => VerbAnswer::Webhooks(vec![(webhook_id, record())]),
        WebhookVerb::GetWebhook(_) | WebhookVerb::ReviseWebhook(_) => {
            VerbAnswer::Webhook(Box::new((webhook_id, record())))
        }
        WebhookVerb::CreateWebhook(_) => {
            VerbAnswer::NewWebhook(Box::new(NewWebhook { webhook_id, record: record(), secret: secret() }))
        }
        WebhookVerb::RevealSecret(_) | WebhookVerb::RotateSecret(_) => {
            VerbAnswer::EndpointSecret(EndpointSecret { secret: secret(), previous_until_ms: Some(NOW_MS) })
        }
        WebhookVerb::TestWebhook(_) => VerbAnswer::MessageId(message_id),
        WebhookVerb::ListMessages(_) => {
            let event = OutboxEvent::Test { test_id: webhook_id, endpoint_id: webhook_id };
            let attempt = Attempt { at_ms: NOW_MS, took_ms: 5, status: Some(500), error: Some("no".into()) };
            let mut delivery = Delivery::due(NOW_MS);
            delivery.note(attempt, Next::GivenUp);
            let message = OutboxMessage { at_ms: NOW_MS, event, deliveries: [(webhook_id, delivery)].into() };
            VerbAnswer::Messages(MessagePage {
                messages: vec![(message_id, message)],
                dropped: 2,
                unreachable_regions: vec!["us".parse().unwrap()],
            })
        }
        WebhookVerb::DeleteWebhook(_) | WebhookVerb::ResendMessage(_) | WebhookVerb::RefreshWebhooks(_) => {
            VerbAnswer::Done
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

/// The only sandbox that it knows: for tokens.
pub fn held() -> SandboxFacts {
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
    }
}

pub const FORMER_MEMBER: UserId = UserId(uuid::Uuid::from_u128(404));

#[async_trait]
impl Directory for FakeDirectory {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        let facts = held();
        if sandbox_id == facts.sandbox_id { Ok(facts) } else { Err(DirectoryError::NotFound) }
    }
    async fn sandbox_now(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.sandbox(sandbox_id).await
    }
    async fn signed_preview(&self, _: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn ssh_token(&self, _: &SshToken) -> Result<SshGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn api_key(&self, shown: &ApiKey) -> Result<Caller, DirectoryError> {
        if *shown == unreachable_key() {
            return Err(DirectoryError::Unreachable("eu".into()));
        }
        let one = Permission::ALL.iter().find(|permission| key_with(**permission) == *shown);
        let pushes = *shown == push_key();
        (*shown == key() || one.is_some() || pushes)
            .then(|| Caller {
                organization_id: organization_id(),
                user_id: UserId(uuid::Uuid::from_u128(2)),
                key_name: if pushes { "registry push 1" } else { "k" }.into(),
                permissions: one.map(|permission| [*permission].into()),
            })
            .ok_or(DirectoryError::NotFound)
    }
    fn has_left(&self, _: OrganizationId, user_id: UserId) -> bool {
        user_id == FORMER_MEMBER
    }
    async fn ssh_token_ended(&self, _: &SshGrant) {
        std::future::pending().await
    }
}

/// A log that says what was asked for. Followed, it never ends.
pub struct FakeLogs;

impl BuildLogSource for FakeLogs {
    fn read(&self, key: SnapshotKey, reading: Reading) -> BoxStream<'static, Bytes> {
        let line = stream::iter([Bytes::from(format!("{} {reading:?}\n", key.name))]);
        match reading {
            Reading::Now => line.boxed(),
            Reading::Follow => line.chain(stream::pending()).boxed(),
        }
    }
}
