//! Clients that create, label, move and delete a few sandboxes through any node, and read them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{Generation, NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Placement, Resources, SandboxSpec};
use atoll_api::tokens::TokenHash;
use atoll_consensus::RegionGroup;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::region::{Intervals, NewSandbox, RegionCommand};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::history::{Operation, Outcome, Recorder};

pub const SANDBOXES: u64 = 24;
const THINK_MS: u64 = 60;

/// The region group handle of each running node.
#[derive(Clone, Default)]
pub struct Endpoints(Arc<Mutex<BTreeMap<NodeId, RegionGroup>>>);

impl Endpoints {
    pub fn update(&self, simulation: &Simulation) {
        let region = Simulation::region();
        let open = simulation
            .running_nodes()
            .into_iter()
            .filter_map(|node| Some((node, simulation.node(node).region(&region)?)));
        *self.0.lock() = open.collect();
    }

    pub fn get(&self, node: NodeId) -> Option<RegionGroup> {
        self.0.lock().get(&node).cloned()
    }
}

pub struct Client {
    pub number: u64,
    pub node: NodeId,
    pub nodes: u64,
    pub random: u64,
    pub endpoints: Endpoints,
    pub recorder: Recorder,
    pub deadline: Instant,
}

impl Client {
    pub async fn run(mut self) {
        while Instant::now() < self.deadline {
            sleep(Duration::from_millis(1 + self.random_below(THINK_MS))).await;
            let Some(region) = self.endpoints.get(self.node) else { continue };
            let sandbox = self.random_below(SANDBOXES);
            let operation = self.choose(&region, sandbox);
            let call = self.recorder.begin(self.number, self.node, sandbox_id(sandbox), operation.clone());
            let outcome = match operation {
                Operation::Write(command) => region.propose(command).await.map(Outcome::Wrote),
                Operation::Read => region.linearize().await.map(|()| {
                    Outcome::Read(
                        region.read(|state| state.sandboxes.get(&sandbox_id(sandbox)).cloned().map(Box::new)),
                    )
                }),
            };
            self.recorder.end(call, outcome.unwrap_or(Outcome::Unknown));
        }
    }

    fn choose(&mut self, region: &RegionGroup, sandbox: u64) -> Operation {
        let record = region.read(|state| state.sandboxes.get(&sandbox_id(sandbox)).cloned().map(Box::new));
        let (unique, node) = (self.next_random(), 1 + self.random_below(self.nodes));
        // The name includes a unique number, so that two creates with the same ID are distinguishable.
        let Some(record) = record else {
            return if self.random_below(3) == 0 {
                Operation::Read
            } else {
                Operation::Write(create(sandbox, node, unique))
            };
        };
        match self.random_below(20) {
            0..8 => Operation::Read,
            8..14 => Operation::Write(labels(sandbox, unique, unique)),
            14..18 => Operation::Write(place(sandbox, node, record.placement.generation.next())),
            _ if record.desired == Desired::Deleted => Operation::Write(deleted(sandbox, record.placement)),
            _ => Operation::Write(delete(sandbox)),
        }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.next_random() % bound
    }

    fn next_random(&mut self) -> u64 {
        // Xorshift; the seed is never zero.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }
}

/// Returns the commands that register the simulated nodes with ample capacity.
pub fn node_offers(nodes: u64) -> Vec<RegionCommand> {
    let capacity = 1_000_000;
    let total = Resources { cpu: capacity, memory_gib: capacity, disk_gib: capacity };
    (1..=nodes)
        .map(|node| RegionCommand::OfferNode {
            node_id: NodeId(node),
            total,
            sandboxes_max: capacity,
            now_ms: 0,
            fence: None,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        })
        .collect()
}

pub fn sandbox_id(sandbox: u64) -> SandboxId {
    let mut random = [0; 14];
    random[6..].copy_from_slice(&sandbox.to_be_bytes());
    SandboxId::new(Simulation::ordinal(), random)
}

pub fn new_sandbox(sandbox: u64, node: u64, unique: u64) -> NewSandbox {
    let sandbox_spec = SandboxSpec {
        allow_sudo: false,
        ..SandboxSpec::new("sim", "sim", Resources { cpu: 1, memory_gib: 1, disk_gib: 1 })
    };
    NewSandbox {
        organization_id: OrganizationId(Uuid::nil()),
        name: format!("{sandbox}-{unique}"),
        spec: sandbox_spec,
        labels: BTreeMap::new(),
        pinned_labels: Default::default(),
        public: false,
        intervals: Intervals {
            auto_stop_minutes: 0,
            auto_pause_minutes: 0,
            auto_archive_minutes: 0,
            auto_delete_minutes: -1,
            deletes_when_idle: None,
            timeout: None,
        },
        preview_token_hash: TokenHash::of("sim"),
        destroy_at_ms: None,
        request: None,
        memory: None,
        node_id: NodeId(node),
    }
}

pub fn create(sandbox: u64, node: u64, unique: u64) -> RegionCommand {
    let new = new_sandbox(sandbox, node, unique);
    RegionCommand::CreateSandbox { sandbox_id: sandbox_id(sandbox), sandbox: Box::new(new), now_ms: 0 }
}

pub fn labels(sandbox: u64, value: u64, now_ms: u64) -> RegionCommand {
    let labels = BTreeMap::from([("value".to_owned(), value.to_string())]);
    RegionCommand::SetLabels { sandbox_id: sandbox_id(sandbox), labels, now_ms: now_ms % 1_000 }
}

fn place(sandbox: u64, node: u64, generation: Generation) -> RegionCommand {
    let placement = Placement { node_id: NodeId(node), generation };
    RegionCommand::PlaceSandbox { sandbox_id: sandbox_id(sandbox), placement, now_ms: 0 }
}

fn delete(sandbox: u64) -> RegionCommand {
    RegionCommand::SetDesired {
        sandbox_id: sandbox_id(sandbox),
        desired: Desired::Deleted,
        now_ms: 0,
        reason: None,
    }
}

fn deleted(sandbox: u64, placement: Placement) -> RegionCommand {
    RegionCommand::ReportDeleted { sandbox_id: sandbox_id(sandbox), placement, now_ms: None }
}
