//! Table tests for the admission and planning of creates.

use atoll_api::buckets::BucketMount;
use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{SandboxId, SnapshotId, UserId};
use atoll_api::isolation::Isolation::{Gvisor, SharedKernel, Vm};
use atoll_api::labels::LabelSettings;
use atoll_api::sandbox::{Phase, RecordKind, Resources, VolumeMount};

use super::CreateRejection::*;
use super::placement::{MAX_PROPOSALS, PEER_DISCOVERY_MS};
use uuid::Uuid;

use super::*;
use crate::place::{Reason, RuntimeFeatures};
use crate::queue::QUEUE_DEPTH_MAX;
use crate::state::cluster::{
    NodeAddresses, NodeCapacity, NodeRecord, OrganizationRecord, SnapshotMemory, SnapshotRecord,
    SnapshotSource, SnapshotState, WarmPoolRecord,
};
use crate::state::region::tests::world::{
    NODE_CAPACITY, NOW_MS, SMALL, World, create, new_sandbox, organization, sandbox_id,
};
use crate::state::region::{NewSandbox, RegionCommand, RegionRejection};

const POOL: WarmPoolId = WarmPoolId(Uuid::from_u128(7));
const SNAPSHOT: SnapshotId = SnapshotId(Uuid::from_u128(8));

type Setup = fn(&mut Case);

/// A request through node 1, in a region of two empty nodes whose replica is current.
struct Case {
    world: World,
    cluster: ClusterState,
    loads: BTreeMap<NodeId, NodeLoadView>,
    exclusions: Exclusions,
    snapshot: SnapshotRecord,
    spec: atoll_api::sandbox::SandboxSpec,
    settings: LabelSettings,
    resume_memory: bool,
    queue_minutes: Option<u32>,
    linked_node: Option<NodeId>,
    volume_node: Option<NodeId>,
    requested_node: Option<NodeId>,
    are_secrets_replicated: bool,
    attempts: Attempts,
}

fn home() -> RegionName {
    "eu".parse().unwrap()
}

fn mount(path: &str) -> VolumeMount {
    VolumeMount {
        volume: sandbox_id(99),
        name: "data".into(),
        path: path.into(),
        sub_path: String::new(),
        read_only: false,
    }
}

impl Case {
    fn new(setup: Setup) -> Case {
        let mut cluster = ClusterState::default();
        let node = NodeRecord {
            name: "n1".into(),
            region: home(),
            zone: None,
            addresses: NodeAddresses {
                mesh: String::new(),
                public_mesh: None,
                http: String::new(),
                https: None,
                ssh: String::new(),
            },
            capacity: NodeCapacity { total: NODE_CAPACITY, sandboxes_max: 1 },
            command_version: u32::MAX,
            joined_at_ms: 0,
            cordoned: false,
            cas: Default::default(),
            is_joining: false,
        };
        cluster.nodes.insert(NodeId(1), node);
        let record = OrganizationRecord {
            name: "Default".into(),
            created_by: UserId(Uuid::nil()),
            created_at_ms: 0,
            default_region: None,
            suspension: None,
            default_queue_minutes: None,
            settings: Default::default(),
        };
        cluster.organizations.insert(organization(1), record);
        let healthy = NodeLoadView { heartbeat_age_ms: Some(10), ..NodeLoadView::default() };
        let mut case = Case {
            world: World::with_nodes(2),
            cluster,
            loads: [1, 2].map(|node| (NodeId(node), healthy)).into(),
            exclusions: Exclusions::default(),
            snapshot: SnapshotRecord::preloaded(SNAPSHOT, "image".into(), SMALL, NOW_MS),
            spec: new_sandbox("new", 1).spec,
            settings: LabelSettings::default(),
            resume_memory: false,
            queue_minutes: None,
            linked_node: None,
            volume_node: None,
            requested_node: None,
            are_secrets_replicated: true,
            attempts: Attempts { has_caught_up: true, ..Attempts::default() },
        };
        setup(&mut case);
        case
    }

    fn admit(&self) -> Result<Admitted, CreateRejection> {
        let request = SandboxRequest {
            organization_id: organization(1),
            spec: self.spec.clone(),
            settings: self.settings,
            snapshot: &self.snapshot,
            resume_memory: self.resume_memory,
            queue_minutes: self.queue_minutes,
            near: NodeId(1),
            linked_node: self.linked_node,
            are_secrets_replicated: self.are_secrets_replicated,
        };
        admit(&self.cluster, &self.world.state, request)
    }

