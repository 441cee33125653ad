//! Tests for placement and its error messages.

use atoll_api::ids::NodeId;
use proptest::prelude::*;

use super::*;
use crate::state::region::tests::world::{NODE_CAPACITY, SANDBOXES_MAX, SMALL, World, create, new_sandbox};

const HEALTHY: NodeLoadView = NodeLoadView {
    heartbeat_age_ms: Some(10),
    creates_in_flight: 0,
    cpu_busy_permille: 0,
    pressure: Pressure { memory_percent: 0, stall_percent: 0, low_memory: false },
    cannot_run: false,
    is_failing: false,
    is_flapping: false,
    features: RuntimeFeatures::ALL,
    memory_format: 0,
};

struct Fixture {
    world: World,
    loads: BTreeMap<NodeId, NodeLoadView>,
    rejected_by: BTreeSet<NodeId>,
    resources: Resources,
    requesting: u64,
}

impl Fixture {
    /// Creates empty, healthy nodes 1 to `count`. The request comes from node 99, which is outside the
    /// region.
    fn with_nodes(count: u64) -> Fixture {
        Fixture {
            world: World::with_nodes(count),
            loads: (1..=count).map(|node| (NodeId(node), HEALTHY)).collect(),
            rejected_by: BTreeSet::new(),
            resources: SMALL,
            requesting: 99,
        }
    }

    fn load(mut self, node: u64, load: NodeLoadView) -> Fixture {
        self.loads.insert(NodeId(node), load);
        self
    }

    fn with_sandboxes(mut self, node: u64, count: u8) -> Fixture {
        for n in 0..count {
            let n = 10 * node as u8 + n;
            self.world.accept(create(n, new_sandbox(&format!("s{n}"), node)));
        }
        self
    }

    fn place(&self, random: u64) -> Result<NodeId, Unschedulable> {
        let request = PlaceRequest {
            requirements: self.resources.into(),
            requesting_node_id: NodeId(self.requesting),
            rejected_by: &self.rejected_by,
            random,
        };
        place(&ClusterState::default(), &self.world.state, &self.loads, &request)
    }

    fn error_message(&self) -> String {
        let text = self.place(0).unwrap_err().to_string();
        text.strip_prefix("no node can take this sandbox: ")
            .expect("the message has the expected prefix")
            .to_owned()
    }
}

#[test]
fn error_lists_reason_for_each_node() {
    let id = |node: u64| NodeId(node).to_string();
    let one = |load| Fixture::with_nodes(1).load(1, load).error_message();
    let needs = |resources| Fixture { resources, ..Fixture::with_nodes(1) }.error_message();
    let with_health = |health| {
        Fixture { world: World::with_nodes(1).health(1, health), ..Fixture::with_nodes(1) }.error_message()
    };
    let n1 = id(1);

    assert_eq!(Fixture::with_nodes(0).error_message(), "the region has no nodes");
    assert_eq!(with_health(NodeHealth::Down), format!("{n1}: coming back"));
    let silent =
        Fixture { world: World::with_nodes(1).health(1, NodeHealth::Down), ..Fixture::with_nodes(1) };
    assert_eq!(silent.load(1, NodeLoadView::default()).error_message(), format!("{n1}: down"));
    assert_eq!(with_health(NodeHealth::Cordoned), format!("{n1}: takes no new sandboxes"));
    assert_eq!(one(NodeLoadView::default()), format!("{n1}: no heartbeat yet"));
    assert_eq!(
        one(NodeLoadView { heartbeat_age_ms: Some(3_180), ..HEALTHY }),
        format!("{n1}: no heartbeat for 3.1 s")
    );
    assert_eq!(
        one(NodeLoadView { cannot_run: true, ..HEALTHY }),
        format!("{n1}: cannot run sandboxes (run `atoll doctor` on it)")
    );
    assert_eq!(needs(Resources { cpu: NODE_CAPACITY.cpu + 1, ..SMALL }), format!("{n1}: 4 of 4 CPUs free"));
    assert_eq!(
        needs(Resources { memory_gib: NODE_CAPACITY.memory_gib + 1, ..SMALL }),
        format!("{n1}: 8 of 8 GiB memory free")
    );
    assert_eq!(
        needs(Resources { disk_gib: NODE_CAPACITY.disk_gib + 1, ..SMALL }),
        format!("{n1}: 30 of 30 GiB disk free")
    );
    let both = Fixture::with_nodes(2)
        .with_sandboxes(1, 4)
        .load(2, NodeLoadView { heartbeat_age_ms: Some(9_000), ..HEALTHY });
    assert_eq!(both.error_message(), format!("{n1}: 0 of 4 CPUs free; {}: no heartbeat for 9.0 s", id(2)));
}

#[test]
fn only_startup_reasons_are_transient() {
    let is_transient = |fixture: Fixture| fixture.place(0).unwrap_err().is_transient();
    let never = NodeLoadView::default();
    let down =
        || Fixture { world: World::with_nodes(1).health(1, NodeHealth::Down), ..Fixture::with_nodes(1) };

    assert!(is_transient(Fixture::with_nodes(1).load(1, never)) && is_transient(down()));
    assert!(!is_transient(down().load(1, never)));
    assert!(!is_transient(Fixture {
        resources: Resources { cpu: NODE_CAPACITY.cpu + 1, ..SMALL },
        ..Fixture::with_nodes(1)
    }));
}

