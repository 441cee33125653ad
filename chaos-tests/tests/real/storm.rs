//! Injects random pairs of overlapping faults, with nodes and timing chosen by the seed. After each pair the
//! cluster is healed, and every canary must still have its files.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_wait::poll_until;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::canaries::Canaries;
use crate::load::Load;
use crate::partitions::{Cut, wait_until_writable};
use crate::scenarios::{Scenario, join_tasks};
use crate::trust::expire;
use crate::world::World;

pub const ALL: &[(&str, Scenario)] = &[
    ("concurrent_faults_cause_no_loss_or_duplicates", |world| Box::pin(storm(world, None))),
    ("expired_certificate_is_renewed_during_another_fault", |world| {
        Box::pin(storm(world, Some(Fault::Expired)))
    }),
];

/// Allows for several nodes restarting in sequence.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
/// Default for `ATOLL_CHAOS_ROUNDS`, the number of fault pairs.
const ROUNDS: usize = 2;
/// Maximum delay of the second fault, so that it overlaps the first.
const MAX_FAULT_OFFSET_MS: u64 = 2_000;
/// Covers faults that end before failover as well as faults that end long after it.
const FAULT_DURATION_MS: std::ops::Range<u64> = 2_000..10_000;
/// Mimics systemd's restart delay.
const RUNNER_RESTART_DELAY: Duration = Duration::from_secs(1);
const SLOW_SYNC_MS: std::ops::Range<u64> = 100..1_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Killed,
    Stopped,
    /// The node is killed and restarted with an expired certificate.
    Expired,
    Frozen,
    RunnerKilled,
    Cut(Cut),
    SlowDisk,
    FullDisk,
}

/// The component that a fault affects. Two faults in the same component of a node would undo each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Component {
    Process,
    Runner,
    Network,
    Disk,
}

#[derive(Debug, Clone, Copy)]
struct Injection {
    node: usize,
    fault: Fault,
    delay: Duration,
    duration: Duration,
}

impl Fault {
    const ALL: [Fault; 10] = [
        Fault::Killed,
        Fault::Stopped,
        Fault::Expired,
        Fault::Frozen,
        Fault::RunnerKilled,
        Fault::Cut(Cut::Inbound),
        Fault::Cut(Cut::Outbound),
        Fault::Cut(Cut::Both),
        Fault::SlowDisk,
        Fault::FullDisk,
    ];

    fn component(self) -> Component {
        match self {
            Fault::Killed | Fault::Stopped | Fault::Expired | Fault::Frozen => Component::Process,
            Fault::RunnerKilled => Component::Runner,
            Fault::Cut(_) => Component::Network,
            Fault::SlowDisk | Fault::FullDisk => Component::Disk,
        }
    }
}

impl Injection {
    fn sample(random: &mut StdRng, nodes: usize, after_ms_max: u64) -> Injection {
        Injection {
            node: random.random_range(0..nodes),
            fault: Fault::ALL[random.random_range(0..Fault::ALL.len())],
            delay: Duration::from_millis(random.random_range(0..=after_ms_max)),
            duration: Duration::from_millis(random.random_range(FAULT_DURATION_MS)),
        }
    }

    fn sample_pair(random: &mut StdRng, nodes: usize, first_fault: Option<Fault>) -> [Injection; 2] {
        let first = Injection::sample(random, nodes, 0);
        let first = Injection { fault: first_fault.unwrap_or(first.fault), ..first };
        loop {
            let second = Injection::sample(random, nodes, MAX_FAULT_OFFSET_MS);
            // The expired certificate cannot be written to a full disk.
            let is_impossible = matches!(
                (first.fault, second.fault),
                (Fault::Expired, Fault::FullDisk) | (Fault::FullDisk, Fault::Expired)
            );
            if first.node != second.node
                || (first.fault.component() != second.fault.component() && !is_impossible)
            {
                return [first, second];
            }
        }
    }
}

