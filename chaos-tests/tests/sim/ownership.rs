//! Simulates leases, fencing, failover and checkpoints in a region whose nodes crash, freeze and are
//! partitioned. A sandbox must never have two live instances or lose checkpointed data, and must run exactly
//! once after recovery.
//!
//! Each `InjectedBug` is a plausible implementation mistake that the simulation must detect.

mod machine;
mod witness;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::Phase;
use atoll_consensus::membership::voter_count;
use atoll_consensus::simulation::Simulation;
use atoll_mesh::sim::Weather;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::clients::{create, sandbox_id};
use machine::{Door, EVERY, FENCE_AFTER, Machine, Process};
use witness::Witness;

const SANDBOXES: u64 = 6;
const FAULTS: u64 = 6;
/// Clock rates differ by up to 1%.
const SKEW_PPM: u64 = 5_000;
const REPEATED_PER_MILLE: u64 = 20;
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
/// Default for `ATOLL_SIM_SEEDS`.
const SEEDS: u64 = 10;
/// The largest expected region size.
const MANY: u64 = 50;
/// The smallest region in which the leader and one other node do not form a quorum.
const AIMED_AT: u64 = 5;
/// Long enough to elect a leader, mark a node down and fail over its sandboxes.
const AIMED_LASTS: Duration = Duration::from_secs(14);
/// Number of seeds within which each injected bug must be detected.
const FOUND_WITHIN: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// The lease lasts longer than the region's failover timeout.
    FencesAfterTheMove,
    /// The lease starts when the response arrives instead of when the heartbeat was sent.
    CountsFromTheAnswer,
    /// A leader keeps granting leases after it loses its quorum.
    LeaderForgetsItsQuorum,
    /// The runner does not enforce lease expiry when the node process is frozen.
    RunnerTrustsItsNode,
    /// A returning node resumes sandboxes from its local replica without catching up first.
    TrustsAStaleReplica,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The node process crashes. Its runner and sandboxes keep running.
    Dies,
    /// The node process is frozen and later resumed.
    StandsStill,
    CutOff,
    CutOffWithItsLeader,
    /// The node is partitioned together with others, up to half of the region.
    CutOffWithOthers,
    /// One-way partition: the node receives no packets.
    Deaf,
    /// One-way partition: the node's packets do not arrive.
    Mute,
    /// The node is isolated, then receives delayed packets while its outbound traffic stays blocked.
    HearsLate,
    LosesPackets,
}

impl Fault {
    const ALL: [Fault; 9] = [
        Fault::Dies,
        Fault::StandsStill,
        Fault::CutOff,
        Fault::CutOffWithItsLeader,
        Fault::CutOffWithOthers,
        Fault::Deaf,
        Fault::Mute,
        Fault::HearsLate,
        Fault::LosesPackets,
    ];
}

struct Region {
    simulation: Simulation,
    machines: BTreeMap<NodeId, Arc<Machine>>,
    processes: BTreeMap<NodeId, JoinSet<()>>,
    witness: Witness,
}

fn few(seed: u64) -> u64 {
    3 + 2 * (seed % 2)
}

/// Runs a simulation and returns the violations. Faults are random unless `fault` is set, in which case they
/// target sandbox owners.
fn play(seed: u64, size: u64, faults: u64, flaw: Option<Flaw>, fault: Option<Fault>) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("build a current-thread runtime");
    runtime.block_on(async {
        let mut region = Region::start(seed, size, flaw).await;
        for _ in 0..faults {
            region.fault(fault).await;
            if !region.witness.violations().is_empty() {
                return region.witness.violations();
            }
        }
        region.settle().await;
        region.witness.violations()
    })
}