#[test]
fn pressure_steers_placement_and_only_low_memory_rejects() {
    let with = |nodes, pressure| Fixture::with_nodes(nodes).load(1, NodeLoadView { pressure, ..HEALTHY });
    let none = Pressure::default();
    assert_eq!(with(2, none).place(0), Ok(NodeId(1)));

    for pressure in [Pressure { memory_percent: 80, ..none }, Pressure { stall_percent: 100, ..none }] {
        assert_eq!(with(2, pressure).place(0), Ok(NodeId(2)));
        assert_eq!(with(1, pressure).place(0), Ok(NodeId(1)));
    }
    assert!(with(1, Pressure { low_memory: true, ..none }).error_message().contains("is low on memory"));
}

#[test]
fn degraded_node_is_last_resort() {
    let failing = NodeLoadView { is_failing: true, ..HEALTHY };
    let flapping = NodeLoadView { is_flapping: true, ..HEALTHY };
    for random in 0..50 {
        let one_healthy = Fixture::with_nodes(3).load(1, failing).load(3, flapping);
        assert_eq!(one_healthy.place(random), Ok(NodeId(2)));
    }

    assert_eq!(Fixture::with_nodes(1).load(1, failing).place(0), Ok(NodeId(1)));

    let full =
        Fixture::with_nodes(2).with_sandboxes(1, 4).load(2, NodeLoadView { cannot_run: true, ..flapping });
    assert!(full.error_message().contains("cannot run sandboxes"));
}

#[test]
fn sandbox_limit_is_reported() {
    let mut fixture = Fixture::with_nodes(1);
    let nothing = Resources { cpu: 0, memory_gib: 0, disk_gib: 0 };
    for n in 0..SANDBOXES_MAX as u8 {
        let mut sandbox = new_sandbox(&format!("s{n}"), 1);
        sandbox.spec.resources = nothing;
        fixture.world.accept(create(n, sandbox));
    }
    fixture.resources = nothing;

    assert_eq!(fixture.error_message(), format!("{}: is at its limit of 6 sandboxes", NodeId(1)));
}

#[test]
fn rejecting_node_is_not_retried() {
    let mut fixture = Fixture::with_nodes(2);
    fixture.rejected_by = [NodeId(1)].into();

    for random in 0..50 {
        assert_eq!(fixture.place(random), Ok(NodeId(2)));
    }
    fixture.rejected_by.insert(NodeId(2));
    assert!(fixture.error_message().contains("refused it just now"));
}

#[test]
fn less_loaded_node_wins() {
    let fuller = Fixture::with_nodes(2).with_sandboxes(1, 2);
    let busier = Fixture::with_nodes(2).load(1, NodeLoadView { cpu_busy_permille: 900, ..HEALTHY });
    let creating = Fixture::with_nodes(2).load(1, NodeLoadView { creates_in_flight: 20, ..HEALTHY });

    for fixture in [fuller, busier, creating] {
        for random in [0, 1, u64::MAX, 0x1234_5678_9abc_def0] {
            assert_eq!(fixture.place(random), Ok(NodeId(2)));
        }
    }
}

#[test]
fn creates_in_progress_do_not_exclude_a_node() {
    let fixture = Fixture::with_nodes(1).load(1, NodeLoadView { creates_in_flight: 1_000, ..HEALTHY });

    assert_eq!(fixture.place(0), Ok(NodeId(1)));
}

#[test]
fn requesting_node_wins_unless_much_busier() {
    let mut fixture = Fixture::with_nodes(3);
    fixture.requesting = 2;
    for random in 0..50u64 {
        assert_eq!(fixture.place(random.wrapping_mul(0x9e37_79b9_7f4a_7c15)), Ok(NodeId(2)));
    }

    let fixture = fixture.with_sandboxes(2, 2);
    for random in 0..50u64 {
        assert_ne!(fixture.place(random.wrapping_mul(0x9e37_79b9_7f4a_7c15)), Ok(NodeId(2)));
    }
}

#[test]
fn equal_nodes_are_chosen_evenly() {
    let fixture = Fixture::with_nodes(4);
    let mut chosen: BTreeMap<NodeId, u32> = BTreeMap::new();

    for draw in 1..=4_000u64 {
        *chosen.entry(fixture.place(draw.wrapping_mul(0x9e37_79b9_7f4a_7c15)).unwrap()).or_default() += 1;
    }

    assert!(chosen.len() == 4 && chosen.values().all(|count| *count > 600), "{chosen:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn placement_agrees_with_state_machine(
        held in prop::collection::vec(0..5u8, 1..5),
        requesting in 0..6u64,
        random in any::<u64>(),
        cpu in 0..6u32,
    ) {
        let mut fixture = Fixture::with_nodes(held.len() as u64);
        for (position, count) in held.iter().enumerate() {
            fixture = fixture.with_sandboxes(position as u64 + 1, (*count).min(4));
        }
        fixture.requesting = requesting;
        fixture.resources = Resources { cpu, ..SMALL };
        match fixture.place(random) {
            Ok(node_id) => {
                let mut sandbox = new_sandbox("new", node_id.0);
                sandbox.spec.resources = fixture.resources;
                fixture.world.accept(create(200, sandbox));
            }
            Err(why_not) => {
                prop_assert_eq!(why_not.nodes.len(), held.len());
                for node in 1..=held.len() as u64 {
                    let mut sandbox = new_sandbox("new", node);
                    sandbox.spec.resources = fixture.resources;
                    fixture.world.reject(create(200, sandbox), crate::state::region::RegionRejection::InsufficientCapacity);
                }
            }
        }
    }
}