/// Runs the rounds. If `first_fault` is set, every pair starts with it.
async fn storm(world: Arc<World>, first_fault: Option<Fault>) -> Result<()> {
    let rounds = match std::env::var("ATOLL_CHAOS_ROUNDS") {
        Ok(rounds) => rounds.parse().context("ATOLL_CHAOS_ROUNDS must be an integer")?,
        Err(_) => ROUNDS,
    };
    let mut canaries = Canaries::start(&world, &world.nodes()).await?;
    let load = Load::start(&world).await?;
    for round in 1..=rounds {
        canaries.save().await?;
        let injections =
            world.random(|random| Injection::sample_pair(random, world.nodes().len(), first_fault));
        world
            .log(&format!("round {round}: {}", injections.map(|injection| injection.to_string()).join(", ")));
        let mut tasks = JoinSet::new();
        for injection in injections {
            tasks.spawn(injection.run(Arc::clone(&world)));
        }
        join_tasks(tasks).await?;

        restart_until_ready(&world).await?;
        wait_until_writable(&world).await?;
        canaries.verify(world.random_node()).await?;
    }
    load.finish().await
}

impl Injection {
    async fn run(self, world: Arc<World>) -> Result<()> {
        let Injection { node, fault, delay, duration } = self;
        let cluster = &world.cluster;
        sleep(delay).await;
        match fault {
            // A node with a full disk may have exited already.
            Fault::Killed | Fault::Stopped | Fault::Expired | Fault::Frozen if cluster.has_exited(node) => {}
            // Exited nodes are restarted after both faults end.
            Fault::Killed => {
                world.kill(&[node]).await?;
                sleep(duration).await;
            }
            Fault::Stopped => {
                world.stop(node).await?;
                sleep(duration).await;
            }
            Fault::Expired => {
                world.kill(&[node]).await?;
                let dir = cluster.node(node).data_dir.clone();
                tokio::task::spawn_blocking(move || expire(&dir)).await??;
                // Restart during the other fault, which may prevent certificate renewal.
                cluster.restart(node)?;
                sleep(duration).await;
                world.set_live(node, true);
            }
            Fault::Frozen => {
                cluster.freeze(node)?;
                world.set_live(node, false);
                sleep(duration).await;
                cluster.thaw(node)?;
                world.set_live(node, true);
            }
            Fault::RunnerKilled => {
                cluster.kill_runner(node)?;
                sleep(RUNNER_RESTART_DELAY).await;
                cluster.restart_runner(node)?;
            }
            Fault::Cut(cut) => {
                let others: Vec<usize> = world.nodes().into_iter().filter(|other| *other != node).collect();
                let links = cut.links(node, &others);
                world.links.cut(cluster, &links)?;
                sleep(duration).await;
                world.links.heal(cluster, &links)?;
            }
            Fault::SlowDisk => {
                let sync_ms = world.random(|random| random.random_range(SLOW_SYNC_MS));
                cluster.disk(node).set_sync_latency(Duration::from_millis(sync_ms));
                sleep(duration).await;
                cluster.disk(node).set_sync_latency(Duration::ZERO);
            }
            Fault::FullDisk => {
                cluster.disk(node).fill();
                sleep(duration).await;
                cluster.disk(node).free_space();
            }
        }
        Ok(())
    }
}

/// Restarts exited nodes, as a service manager would, until all are ready. A node may take a while to exit
/// after a write error.
async fn restart_until_ready(world: &World) -> Result<()> {
    let all = || async {
        let exited: Vec<usize> =
            world.nodes().into_iter().filter(|node| world.cluster.has_exited(*node)).collect();
        if !exited.is_empty() {
            world.restart(&exited).await.ok()?;
        }
        for node in world.nodes() {
            if !world.is_ready(node).await {
                return None;
            }
        }
        Some(())
    };
    poll_until(READY_TIMEOUT, "all nodes are ready", all).await
}

impl std::fmt::Display for Injection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Injection { node, fault, delay, duration } = self;
        write!(f, "n{} {fault:?} after {delay:?} for {duration:?}", node + 1)
    }
}
