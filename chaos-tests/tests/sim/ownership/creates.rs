//! Creates sandboxes with the production planner, from the receiving node's replica and heartbeats.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::{NodeId, SnapshotId};
use atoll_api::labels::LabelSettings;
use atoll_api::sandbox::Resources;
use atoll_consensus::create::{
    Attempts, CreatePlan, CreateRejection, Delay, RegionView, SandboxRequest, admit, plan_create,
};
use atoll_consensus::place::NodeLoadView;
use atoll_consensus::queue::Exclusions;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::cluster::SnapshotRecord;
use atoll_consensus::state::region::{NewSandbox, RegionCommand, RegionOutcome};
use futures_util::future::join_all;
use tokio::time::sleep;
use uuid::Uuid;

use super::{Region, SANDBOXES};
use crate::clients::{new_sandbox, sandbox_id};

const RETRY_DELAY_MS: u64 = 100;

impl Region {
    /// Sends a create request to the node `via`, and returns the sandbox's owner.
    pub(super) async fn create(&self, sandbox: u64, via: NodeId) -> Result<NodeId, CreateRejection> {
        self.create_from(sandbox, new_sandbox(sandbox, via.0, sandbox)).await
    }

    async fn create_from(&self, sandbox: u64, new: NewSandbox) -> Result<NodeId, CreateRejection> {
        let (via, name) = (new.node_id, Simulation::region());
        let (machine, consensus) = (&self.machines[&via], self.simulation.node(via));
        let (cluster, group) =
            (consensus.cluster(), consensus.region(&name).expect("every node hosts the region"));
        let request = SandboxRequest {
            organization_id: new.organization_id,
            spec: new.spec.clone(),
            settings: LabelSettings::parse(&new.labels).expect("the simulation's labels are valid"),
            snapshot: &SnapshotRecord::preloaded(
                SnapshotId(Uuid::nil()),
                new.spec.image.clone(),
                new.spec.resources,
                0,
            ),
            resume_memory: false,
            queue_minutes: None,
            near: via,
            linked_node: None,
            are_secrets_replicated: true,
        };
        let admitted = cluster.read(|cluster| group.read(|region| admit(cluster, region, request)))?;
        let mut attempts = Attempts::default();
        loop {
            let load = |node| NodeLoadView {
                heartbeat_age_ms: machine.heartbeat_age_ms(node),
                ..Default::default()
            };
            let loads: &BTreeMap<_, _> = &self.machines.keys().map(|node| (*node, load(*node))).collect();
            let (exclusions, random) =
                (&Exclusions::default(), self.simulation.network.random_below(u64::MAX));
            let plan = cluster.read(|cluster| {
                group.read(|region| {
                    let view = RegionView { name: &name, cluster, region, loads, exclusions };
                    plan_create(&view, &admitted, &attempts, random)
                })
            });
            match plan {
                CreatePlan::Place(target) => {
                    let node_id = target.node_id;
                    let command = RegionCommand::CreateSandbox {
                        sandbox_id: sandbox_id(sandbox),
                        sandbox: Box::new(NewSandbox { node_id, spec: admitted.spec.clone(), ..new.clone() }),
                        now_ms: 0,
                    };
                    match group.propose(command).await.expect("the region has a leader") {
                        RegionOutcome::Applied => return Ok(node_id),
                        RegionOutcome::Rejected(rejection) => {
                            attempts.record_rejection(node_id, rejection).expect("only nodes are refused");
                        }
                    }
                }
                CreatePlan::Retry(delay) => {
                    match delay {
                        Delay::Replica => group.catch_up().await,
                        Delay::Queue | Delay::Nodes => sleep(Duration::from_millis(RETRY_DELAY_MS)).await,
                    }
                    attempts.record_delay(delay, RETRY_DELAY_MS);
                }
                CreatePlan::Reject(rejection) => return Err(rejection),
                CreatePlan::Claim(_) | CreatePlan::WaitForBuild { .. } | CreatePlan::Queue { .. } => {
                    panic!("the simulation has no warm pools, builds or queue timeouts: {plan:?}")
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_creates_fill_every_node_exactly() {
    const SIZE: u64 = 3;
    const PER_NODE: u32 = 3;
    for seed in 0..3 {
        let region = Region::start(seed, SIZE, None).await;
        let group = region.simulation.node(NodeId(1)).region(&Simulation::region()).unwrap();
        let cpu = group.read(|state| state.nodes[&NodeId(1)].total.cpu) / (PER_NODE + 1) + 1;
        let create = |sandbox| {
            let mut new = new_sandbox(sandbox, 1 + sandbox % 2, sandbox);
            new.spec.resources = Resources { cpu, ..new.spec.resources };
            region.create_from(sandbox, new)
        };

        let results = join_all((SANDBOXES..SANDBOXES + 20).map(create)).await;

        for node in region.simulation.nodes() {
            let placed = results.iter().filter(|result| **result == Ok(node)).count();
            assert_eq!(placed, PER_NODE as usize, "seed {seed}, node {node}: {results:?}");
        }
        let is_full = |rejection: &CreateRejection| matches!(rejection, CreateRejection::NoCapacity(_));
        assert!(
            results.iter().filter_map(|result| result.as_ref().err()).all(is_full),
            "seed {seed}: {results:?}"
        );
    }
}