    fn plan(&self) -> CreatePlan {
        let Case { cluster, loads, exclusions, .. } = self;
        let view = RegionView { name: &home(), cluster, region: &self.world.state, loads, exclusions };
        plan_create(
            &view,
            &Admitted {
                volume_node: self.volume_node,
                requested_node: self.requested_node,
                ..self.admit().unwrap()
            },
            &self.attempts,
            0,
        )
    }

    fn organization(&mut self) -> &mut OrganizationRecord {
        self.cluster.organizations.get_mut(&organization(1)).unwrap()
    }

    fn pool(&mut self) -> &mut Case {
        let pool = WarmPoolRecord {
            organization_id: organization(1),
            snapshot: self.spec.snapshot.clone(),
            region: home(),
            size: 1,
            error_reason: None,
            created_at_ms: 0,
            updated_at_ms: 0,
        };
        self.cluster.warm_pools.insert(POOL, pool);
        self
    }

    fn secret(&mut self) -> &mut Case {
        self.spec.secrets.variables.insert("TOKEN".into(), Uuid::nil());
        self
    }

    fn bucket(&mut self, path: &str) -> &mut Case {
        self.spec.buckets.push(BucketMount { mount: mount(path), access: None });
        self
    }

    fn use_docker_on(&mut self, nodes: &[u64]) {
        for node in nodes {
            self.loads.get_mut(&NodeId(*node)).unwrap().features = RuntimeFeatures::DOCKER;
        }
    }

    fn remove_rclone_from(&mut self, nodes: &[u64]) {
        for node in nodes {
            self.loads.get_mut(&NodeId(*node)).unwrap().features.buckets = false;
        }
    }

    fn docker(&mut self) -> &mut Case {
        self.settings.docker = Some(true);
        self
    }

    /// Requests the snapshot's memory, which node 2 can resume.
    fn memory(&mut self) -> &mut Case {
        self.snapshot.memory =
            Some(SnapshotMemory { image: "memory".into(), bytes: 1, resumes_by_default: false });
        self.world.state.nodes.get_mut(&NodeId(2)).unwrap().isolation = Gvisor;
        self.resume_memory = true;
        self
    }

    /// Like [`Case::memory`], but the snapshot asks for the memory instead of the request.
    fn default_memory(&mut self) -> &mut Case {
        self.memory().resume_memory = false;
        self.snapshot.memory.as_mut().unwrap().resumes_by_default = true;
        self.snapshot.default_user.clone_from(&self.spec.user);
        self
    }

    /// Returns a sandbox that takes all CPUs of the node.
    fn large(name: &str, node: u64) -> NewSandbox {
        let mut sandbox = new_sandbox(name, node);
        sandbox.spec.resources.cpu = NODE_CAPACITY.cpu;
        sandbox
    }

    fn fill(&mut self, nodes: &[u8]) -> &mut Case {
        for n in nodes {
            self.world.accept(create(*n, Case::large(&format!("s{n}"), (*n).into())));
        }
        self
    }

    fn enqueue(&mut self, count: u8) -> &mut Case {
        for n in 100..100 + count {
            let command = RegionCommand::QueueSandbox {
                sandbox_id: sandbox_id(n),
                snapshot_id: None,
                minutes: 5,
                waiting_max: Some(QUEUE_DEPTH_MAX),
                sandbox: Box::new(new_sandbox(&format!("s{n}"), 1)),
                now_ms: NOW_MS,
            };
            assert_eq!(self.world.state.apply(command), crate::state::region::RegionOutcome::Applied);
        }
        self
    }
}

fn target(node: u64, evictions: &[SandboxId]) -> Target {
    Target { node_id: NodeId(node), evictions: evictions.to_vec() }
}

fn on(node: u64) -> CreatePlan {
    CreatePlan::Place(target(node, &[]))
}

fn queued(minutes: u32) -> CreatePlan {
    CreatePlan::Queue { minutes }
}

#[track_caller]
fn assert_plans(table: &[(&str, Setup, CreatePlan)]) {
    for (name, setup, expected) in table {
        assert_eq!(Case::new(*setup).plan(), *expected, "{name}");
    }
}

