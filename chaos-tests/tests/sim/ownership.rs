//! Simulates leases, fencing, failover, saves and moves in a region whose nodes crash, freeze, have full or stalled
//! disks and are partitioned. A sandbox must never have two live instances or lose saved or acknowledged data, and must run exactly once
//! after recovery.
//!
//! Each `InjectedBug` is a plausible implementation mistake that the simulation must detect.

mod creates;
mod machine;
mod observer;
mod timing;
mod users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, RecordKind, VolumeMount};
use atoll_consensus::RegionGroup;
use atoll_consensus::membership::voter_count;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::region::RegionCommand;
use atoll_mesh::sim::NetworkConditions;
use atoll_wait::eventually;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::clients::{Endpoints, create, sandbox_id};
use machine::{FENCE_AFTER, Machine, PeerHandler, Process, TICK_INTERVAL};
use observer::Observer;
use users::User;

/// Includes the volume and the sandbox that mounts it.
const SANDBOXES: u64 = 6;
const VOLUME: u64 = SANDBOXES - 2;
const VOLUME_USER: u64 = SANDBOXES - 1;
/// The sandboxes with a client whose replies acknowledge writes. Its saves would hide the others' missing ones.
const GATED: [u64; 2] = [0, 1];
const FAULTS: u64 = 6;
/// Clock rates differ by up to 1%.
const SKEW_PPM: u64 = 5_000;
const DUPLICATES_PER_MILLE: u64 = 20;
const IN_TRANSIT_MAX: Duration = Duration::from_secs(3);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Default for `ATOLL_SIM_SEEDS`.
const SEEDS: u64 = 6;
const LARGE_REGION_SIZE: u64 = 50;
/// The largest supported region size.
const MAX_REGION_SIZE: u64 = 200;
/// A region with learners, in which heartbeats are relayed.
const RELAYED_REGION_SIZE: u64 = 7;
/// The smallest region with five voters and a learner.
const TARGETED_REGION_SIZE: u64 = 6;
/// Long enough to elect a leader, mark a node down and fail over its sandboxes.
const TARGETED_FAULT_DURATION: Duration = Duration::from_secs(14);
/// Number of seeds within which each injected bug must be detected.
const DETECTION_SEEDS: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// The lease lasts longer than the region's failover timeout, and the node does not declare it.
    LateFencing,
    /// The lease starts when the response arrives instead of when the heartbeat was sent.
    LeaseStartsAtResponse,
    /// A leader keeps granting leases after it loses its quorum.
    GrantsWithoutQuorum,
    /// The runner does not enforce lease expiry when the node process is frozen.
    RunnerIgnoresExpiry,
    /// A returning node resumes sandboxes from its local replica without catching up first.
    ResumesFromStaleReplica,
    /// A named checkpoint does not become the restore point.
    CaptureKeepsRestorePoint,
    /// A stop does not wait for the sandbox's volumes.
    StopIgnoresVolumes,
    /// A pause returns without a replica.
    PauseSavesNothing,
    /// A reply does not wait for its write to be saved.
    ReplyPrecedesSave,
    /// A reply passes after a slow save, although the region has not suspended failover.
    SlowSaveKeepsFailover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The node process crashes. Its runner and sandboxes keep running.
    Crash,
    /// The node process is frozen and later resumed.
    Freeze,
    Isolated,
    IsolatedWithLeader,
    /// The node is partitioned together with others, up to half of the region.
    IsolatedWithOthers,
    /// One-way partition: the node receives no packets.
    InboundBlocked,
    /// One-way partition: the node's packets do not arrive.
    OutboundBlocked,
    /// The node is isolated, then receives delayed packets while its outbound traffic stays blocked.
    DelayedResponse,
    PacketLoss,
    /// All other nodes refuse replicas.
    FullDisks,
    /// The disks of the node and of about half of the others complete no request.
    StalledDisks,
    /// The leader's disk stalls, and the leader is then isolated.
    IsolatedStalledLeader,
    /// The node is isolated, and returns with a stalled disk. It gets a lease before its replica has caught up.
    ReturnsStalled,
}

