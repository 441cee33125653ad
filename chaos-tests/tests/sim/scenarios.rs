//! The faults injected while the clients run.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_api::wire;
use atoll_consensus::Compaction;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::region::RegionCommand;
use atoll_mesh::sim::NetworkConditions;
use atoll_wait::eventually;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::clients::{Client, Endpoints, SANDBOXES, sandbox_id};
use crate::history::{History, Operation, Outcome, Recorder};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    LeaderCrash,
    FollowerCrash,
    MinorityPartition,
    BridgePartition,
    OneWayPartition,
    LossyLinks,
    PowerLoss,
    SnapshotCrash,
}

const WORKLOAD_DURATION: Duration = Duration::from_secs(15);
/// Followers wait 0.6 s for a silent leader, and the first starts an election one heartbeat later.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(1_100);
const CLIENTS_PER_NODE: u64 = 2;
/// ID of the client that reads every sandbox after recovery.
const AUDITOR: u64 = 999;

struct Harness {
    simulation: Simulation,
    endpoints: Endpoints,
    recorder: Recorder,
}

pub async fn run(scenario: Scenario, seed: u64) -> History {
    let size = match scenario {
        Scenario::MinorityPartition | Scenario::BridgePartition => 5,
        _ => 3,
    };
    let mut simulation = Simulation::new(seed);
    if scenario == Scenario::SnapshotCrash {
        simulation.compaction = Compaction { snapshot_every_entries: 10, entries_kept: 0 };
        simulation.disk_jitter = Duration::from_millis(8);
    }
    simulation.form_cluster(size).await;
    let mut harness = Harness { simulation, endpoints: Endpoints::default(), recorder: Recorder::new() };
    harness.refresh_endpoints();
    let mut clients = JoinSet::new();
    let deadline = Instant::now() + WORKLOAD_DURATION;
    for number in 0..size * CLIENTS_PER_NODE {
        let client = Client {
            number,
            node: NodeId(1 + number % size),
            nodes: size,
            random: (seed << 16) + number * 2 + 1,
            endpoints: harness.endpoints.clone(),
            recorder: harness.recorder.clone(),
            deadline,
        };
        clients.spawn(client.run());
    }
    harness.inject_faults(scenario).await;
    harness.heal().await;
    while let Some(result) = clients.join_next().await {
        result.expect("a client does not panic");
    }
    harness.audit().await;
    harness.recorder.finish()
}

impl Harness {
    async fn inject_faults(&mut self, scenario: Scenario) {
        match scenario {
            Scenario::LeaderCrash => {
                for _ in 0..3 {
                    sleep(Duration::from_secs(2)).await;
                    let leader = self.simulation.region_leader().await;
                    self.crash(leader).await;
                    let crashed_at = Instant::now();
                    self.assert_can_commit(self.nodes_except(leader)[0]).await;
                    let took = crashed_at.elapsed();
                    assert!(took < ELECTION_TIMEOUT, "without a leader for {took:?}");
                    sleep(Duration::from_secs(2).saturating_sub(took)).await;
                    self.start(leader).await;
                }
            }
            Scenario::FollowerCrash => {
                for round in 0..3 {
                    sleep(Duration::from_secs(2)).await;
                    let follower = self.nodes_except(self.simulation.region_leader().await)[round % 2];
                    self.crash(follower).await;
                    self.assert_can_commit(self.simulation.region_leader().await).await;
                    sleep(Duration::from_secs(2)).await;
                    self.start(follower).await;
                }
            }
            Scenario::MinorityPartition => {
                sleep(Duration::from_secs(2)).await;
                let leader = self.simulation.region_leader().await;
                let others = self.nodes_except(leader);
                let (with_leader, majority) = others.split_at(1);
                self.log(&format!("{leader} and {with_leader:?} are cut off"));
                self.simulation.network.partition(&[&[leader], with_leader].concat(), majority);
                sleep(Duration::from_secs(4)).await;
                self.assert_can_commit(majority[0]).await;
                self.assert_cannot_commit(leader).await;
            }
            Scenario::BridgePartition => {
                sleep(Duration::from_secs(2)).await;
                let leader = self.simulation.region_leader().await;
                let others = self.nodes_except(leader);
                let (bridge, rest) = others.split_at(1);
                self.log(&format!("{leader} reaches only {bridge:?}"));
                self.simulation.network.partition(&[leader], rest);
                sleep(Duration::from_secs(8)).await;
                self.assert_can_commit(rest[0]).await;
                self.assert_can_commit(bridge[0]).await;
            }
            Scenario::OneWayPartition => {
                for round in 0..4 {
                    sleep(Duration::from_secs(1)).await;
                    let leader = self.simulation.region_leader().await;
                    self.log(&format!("round {round} of one-way paths around {leader}"));
                    for other in self.nodes_except(leader) {
                        match round % 2 {
                            0 => self.simulation.network.cut_one_way(leader, other),
                            _ => self.simulation.network.cut_one_way(other, leader),
                        }
                    }
                    sleep(Duration::from_millis(2_500)).await;
                    self.simulation.network.heal();
                }
            }
            Scenario::LossyLinks => {
                self.simulation.network.set_conditions(NetworkConditions::lossy());
                sleep(Duration::from_secs(12)).await;
            }
            Scenario::PowerLoss => {
                for _ in 0..3 {
                    sleep(Duration::from_secs(2)).await;
                    for node in self.simulation.nodes() {
                        self.crash(node).await;
                    }
                    sleep(Duration::from_millis(500)).await;
                    for node in self.simulation.nodes() {
                        self.start(node).await;
                    }
                }
            }
            Scenario::SnapshotCrash => {
                for round in 0..10 {
                    let follower = self.nodes_except(self.simulation.region_leader().await)[round % 2];
                    self.crash(follower).await;
                    sleep(Duration::from_secs(1)).await;
                    // The follower now needs a snapshot, and installing it takes two durable writes.
                    self.start(follower).await;
                    let disk = self.simulation.disk(follower);
                    disk.lose_power_after(1 + self.simulation.network.random_below(2) as usize);
                    while disk.has_power() {
                        self.assert_can_commit(self.nodes_except(follower)[0]).await;
                    }
                    self.crash(follower).await;
                    self.start(follower).await;
                    self.assert_can_commit(follower).await;
                }
            }
        }
    }