#[test]
fn isolation_is_never_weaker_than_anyone_asks_for() {
    let table: &[(&str, Setup, Result<_, _>)] = &[
        ("default", |_| {}, Ok(SharedKernel)),
        ("label", |c| c.settings.isolation = Some(Gvisor), Ok(Gvisor)),
        ("organization", |c| c.organization().settings.isolation = Gvisor, Ok(Gvisor)),
        ("snapshot", |c| c.snapshot.isolation = Gvisor, Ok(Gvisor)),
        ("memory", |c| _ = c.memory(), Ok(Gvisor)),
        (
            "label against organization",
            |c| (c.settings.isolation, c.organization().settings.isolation) = (Some(SharedKernel), Gvisor),
            Err(WeakerThanMinimum(Gvisor)),
        ),
        (
            "label against snapshot",
            |c| (c.settings.isolation, c.snapshot.isolation) = (Some(SharedKernel), Gvisor),
            Err(WeakerThanSnapshot("base".into(), Gvisor)),
        ),
        ("VM", |c| c.settings.isolation = Some(Vm), Ok(Vm)),
        ("VM instead of memory", |c| c.memory().cluster.default_isolation = Vm, Ok(Vm)),
        ("Docker with a stronger default", |c| c.docker().cluster.default_isolation = Vm, Ok(Vm)),
        (
            "bucket in Docker's directory",
            |c| _ = c.docker().bucket("/var/lib/docker/x"),
            Err(MountHidesDocker),
        ),
        (
            "volume in Docker's directory",
            |c| c.docker().spec.kind = RecordKind::Sandbox { volumes: vec![mount("/var/lib/docker")] },
            Err(MountHidesDocker),
        ),
        ("beside Docker's directory", |c| _ = c.docker().bucket("/var/lib/docker2"), Ok(Gvisor)),
        ("Docker's directory without Docker", |c| _ = c.bucket("/var/lib/docker"), Ok(SharedKernel)),
    ];
    for (name, setup, expected) in table {
        assert_eq!(Case::new(*setup).admit().map(|sandbox| sandbox.spec.isolation), *expected, "{name}");
    }
}

#[test]
fn the_clusters_level_is_its_minimum_unless_that_is_lowered() {
    for (default, lowered, label, expected) in [
        (Gvisor, None, SharedKernel, Err(WeakerThanMinimum(Gvisor))),
        (Gvisor, None, Gvisor, Ok(Gvisor)),
        (Gvisor, None, Vm, Ok(Vm)),
        (Gvisor, Some(SharedKernel), SharedKernel, Ok(SharedKernel)),
        (Vm, None, Gvisor, Err(WeakerThanMinimum(Vm))),
        (Vm, Some(Gvisor), Gvisor, Ok(Gvisor)),
        (Vm, Some(Gvisor), SharedKernel, Err(WeakerThanMinimum(Gvisor))),
    ] {
        let mut case = Case::new(|_| {});
        (case.cluster.default_isolation, case.cluster.lowered_isolation) = (default, lowered);
        case.settings.isolation = Some(label);

        let level = case.admit().map(|sandbox| sandbox.spec.isolation);

        assert_eq!(level, expected, "{:?}", (default, lowered, label));
    }
}

#[test]
fn the_clusters_minimum_waits_for_the_end_of_an_upgrade() {
    let mut case = Case::new(|c| c.cluster.default_isolation = Gvisor);
    case.cluster.held_version = Some(crate::version::MIN_COMMAND_VERSION);
    assert_eq!(case.admit().map(|sandbox| sandbox.spec.isolation), Ok(Gvisor));

    case.settings.isolation = Some(SharedKernel);
    assert_eq!(case.admit().map(|sandbox| sandbox.spec.isolation), Ok(SharedKernel));
}