impl Fault {
    const ALL: [Fault; 13] = [
        Fault::Crash,
        Fault::Freeze,
        Fault::Isolated,
        Fault::IsolatedWithLeader,
        Fault::IsolatedWithOthers,
        Fault::InboundBlocked,
        Fault::OutboundBlocked,
        Fault::DelayedResponse,
        Fault::PacketLoss,
        Fault::FullDisks,
        Fault::StalledDisks,
        Fault::IsolatedStalledLeader,
        Fault::ReturnsStalled,
    ];
}

struct Region {
    simulation: Simulation,
    machines: BTreeMap<NodeId, Arc<Machine>>,
    processes: BTreeMap<NodeId, JoinSet<()>>,
    endpoints: Endpoints,
    observer: Observer,
}

fn default_size(seed: u64) -> u64 {
    3 + 2 * (seed % 2)
}

/// Runs a simulation and returns its observations. Faults are random and users are active, unless `fault` is set. That
/// fault then targets the owners of running sandboxes.
fn simulate(seed: u64, size: u64, faults: u64, bug: Option<InjectedBug>, fault: Option<Fault>) -> Observer {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("build a current-thread runtime");
    runtime.block_on(async {
        let mut region = Region::start(seed, size, bug).await;
        let users = fault.is_none().then(|| region.start_users(bug));
        for _ in 0..faults {
            region.inject_fault(fault).await;
            if !region.observer.violations().is_empty() {
                return region.observer;
            }
        }
        if users.map(drop).is_some() {
            region.start_sandboxes().await;
        }
        region.settle().await;
        region.observer
    })
}

impl Region {
    async fn start(seed: u64, size: u64, bug: Option<InjectedBug>) -> Region {
        let mut simulation = Simulation::new(seed);
        simulation.network.set_duplication(DUPLICATES_PER_MILLE);
        let observer = Observer::new();
        let nodes: Vec<NodeId> = (1..=size).map(NodeId).collect();
        let mut machines = BTreeMap::new();
        for node in &nodes {
            let skew_ppm = simulation.network.random_below(2 * SKEW_PPM) as i64 - SKEW_PPM as i64;
            machines.insert(*node, Machine::boot(*node, skew_ppm, bug, observer.clone()));
        }
        let handlers = machines.clone();
        simulation.serve_with(move |node, consensus| {
            Arc::new(PeerHandler { machine: Arc::clone(&handlers[&node]), consensus })
        });
        simulation.bootstrap(nodes[0]).await;
        simulation.join(nodes[1..].to_vec()).await;
        simulation.wait_for_voters(voter_count(nodes.len()), Duration::from_secs(20)).await;
        let mut region = Region {
            simulation,
            machines,
            processes: BTreeMap::new(),
            endpoints: Endpoints::default(),
            observer,
        };
        for node in nodes {
            region.start_process(node);
        }
        sleep(Duration::from_secs(2)).await;
        for sandbox in 0..VOLUME {
            let created = region.create(sandbox, NodeId(1 + sandbox % size)).await;
            created.expect("no fault has been injected yet");
        }
        region.create_volume_and_user().await;
        region.wait_for_convergence().await.expect("no fault has been injected yet");
        region
    }

    fn start_process(&mut self, node: NodeId) {
        let tasks = Process::start(&self.machines[&node], &self.simulation);
        self.processes.insert(node, tasks);
        self.endpoints.update(&self.simulation);
    }

    /// Creates the volume on node 1, and then the sandbox that mounts it.
    async fn create_volume_and_user(&self) {
        let (name, path) = ("volume".to_owned(), "/mnt".to_owned());
        let mount =
            VolumeMount { volume: sandbox_id(VOLUME), name, path, sub_path: String::new(), read_only: false };
        for (sandbox, volumes) in
            [(VOLUME, RecordKind::Volume), (VOLUME_USER, RecordKind::Sandbox { volumes: vec![mount] })]
        {
            let mut command = create(sandbox, 1, sandbox);
            if let RegionCommand::CreateSandbox { sandbox, .. } = &mut command {
                sandbox.spec.kind = volumes;
            }
            self.group().propose(command).await.expect("no fault has been injected yet");
            let is_running = async || self.check_sandbox(sandbox_id(sandbox)).is_none();
            eventually(SETTLE_TIMEOUT, "the sandbox runs", is_running).await;
        }
    }