impl Region {
    async fn start(seed: u64, size: u64, flaw: Option<Flaw>) -> Region {
        let mut simulation = Simulation::new(seed);
        simulation.network.repeat(REPEATED_PER_MILLE);
        let witness = Witness::new();
        let nodes: Vec<NodeId> = (1..=size).map(NodeId).collect();
        let mut machines = BTreeMap::new();
        for node in &nodes {
            let skew_ppm = simulation.network.random_below(2 * SKEW_PPM) as i64 - SKEW_PPM as i64;
            machines.insert(*node, Machine::boot(*node, skew_ppm, flaw, witness.clone()));
        }
        let doors = machines.clone();
        simulation.serve_with(move |node, consensus| {
            Arc::new(Door { machine: Arc::clone(&doors[&node]), consensus })
        });
        simulation.found(nodes[0]).await;
        simulation.join(nodes[1..].to_vec()).await;
        simulation.until_voters(voter_count(nodes.len()), Duration::from_secs(20)).await;
        let mut region = Region { simulation, machines, processes: BTreeMap::new(), witness };
        for node in nodes {
            region.start_process(node);
        }
        sleep(Duration::from_secs(2)).await;
        for sandbox in 0..SANDBOXES {
            let group =
                region.simulation.node(NodeId(1)).region(&Simulation::region()).expect("every node hosts the region");
            let made = group.propose(create(sandbox, 1 + sandbox % size, sandbox)).await;
            made.expect("no fault has been injected yet");
        }
        region.until_each_runs_once().await.expect("no fault has been injected yet");
        region
    }

    fn start_process(&mut self, node: NodeId) {
        let tasks = Process::start(&self.machines[&node], &self.simulation);
        self.processes.insert(node, tasks);
    }

    /// Injects a fault on one node for several seconds.
    async fn fault(&mut self, aimed: Option<Fault>) {
        let below = |bound| self.simulation.network.random_below(bound);
        let nodes = self.simulation.nodes();
        let (victims, lasts) = match aimed {
            Some(_) => (self.owners_that_follow().await, AIMED_LASTS),
            None => (nodes.clone(), Duration::from_millis(500 + below(14_000))),
        };
        let victim = victims[below(victims.len() as u64) as usize];
        let fault = aimed.unwrap_or(Fault::ALL[below(Fault::ALL.len() as u64) as usize]);
        let pause = Duration::from_millis(below(8_000));
        let others: Vec<NodeId> = nodes.into_iter().filter(|node| *node != victim).collect();
        let network = self.simulation.network.clone();
        match fault {
            Fault::Dies => {
                self.processes.remove(&victim);
                self.simulation.crash(victim).await;
                sleep(lasts).await;
                self.simulation.start(victim).await;
                self.start_process(victim);
            }
            Fault::StandsStill => {
                self.machines[&victim].is_stopped.store(true, Ordering::Relaxed);
                // The partition delays messages to the frozen process.
                network.partition(&[victim], &others);
                sleep(lasts).await;
                network.heal();
                self.machines[&victim].is_stopped.store(false, Ordering::Relaxed);
            }
            Fault::CutOff => {
                network.partition(&[victim], &others);
                sleep(lasts).await;
            }
            Fault::CutOffWithItsLeader => {
                let leader = self.simulation.region_leader().await;
                let (some, rest): (Vec<NodeId>, Vec<NodeId>) =
                    others.iter().chain([&victim]).partition(|node| **node == victim || **node == leader);
                network.partition(&some, &rest);
                sleep(lasts).await;
            }
            Fault::CutOffWithOthers => {
                let mut rest = others;
                let mut some = vec![victim];
                while some.len() < rest.len() && below(4) > 0 {
                    some.push(rest.swap_remove(below(rest.len() as u64) as usize));
                }
                network.partition(&some, &rest);
                sleep(lasts).await;
            }
            Fault::Deaf => {
                others.iter().for_each(|other| network.cut_one_way(*other, victim));
                sleep(lasts).await;
            }
            Fault::Mute => {
                others.iter().for_each(|other| network.cut_one_way(victim, *other));
                sleep(lasts).await;
            }
            Fault::HearsLate => {
                // Delay a heartbeat response until just before the last lease expires.
                others.iter().for_each(|other| network.cut_one_way(*other, victim));
                sleep(EVERY).await;
                network.partition(&[victim], &others);
                sleep(FENCE_AFTER - 2 * EVERY - Duration::from_millis(50 + below(100))).await;
                network.heal();
                others.iter().for_each(|other| network.cut_one_way(victim, *other));
                sleep(lasts).await;
            }
            Fault::LosesPackets => {
                network.set_weather(Weather::lossy());
                sleep(lasts).await;
            }
        }
        network.heal();
        network.set_weather(Weather::fair());
        sleep(pause).await;
    }