#[test]
fn with_a_lowered_minimum_a_label_overrides_the_default_but_no_requirement() {
    for (default, organization, snapshot, label, expected) in [
        (SharedKernel, SharedKernel, SharedKernel, None, Ok(SharedKernel)),
        (SharedKernel, SharedKernel, SharedKernel, Some(Gvisor), Ok(Gvisor)),
        (SharedKernel, Gvisor, SharedKernel, None, Ok(Gvisor)),
        (SharedKernel, SharedKernel, Gvisor, None, Ok(Gvisor)),
        (Gvisor, SharedKernel, SharedKernel, None, Ok(Gvisor)),
        (Gvisor, SharedKernel, SharedKernel, Some(Gvisor), Ok(Gvisor)),
        (Gvisor, SharedKernel, SharedKernel, Some(SharedKernel), Ok(SharedKernel)),
        (Gvisor, Gvisor, SharedKernel, Some(SharedKernel), Err(WeakerThanMinimum(Gvisor))),
        (Gvisor, SharedKernel, Gvisor, Some(SharedKernel), Err(WeakerThanSnapshot("base".into(), Gvisor))),
    ] {
        let mut case = Case::new(|_| {});
        (case.cluster.default_isolation, case.cluster.lowered_isolation) = (default, Some(SharedKernel));
        case.organization().settings.isolation = organization;
        (case.snapshot.isolation, case.settings.isolation) = (snapshot, label);

        let level = case.admit().map(|sandbox| sandbox.spec.isolation);

        assert_eq!(level, expected, "{:?}", (default, organization, snapshot, label));
    }
}

#[test]
fn a_label_overrides_the_level_of_a_snapshots_source() {
    for (organization, label, expected) in [
        (SharedKernel, None, Ok(Vm)),
        (SharedKernel, Some(SharedKernel), Ok(SharedKernel)),
        (Gvisor, Some(Gvisor), Ok(Gvisor)),
        (Gvisor, Some(SharedKernel), Err(WeakerThanMinimum(Gvisor))),
    ] {
        let mut case = Case::new(|_| {});
        case.organization().settings.isolation = organization;
        case.snapshot.source = SnapshotSource::Sandbox { sandbox_id: sandbox_id(1) };
        (case.snapshot.isolation, case.settings.isolation) = (Vm, label);

        assert_eq!(case.admit().map(|sandbox| sandbox.spec.isolation), expected, "{label:?}");
    }
}

#[test]
fn an_unavailable_default_never_falls_back() {
    fn strict(case: &mut Case) -> &mut Case {
        case.cluster.default_isolation = Gvisor;
        case
    }
    let rejected = || CreatePlan::Reject(NoIsolation(Gvisor));
    assert_plans(&[
        ("no node", |c| _ = strict(c), rejected()),
        ("no node, with a queue", |c| strict(c).queue_minutes = Some(5), rejected()),
        (
            "label with a lowered minimum",
            |c| {
                strict(c).cluster.lowered_isolation = Some(SharedKernel);
                c.settings.isolation = Some(SharedKernel);
            },
            on(1),
        ),
        ("one node", |c| strict(c).world.state.nodes.get_mut(&NodeId(2)).unwrap().isolation = Gvisor, on(2)),
    ]);
}

#[test]
fn virtual_machines_and_gvisor_are_offered_independently() {
    fn with_nodes(case: &mut Case, vm_node: u64) -> &mut Case {
        for number in [1, 2] {
            let node = case.world.state.nodes.get_mut(&NodeId(number)).unwrap();
            node.vm = number == vm_node;
            node.isolation = if node.vm { SharedKernel } else { Gvisor };
        }
        case
    }
    assert_plans(&[
        ("VM", |c| with_nodes(c, 2).settings.isolation = Some(Vm), on(2)),
        ("gVisor", |c| with_nodes(c, 1).settings.isolation = Some(Gvisor), on(2)),
        (
            "only gVisor",
            |c| with_nodes(c, 0).settings.isolation = Some(Vm),
            CreatePlan::Reject(NoIsolation(Vm)),
        ),
    ]);
}

#[test]
fn memory_is_resumed_only_if_requested_and_possible() {
    let table: &[(&str, Setup, bool)] = &[
        ("requested", |c| _ = c.memory(), true),
        ("by default", |c| _ = c.default_memory(), true),
        ("by default, with a mount", |c| _ = c.default_memory().bucket("/data"), false),
        ("by default, with another user", |c| c.default_memory().spec.user = "other".into(), false),
        ("not requested", |c| c.memory().resume_memory = false, false),
        ("shared kernel", |c| c.memory().settings.isolation = Some(SharedKernel), false),
        ("Docker", |c| _ = c.memory().docker(), false),
        ("no gVisor", |c| c.memory().world = World::with_nodes(2), false),
    ];
    for (name, setup, expected) in table {
        assert_eq!(Case::new(*setup).admit().unwrap().memory.is_some(), *expected, "{name}");
    }
}