    /// Starts one user for each sandbox. Dropping the returned set stops them.
    fn start_users(&self, bug: Option<InjectedBug>) -> JoinSet<()> {
        let user = |sandbox| User {
            sandbox_id: sandbox_id(sandbox),
            machines: self.machines.clone(),
            endpoints: self.endpoints.clone(),
            network: self.simulation.network.clone(),
            observer: self.observer.clone(),
            bug,
        };
        (0..SANDBOXES).filter(|sandbox| *sandbox != VOLUME).map(|sandbox| user(sandbox).run()).collect()
    }

    /// Starts the sandboxes that their users have left stopped or paused.
    async fn start_sandboxes(&self) {
        // The users' last requests may still be in transit.
        sleep(IN_TRANSIT_MAX).await;
        for sandbox_id in (0..SANDBOXES).map(sandbox_id) {
            let start = || RegionCommand::SetDesired {
                sandbox_id,
                desired: Desired::Running,
                now_ms: 0,
                reason: None,
            };
            while self.group().propose(start()).await.is_err() {}
        }
    }

    fn group(&self) -> RegionGroup {
        self.simulation.node(NodeId(1)).region(&Simulation::region()).expect("every node hosts the region")
    }

    /// Injects a fault on one node for several seconds.
    async fn inject_fault(&mut self, targeted: Option<Fault>) {
        let below = |bound| self.simulation.network.random_below(bound);
        let nodes = self.simulation.nodes();
        let (victims, duration) = match targeted {
            Some(_) => (self.follower_owners().await, TARGETED_FAULT_DURATION),
            None => (nodes.clone(), Duration::from_millis(500 + below(14_000))),
        };
        let victim = victims[below(victims.len() as u64) as usize];
        let fault = targeted.unwrap_or(Fault::ALL[below(Fault::ALL.len() as u64) as usize]);
        let pause = Duration::from_millis(below(8_000));
        let others: Vec<NodeId> = nodes.into_iter().filter(|node| *node != victim).collect();
        let network = self.simulation.network.clone();
        match fault {
            Fault::Crash => {
                self.processes.remove(&victim);
                self.simulation.crash(victim).await;
                self.endpoints.update(&self.simulation);
                sleep(duration).await;
                self.simulation.start(victim).await;
                self.start_process(victim);
            }
            Fault::Freeze => {
                self.machines[&victim].is_stopped.store(true, Ordering::Relaxed);
                // The partition delays messages to the frozen process.
                network.partition(&[victim], &others);
                sleep(duration).await;
                network.heal();
                self.machines[&victim].is_stopped.store(false, Ordering::Relaxed);
            }
            Fault::Isolated => {
                network.partition(&[victim], &others);
                sleep(duration).await;
            }
            Fault::IsolatedWithLeader => {
                let leader = self.simulation.region_leader().await;
                let (isolated, rest): (Vec<NodeId>, Vec<NodeId>) =
                    others.iter().chain([&victim]).partition(|node| **node == victim || **node == leader);
                network.partition(&isolated, &rest);
                sleep(duration).await;
            }
            Fault::IsolatedWithOthers => {
                let mut rest = others;
                let mut isolated = vec![victim];
                while isolated.len() < rest.len() && below(4) > 0 {
                    isolated.push(rest.swap_remove(below(rest.len() as u64) as usize));
                }
                network.partition(&isolated, &rest);
                sleep(duration).await;
            }
            Fault::InboundBlocked => {
                others.iter().for_each(|other| network.cut_one_way(*other, victim));
                sleep(duration).await;
            }
            Fault::OutboundBlocked => {
                others.iter().for_each(|other| network.cut_one_way(victim, *other));
                sleep(duration).await;
            }
            Fault::DelayedResponse => {
                // Delay a heartbeat response until just before the last lease expires.
                others.iter().for_each(|other| network.cut_one_way(*other, victim));
                sleep(TICK_INTERVAL).await;
                network.partition(&[victim], &others);
                sleep(FENCE_AFTER - 2 * TICK_INTERVAL - Duration::from_millis(50 + below(100))).await;
                network.heal();
                others.iter().for_each(|other| network.cut_one_way(victim, *other));
                sleep(duration).await;
            }
            Fault::FullDisks => {
                let set_full = |is_full| {
                    others
                        .iter()
                        .for_each(|other| self.machines[other].is_full.store(is_full, Ordering::Relaxed));
                };
                set_full(true);
                sleep(duration).await;
                set_full(false);
            }
            Fault::StalledDisks => {
                for node in others.into_iter().filter(|_| below(2) == 0).chain([victim]) {
                    self.simulation.stall_disk(node, duration);
                }
                sleep(duration).await;
            }
            Fault::IsolatedStalledLeader => {
                let leader = self.simulation.region_leader().await;
                let rest: Vec<NodeId> =
                    others.into_iter().chain([victim]).filter(|node| *node != leader).collect();
                let head_start = Duration::from_millis(below(2_000));
                self.simulation.stall_disk(leader, head_start + duration);
                sleep(head_start).await;
                network.partition(&[leader], &rest);
                sleep(duration).await;
            }
            Fault::ReturnsStalled => {
                network.partition(&[victim], &others);
                sleep(duration).await;
                self.simulation.stall_disk(victim, FENCE_AFTER);
                network.heal();
                sleep(FENCE_AFTER).await;
            }
            Fault::PacketLoss => {
                network.set_conditions(NetworkConditions::lossy());
                sleep(duration).await;
            }
        }
        network.heal();
        network.set_conditions(NetworkConditions::reliable());
        sleep(pause).await;
    }