    /// Returns the followers that run sandboxes, or all nodes if there are none.
    async fn owners_that_follow(&self) -> Vec<NodeId> {
        self.settle().await;
        let leader = self.simulation.region_leader().await;
        let lives = (0..SANDBOXES).flat_map(|sandbox| self.witness.live(sandbox_id(sandbox)));
        let owners: Vec<NodeId> = lives.map(|(_, node)| node).filter(|node| *node != leader).collect();
        if owners.is_empty() { self.simulation.nodes() } else { owners }
    }

    async fn settle(&self) {
        if let Err(left) = self.until_each_runs_once().await {
            self.witness.complain(&left);
        }
    }

    async fn until_each_runs_once(&self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let wrong: Vec<String> =
                (0..SANDBOXES).map(sandbox_id).filter_map(|id| self.wrong_with(id)).collect();
            if wrong.is_empty() {
                return Ok(());
            }
            if began.elapsed() > SETTLED_WITHIN {
                return Err(format!("not settled within {SETTLED_WITHIN:?}: {}", wrong.join("; ")));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn wrong_with(&self, sandbox_id: SandboxId) -> Option<String> {
        let live = self.witness.live(sandbox_id);
        let region = self.simulation.node(NodeId(1)).region(&Simulation::region()).expect("every node hosts the region");
        let record = region.read(|state| state.sandboxes.get(&sandbox_id).cloned());
        let is_right = record.as_ref().is_some_and(|record| {
            let life = (record.placement.generation, record.placement.node_id);
            record.phase == Phase::Running && live == [life]
        });
        (!is_right).then(|| {
            let shown = record.map(|record| (record.phase, record.placement));
            format!("{sandbox_id} is {shown:?} and runs as {live:?}")
        })
    }
}

#[test]
fn a_sandbox_never_runs_twice_and_what_was_saved_stays() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match number("ATOLL_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ATOLL_SIM_SEEDS").unwrap_or(SEEDS),
    };
    for seed in seeds {
        let size = number("ATOLL_SIM_NODES").unwrap_or(few(seed));
        let wrong = play(seed, size, FAULTS, None, None);
        assert!(wrong.is_empty(), "seed {seed} (ATOLL_SIM_SEED={seed}):\n{}", wrong.join("\n"));
    }
}

mod faults {
    use super::*;

    #[test]
    #[ignore = "deploy/test.sh faults"]
    fn a_region_of_fifty_nodes_runs_nothing_twice_either() {
        let wrong = play(1, MANY, FAULTS / 3, None, None);
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}

#[test]
fn every_planted_flaw_is_found() {
    let flaws = [
        (Flaw::FencesAfterTheMove, Fault::CutOff),
        (Flaw::CountsFromTheAnswer, Fault::HearsLate),
        (Flaw::LeaderForgetsItsQuorum, Fault::CutOffWithItsLeader),
        (Flaw::RunnerTrustsItsNode, Fault::StandsStill),
        (Flaw::TrustsAStaleReplica, Fault::CutOff),
    ];
    let mut hidden = Vec::new();
    for (flaw, fault) in flaws {
        let found = (0..FOUND_WITHIN).find_map(|seed| {
            let what = play(seed, AIMED_AT, FAULTS, Some(flaw), Some(fault)).into_iter().next()?;
            Some((seed, what))
        });
        match found {
            Some((seed, what)) => {
                eprintln!("{flaw:?} is found by seed {seed}: {what}");
                assert!(what.contains("two live instances"), "{flaw:?}: {what}");
            }
            None => hidden.push(flaw),
        }
        // Without the bug, the same fault must be harmless.
        assert_eq!(play(0, AIMED_AT, 1, None, Some(fault)), Vec::<String>::new(), "{fault:?}");
    }
    assert!(hidden.is_empty(), "{hidden:?} not detected within {FOUND_WITHIN} seeds");
}