#[test]
fn a_warm_pool_is_tried_once_if_a_member_could_serve_the_request() {
    let claim = || CreatePlan::Claim(POOL);
    assert_plans(&[
        ("no pool", |_| {}, on(1)),
        ("pool", |c| _ = c.pool(), claim()),
        ("failed claim", |c| c.pool().attempts.record_failed_claim(), on(1)),
        ("link", |c| c.pool().linked_node = Some(NodeId(2)), on(2)),
        ("memory", |c| _ = c.pool().memory(), on(2)),
        ("secret", |c| _ = c.pool().secret(), claim()),
        ("new secret", |c| c.pool().secret().are_secrets_replicated = false, on(1)),
        ("secret and a Docker node", |c| c.pool().secret().use_docker_on(&[1]), on(2)),
        (
            "build",
            |c| c.pool().snapshot.state = SnapshotState::Building,
            CreatePlan::WaitForBuild { snapshot_id: SNAPSHOT, target: target(1, &[]) },
        ),
    ]);
}

#[test]
fn a_sandbox_is_placed_only_where_its_features_work() {
    let reject = CreatePlan::Reject;
    assert_plans(&[
        ("volume", |c| c.volume_node = Some(NodeId(2)), on(2)),
        (
            "link before volume",
            |c| (c.linked_node, c.volume_node) = (Some(NodeId(2)), Some(NodeId(1))),
            on(2),
        ),
        ("bucket", |c| c.bucket("/data").remove_rclone_from(&[1]), on(2)),
        (
            "organization's policy",
            |c| {
                let policy = EgressPolicy { log: true, ..EgressPolicy::default() };
                c.organization().settings.egress_policy = Some(Box::new(policy));
                c.use_docker_on(&[1]);
            },
            on(2),
        ),
        (
            "no node for secrets, even with a queue",
            |c| {
                c.secret().use_docker_on(&[1, 2]);
                c.queue_minutes = Some(5);
            },
            reject(NoEgressControl),
        ),
        ("no node for buckets", |c| c.bucket("/data").remove_rclone_from(&[1, 2]), reject(NoBucketClient)),
        (
            "no buckets beside the volume",
            |c| {
                c.bucket("/data").remove_rclone_from(&[2]);
                c.volume_node = Some(NodeId(2));
            },
            reject(NoBucketClientBeside(BESIDE_VOLUMES)),
        ),
        ("no gVisor", |c| c.settings.isolation = Some(Gvisor), reject(NoIsolation(Gvisor))),
    ]);
}

#[test]
fn a_sandbox_is_queued_if_it_may_wait_and_must() {
    assert_plans(&[
        ("free capacity", |c| c.queue_minutes = Some(5), on(1)),
        ("one full node", |c| c.fill(&[1]).queue_minutes = Some(5), on(2)),
        ("full", |c| c.fill(&[1, 2]).queue_minutes = Some(5), queued(5)),
        (
            "organization's default",
            |c| c.fill(&[1, 2]).organization().default_queue_minutes = Some(9),
            queued(9),
        ),
        (
            "full beside the volume",
            |c| (c.fill(&[2]).queue_minutes, c.volume_node) = (Some(5), Some(NodeId(2))),
            queued(5),
        ),
        ("behind a backlog", |c| c.enqueue(101).queue_minutes = Some(5), queued(5)),
        ("behind a short queue", |c| _ = c.enqueue(1), CreatePlan::Retry(Delay::Queue)),
        ("after yielding", |c| c.enqueue(1).attempts.record_delay(Delay::Queue, MAX_YIELD_MS), on(1)),
    ]);
}

#[test]
fn a_sandbox_that_cannot_wait_is_rejected_with_the_reason() {
    let table: &[(&str, Setup)] = &[
        ("no queue timeout", |c| _ = c.fill(&[1, 2])),
        ("larger than any node", |c| {
            (c.spec.resources, c.queue_minutes) = (Resources { cpu: 99, ..SMALL }, Some(5))
        }),
    ];
    for (name, setup) in table {
        let plan = Case::new(*setup).plan();
        assert!(
            matches!(&plan, CreatePlan::Reject(NoCapacity(why)) if why.nodes.len() == 2),
            "{name}: {plan:?}"
        );
    }
    let plan = Case::new(|c| (c.fill(&[2]).linked_node, c.queue_minutes) = (Some(NodeId(2)), Some(5))).plan();
    let CreatePlan::Reject(NoCapacityBeside { node, .. }) = plan else { panic!("{plan:?}") };
    assert_eq!((node.node_id, node.reason), (NodeId(2), Reason::Cpus { free: 0, total: 4 }));
}