    /// Returns the followers that run sandboxes, or all nodes if there are none. Learners take precedence,
    /// because a voter soon deposes a leader with which it is isolated.
    async fn follower_owners(&self) -> Vec<NodeId> {
        self.settle().await;
        let leader = self.simulation.region_leader().await;
        let instances = (0..SANDBOXES).flat_map(|sandbox| self.observer.live(sandbox_id(sandbox)));
        let owners: Vec<NodeId> = instances.map(|(_, node)| node).filter(|node| *node != leader).collect();
        let region = self.simulation.node(leader).region(&Simulation::region());
        let voters = region.expect("every node hosts the region").status().voters;
        let learners = owners.iter().copied().filter(|node| !voters.contains(node)).collect();
        let preferred = [learners, owners].into_iter().find(|nodes: &Vec<NodeId>| !nodes.is_empty());
        preferred.unwrap_or_else(|| self.simulation.nodes())
    }

    async fn settle(&self) {
        if let Err(error) = self.wait_for_convergence().await {
            self.observer.record_violation(&error);
        }
    }

    async fn wait_for_convergence(&self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let violations: Vec<String> =
                (0..SANDBOXES).map(sandbox_id).filter_map(|id| self.check_sandbox(id)).collect();
            if violations.is_empty() {
                return Ok(());
            }
            if began.elapsed() > SETTLE_TIMEOUT {
                return Err(format!("not settled within {SETTLE_TIMEOUT:?}: {}", violations.join("; ")));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn check_sandbox(&self, sandbox_id: SandboxId) -> Option<String> {
        let live = self.observer.live(sandbox_id);
        let record = self.group().read(|state| state.sandboxes.get(&sandbox_id).cloned());
        let is_valid = record.as_ref().is_some_and(|record| {
            let instance = (record.placement.generation, record.placement.node_id);
            record.phase == Phase::Running && live == [instance]
        });
        (!is_valid).then(|| {
            let state = record.map(|record| (record.phase, record.placement));
            format!("{sandbox_id} is {state:?} and runs as {live:?}")
        })
    }
}

#[test]
fn no_duplicate_instances_or_lost_checkpoints() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match number("ATOLL_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ATOLL_SIM_SEEDS").unwrap_or(SEEDS),
    };
    let mut successes = BTreeMap::new();
    for seed in seeds {
        let size = number("ATOLL_SIM_NODES").unwrap_or(default_size(seed));
        let observer = simulate(seed, size, FAULTS, None, None);
        let violations = observer.violations();
        assert!(violations.is_empty(), "seed {seed} (ATOLL_SIM_SEED={seed}):\n{}", violations.join("\n"));
        for (operation, count) in observer.successes() {
            *successes.entry(operation).or_insert(0) += count;
        }
    }
    println!("successful operations: {successes:?}");
    assert_eq!(successes.len(), users::OPERATIONS, "some operations have never succeeded: {successes:?}");
}