    async fn heal(&mut self) {
        self.log("healing all faults");
        self.simulation.network.heal();
        self.simulation.network.set_conditions(NetworkConditions::reliable());
        for node in self.simulation.nodes() {
            if !self.simulation.is_up(node) {
                self.start(node).await;
            }
        }
    }

    /// Reads every sandbox on every node, and checks that the replicas converge.
    async fn audit(&self) {
        let region = Simulation::region();
        let groups: Vec<_> = self
            .simulation
            .running_nodes()
            .into_iter()
            .map(|node| (node, self.simulation.node(node)))
            .collect();
        for (node, consensus) in &groups {
            let group = consensus.region(&region).expect("every node hosts the region");
            self.assert_can_commit(*node).await;
            for sandbox in (0..SANDBOXES).map(sandbox_id) {
                let call = self.recorder.begin(AUDITOR, *node, sandbox, Operation::Read);
                group.linearize().await.expect("the cluster has recovered");
                let seen = group.read(|state| state.sandboxes.get(&sandbox).cloned());
                self.recorder.end(call, Outcome::Read(seen.map(Box::new)));
            }
        }
        let states = || -> Vec<Vec<u8>> {
            let group = |consensus: &atoll_consensus::Consensus| {
                consensus.region(&region).expect("every node hosts the region")
            };
            groups
                .iter()
                .map(|(_, consensus)| {
                    group(consensus).read(|state| wire::encode(state).expect("the state can be encoded"))
                })
                .collect()
        };
        eventually(Duration::from_secs(10), "all replicas are equal, byte for byte", async || {
            states().windows(2).all(|pair| pair[0] == pair[1])
        })
        .await;
    }

    async fn assert_can_commit(&self, node: NodeId) {
        let began = Instant::now();
        while self.probe(node).await.is_err() {
            assert!(began.elapsed() < Duration::from_secs(20), "{node} cannot commit");
        }
    }

    async fn assert_cannot_commit(&self, node: NodeId) {
        assert!(self.probe(node).await.is_err(), "{node} committed without a quorum");
    }

    async fn probe(&self, node: NodeId) -> Result<(), atoll_consensus::GroupError> {
        let group =
            self.simulation.node(node).region(&Simulation::region()).expect("every node hosts the region");
        group.propose(RegionCommand::Barrier).await.map(|_| ())
    }

    fn nodes_except(&self, node: NodeId) -> Vec<NodeId> {
        self.simulation.nodes().into_iter().filter(|other| *other != node).collect()
    }

    async fn crash(&mut self, node: NodeId) {
        self.log(&format!("{node} crashes"));
        self.simulation.crash(node).await;
        self.refresh_endpoints();
    }

    async fn start(&mut self, node: NodeId) {
        self.log(&format!("{node} starts"));
        self.simulation.start(node).await;
        self.refresh_endpoints();
    }

    fn refresh_endpoints(&self) {
        self.endpoints.update(&self.simulation);
    }

    fn log(&self, message: &str) {
        self.recorder.log(message);
    }
}