#[test]
fn retries_are_bounded_and_precede_evictions() {
    fn warm_member(c: &mut Case) -> &mut Case {
        let sandbox = Box::new(Case::large(&sandbox_id(2).to_string(), 2));
        c.world.accept(RegionCommand::CreateWarm {
            sandbox_id: sandbox_id(2),
            pool_id: POOL,
            sandbox,
            now_ms: NOW_MS,
        });
        c.world.accept(c.world.report(2, Phase::Running));
        c.fill(&[1])
    }
    fn refuse(c: &mut Case, nodes: usize) {
        for node in 1..=nodes as u64 {
            c.attempts.record_rejection(NodeId(node), RegionRejection::InsufficientCapacity).unwrap();
        }
    }
    assert_plans(&[
        ("no heartbeats yet", |c| c.loads.clear(), CreatePlan::Retry(Delay::Nodes)),
        (
            "still no heartbeats",
            |c| {
                (c.loads, c.queue_minutes) = (BTreeMap::new(), Some(5));
                c.attempts.record_delay(Delay::Nodes, PEER_DISCOVERY_MS);
            },
            queued(5),
        ),
        (
            "stale replica",
            |c| warm_member(c).attempts = Attempts::default(),
            CreatePlan::Retry(Delay::Replica),
        ),
        ("eviction", |c| _ = warm_member(c), CreatePlan::Place(target(2, &[sandbox_id(2)]))),
        ("refused once", |c| refuse(c, 1), on(2)),
        (
            "refused too often",
            |c| refuse(c, MAX_PROPOSALS),
            CreatePlan::Reject(Refused { nodes: MAX_PROPOSALS }),
        ),
    ]);
    let name_taken = || RegionRejection::NameTaken("new".into());
    assert_eq!(Attempts::default().record_rejection(NodeId(1), name_taken()), Err(name_taken()));
}

#[test]
fn a_sandbox_is_placed_on_the_architecture_of_its_snapshot_or_its_label() {
    use Architecture::{Amd64, Arm64};
    fn mixed(case: &mut Case) -> &mut Case {
        case.world.set_architectures(&[Amd64, Arm64]);
        case
    }
    assert_plans(&[
        ("built-in", |c| mixed(c).settings.architecture = None, on(1)),
        ("built-in beside a full node", |c| mixed(c).fill(&[1]).settings.architecture = None, on(2)),
        ("label", |c| mixed(c).settings.architecture = Some(Arm64), on(2)),
        ("snapshot", |c| mixed(c).snapshot.architecture = Some(Arm64), on(2)),
        (
            "full",
            |c| (mixed(c).fill(&[2]).snapshot.architecture, c.queue_minutes) = (Some(Arm64), Some(5)),
            queued(5),
        ),
        (
            "no such node",
            |c| {
                c.world.set_architectures(&[Amd64, Amd64]);
                (c.snapshot.architecture, c.queue_minutes) = (Some(Arm64), Some(5));
            },
            CreatePlan::Reject(NoArchitecture(Arm64)),
        ),
    ]);
    let conflict =
        Case::new(|c| (c.snapshot.architecture, c.settings.architecture) = (Some(Arm64), Some(Amd64)));
    assert_eq!(conflict.admit(), Err(OtherArchitectureThanSnapshot("base".into(), Arm64)));
}

#[test]
fn requested_node_bypasses_warm_pools_and_the_queue() {
    let pooled = Case::new(|c| c.pool().requested_node = Some(NodeId(2)));
    let full = Case::new(|c| {
        c.fill(&[2]);
        (c.requested_node, c.queue_minutes) = (Some(NodeId(2)), Some(5));
    });

    assert_eq!(pooled.plan(), CreatePlan::Place(target(2, &[])));
    assert!(matches!(full.plan(), CreatePlan::Reject(CreateRejection::NoCapacityBeside { .. })));
}