#[test]
fn no_duplicate_instances_with_relayed_heartbeats() {
    let violations = simulate(0, RELAYED_REGION_SIZE, 2, None, Some(Fault::IsolatedWithLeader)).violations();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

mod scale {
    use super::*;

    #[test]
    #[ignore = "deploy/test.sh scale"]
    fn region_of_200_nodes_survives_losing_its_leader_and_an_owner() {
        let violations = simulate(1, MAX_REGION_SIZE, 1, None, Some(Fault::IsolatedWithLeader)).violations();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }
}

mod faults {
    use super::*;

    #[test]
    #[ignore = "deploy/test.sh faults"]
    fn no_duplicate_instances_with_fifty_nodes() {
        let violations = simulate(1, LARGE_REGION_SIZE, FAULTS / 3, None, None).violations();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    #[ignore = "deploy/test.sh faults"]
    fn every_injected_violation_of_the_durability_rule_is_detected() {
        for (bug, operation) in [
            (InjectedBug::CaptureKeepsRestorePoint, "Checkpoint"),
            (InjectedBug::StopIgnoresVolumes, "Stop"),
            (InjectedBug::PauseSavesNothing, "Pause"),
        ] {
            let first_violation =
                |seed| simulate(seed, 3, FAULTS, Some(bug), None).violations().into_iter().next();
            let violation = (0..DETECTION_SEEDS).find_map(first_violation).unwrap_or_default();
            assert!(violation.contains(&format!("{operation} has saved")), "{bug:?}: {violation:?}");
        }
    }

    #[test]
    #[ignore = "deploy/test.sh faults"]
    fn a_gate_that_opens_early_is_detected() {
        for bug in [InjectedBug::ReplyPrecedesSave, InjectedBug::SlowSaveKeepsFailover] {
            let first_violation = |seed| {
                simulate(seed, 3, FAULTS, Some(bug), Some(Fault::Isolated)).violations().into_iter().next()
            };
            let violation = (0..DETECTION_SEEDS).find_map(first_violation).unwrap_or_default();
            assert!(violation.contains("was acknowledged"), "{bug:?}: {violation:?}");
        }
    }

    #[test]
    #[ignore = "deploy/test.sh faults"]
    fn every_injected_bug_is_detected() {
        let bugs = [
            (InjectedBug::LateFencing, Fault::Isolated),
            (InjectedBug::LeaseStartsAtResponse, Fault::DelayedResponse),
            (InjectedBug::GrantsWithoutQuorum, Fault::IsolatedWithLeader),
            (InjectedBug::RunnerIgnoresExpiry, Fault::Freeze),
            (InjectedBug::ResumesFromStaleReplica, Fault::ReturnsStalled),
        ];
        let mut undetected = Vec::new();
        for (bug, fault) in bugs {
            let found = (0..DETECTION_SEEDS).find_map(|seed| {
                let violation = simulate(seed, TARGETED_REGION_SIZE, FAULTS, Some(bug), Some(fault))
                    .violations()
                    .into_iter()
                    .next()?;
                Some((seed, violation))
            });
            match found {
                Some((seed, violation)) => {
                    eprintln!("{bug:?} is found by seed {seed}: {violation}");
                    assert!(violation.contains("two live instances"), "{bug:?}: {violation}");
                }
                None => undetected.push(bug),
            }
            // Without the bug, the same fault must be harmless.
            assert_eq!(
                simulate(0, TARGETED_REGION_SIZE, 1, None, Some(fault)).violations(),
                Vec::<String>::new(),
                "{fault:?}"
            );
        }
        assert!(undetected.is_empty(), "{undetected:?} not detected within {DETECTION_SEEDS} seeds");
    }
}
