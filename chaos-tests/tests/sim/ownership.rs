//! Who runs what: leases, fencing, planning and checkpoints of a whole region, while its machines die, stand still and lose each other. Never are
//! there two live instances of a sandbox, nothing of a checkpoint is lost, and when all is well again each runs once.
//!
//! The flaws are mistakes that one could make; each must be found.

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
/// Clocks run up to 1 % apart.
const SKEW_PPM: u64 = 5_000;
const REPEATED_PER_MILLE: u64 = 20;
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
/// For every build; `ATOLL_SIM_SEEDS` asks for more.
const SEEDS: u64 = 10;
/// A region as large as one gets.
const MANY: u64 = 50;
/// The fewest nodes of which the leader and one more are no quorum.
const AIMED_AT: u64 = 5;
/// Long enough for an election, a node's judgement, and the start of its sandboxes elsewhere.
const AIMED_LASTS: Duration = Duration::from_secs(14);
/// How many seeds a flaw may hide from.
const FOUND_WITHIN: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// A node keeps its sandboxes for longer than the region waits.
    FencesAfterTheMove,
    /// The lease counts from the leader's answer and not from the question, however late that comes.
    CountsFromTheAnswer,
    /// A leader that no quorum answers goes on granting.
    LeaderForgetsItsQuorum,
    /// The runner does nothing by itself when its node's process stands still.
    RunnerTrustsItsNode,
    /// Who comes back resumes what its own replica says, without asking the region.
    TrustsAStaleReplica,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Its process dies; its runner and sandboxes stay.
    Dies,
    /// Its process is stopped, and wakes as if nothing had been.
    StandsStill,
    CutOff,
    CutOffWithItsLeader,
    /// With others, up to half of the region.
    CutOffWithOthers,
    /// It hears nobody.
    Deaf,
    /// Nobody hears it.
    Mute,
    /// It is cut off, and then hears what was said to it before, while nobody hears it.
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

/// Random faults, or only those of one kind, which are aimed where they hurt. Returns what was wrong.
fn play(seed: u64, size: u64, faults: u64, flaw: Option<Flaw>, fault: Option<Fault>) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("a runtime of this thread");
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
                region.simulation.node(NodeId(1)).region(&Simulation::region()).expect("it is hosted");
            let made = group.propose(create(sandbox, 1 + sandbox % size, sandbox)).await;
            made.expect("all is well at first");
        }
        region.until_each_runs_once().await.expect("all is well at first");
        region
    }

    fn start_process(&mut self, node: NodeId) {
        let tasks = Process::start(&self.machines[&node], &self.simulation);
        self.processes.insert(node, tasks);
    }

    /// Something happens to one node, for some seconds.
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
                // What others say to it waits.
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
                // The answer to one heartbeat is under way, and arrives just before the last lease ends.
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

    /// The nodes that run sandboxes and don't lead; all, if there is no such node.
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
        let region = self.simulation.node(NodeId(1)).region(&Simulation::region()).expect("it is hosted");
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
        // It is the flaw that does the harm, and not the fault.
        assert_eq!(play(0, AIMED_AT, 1, None, Some(fault)), Vec::<String>::new(), "{fault:?}");
    }
    assert!(hidden.is_empty(), "{hidden:?} hide from {FOUND_WITHIN} seeds");
}
