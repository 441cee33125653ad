//! Injects random pairs of overlapping faults, with nodes and timing chosen by the seed. After each pair the
//! cluster is healed, and every canary must still have its files.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::links::{Cut, all_well};
use crate::load::Load;
use crate::scenarios::{Scenario, ended};
use crate::trust::expire;
use crate::witnesses::Witnesses;
use crate::world::{World, eventually};

pub const ALL: &[(&str, Scenario)] = &[
    ("concurrent_faults_cause_no_loss_or_duplicates", |world| Box::pin(storm(world, None))),
    ("expired_certificate_is_renewed_during_another_fault", |world| {
        Box::pin(storm(world, Some(Fault::Expired)))
    }),
];

/// Allows for several nodes restarting in sequence.
const ALL_SERVE_WITHIN: Duration = Duration::from_secs(45);
/// Default for `ATOLL_CHAOS_ROUNDS`, the number of fault pairs.
const ROUNDS: usize = 2;
/// Maximum delay of the second fault, so that it overlaps the first.
const APART_MS_MAX: u64 = 2_000;
/// Covers faults that end before failover as well as faults that end long after it.
const LASTS_MS: std::ops::Range<u64> = 2_000..10_000;
/// Mimics systemd's restart delay.
const RUNNER_AWAY: Duration = Duration::from_secs(1);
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
enum Part {
    Process,
    Runner,
    Network,
    Disk,
}

#[derive(Debug, Clone, Copy)]
struct Strike {
    node: usize,
    fault: Fault,
    after: Duration,
    lasts: Duration,
}

impl Fault {
    const ALL: [Fault; 10] = [
        Fault::Killed,
        Fault::Stopped,
        Fault::Expired,
        Fault::Frozen,
        Fault::RunnerKilled,
        Fault::Cut(Cut::HearsNobody),
        Fault::Cut(Cut::IsHeardByNobody),
        Fault::Cut(Cut::Both),
        Fault::SlowDisk,
        Fault::FullDisk,
    ];

    fn part(self) -> Part {
        match self {
            Fault::Killed | Fault::Stopped | Fault::Expired | Fault::Frozen => Part::Process,
            Fault::RunnerKilled => Part::Runner,
            Fault::Cut(_) => Part::Network,
            Fault::SlowDisk | Fault::FullDisk => Part::Disk,
        }
    }
}

impl Strike {
    fn any(random: &mut StdRng, nodes: usize, after_ms_max: u64) -> Strike {
        Strike {
            node: random.random_range(0..nodes),
            fault: Fault::ALL[random.random_range(0..Fault::ALL.len())],
            after: Duration::from_millis(random.random_range(0..=after_ms_max)),
            lasts: Duration::from_millis(random.random_range(LASTS_MS)),
        }
    }

    fn two(random: &mut StdRng, nodes: usize, always: Option<Fault>) -> [Strike; 2] {
        let first = Strike::any(random, nodes, 0);
        let first = Strike { fault: always.unwrap_or(first.fault), ..first };
        loop {
            let second = Strike::any(random, nodes, APART_MS_MAX);
            // The expired certificate cannot be written to a full disk.
            let is_impossible = matches!(
                (first.fault, second.fault),
                (Fault::Expired, Fault::FullDisk) | (Fault::FullDisk, Fault::Expired)
            );
            if first.node != second.node || (first.fault.part() != second.fault.part() && !is_impossible) {
                return [first, second];
            }
        }
    }
}

/// Runs the rounds. If `first_fault` is set, every pair starts with it.
async fn storm(world: Arc<World>, always: Option<Fault>) -> Result<()> {
    let rounds = match std::env::var("ATOLL_CHAOS_ROUNDS") {
        Ok(rounds) => rounds.parse().context("ATOLL_CHAOS_ROUNDS must be an integer")?,
        Err(_) => ROUNDS,
    };
    let mut witnesses = Witnesses::begin(&world, &world.nodes()).await?;
    let load = Load::begin(&world).await?;
    for round in 1..=rounds {
        witnesses.save().await?;
        let strikes = world.random(|random| Strike::two(random, world.nodes().len(), always));
        world.say(&format!("round {round}: {}", strikes.map(|strike| strike.to_string()).join(", ")));
        let mut struck = JoinSet::new();
        for strike in strikes {
            struck.spawn(strike.happen(Arc::clone(&world)));
        }
        ended(struck).await?;

        all_serve(&world).await?;
        all_well(&world).await?;
        witnesses.agree(world.some_node()).await?;
    }
    load.end().await
}

impl Strike {
    async fn happen(self, world: Arc<World>) -> Result<()> {
        let Strike { node, fault, after, lasts } = self;
        let cluster = &world.cluster;
        sleep(after).await;
        match fault {
            // A node with a full disk may have exited already.
            Fault::Killed | Fault::Stopped | Fault::Expired | Fault::Frozen if cluster.is_gone(node) => {}
            // Exited nodes are restarted after both faults end.
            Fault::Killed => {
                world.kill(&[node]).await?;
                sleep(lasts).await;
            }
            Fault::Stopped => {
                world.stop(node).await?;
                sleep(lasts).await;
            }
            Fault::Expired => {
                world.kill(&[node]).await?;
                let dir = cluster.node(node).data_dir.clone();
                tokio::task::spawn_blocking(move || expire(&dir)).await??;
                // Restart during the other fault, which may prevent certificate renewal.
                cluster.restart(node)?;
                sleep(lasts).await;
                world.set_live(node, true);
            }
            Fault::Frozen => {
                cluster.freeze(node)?;
                world.set_live(node, false);
                sleep(lasts).await;
                cluster.thaw(node)?;
                world.set_live(node, true);
            }
            Fault::RunnerKilled => {
                cluster.kill_runner(node)?;
                sleep(RUNNER_AWAY).await;
                cluster.restart_runner(node)?;
            }
            Fault::Cut(cut) => {
                let others: Vec<usize> = world.nodes().into_iter().filter(|other| *other != node).collect();
                let links = cut.links(node, &others);
                world.links.cut(cluster, &links)?;
                sleep(lasts).await;
                world.links.mend(cluster, &links)?;
            }
            Fault::SlowDisk => {
                let sync_ms = world.random(|random| random.random_range(SLOW_SYNC_MS));
                cluster.disk(node).sync_in(Duration::from_millis(sync_ms));
                sleep(lasts).await;
                cluster.disk(node).sync_in(Duration::ZERO);
            }
            Fault::FullDisk => {
                cluster.disk(node).fill();
                sleep(lasts).await;
                cluster.disk(node).make_room();
            }
        }
        Ok(())
    }
}

/// Restarts exited nodes, as a service manager would, until all are ready. A node may take a while to exit
/// after a write error.
async fn all_serve(world: &World) -> Result<()> {
    let all = || async {
        let gone: Vec<usize> =
            world.nodes().into_iter().filter(|node| world.cluster.is_gone(*node)).collect();
        if !gone.is_empty() {
            world.restart(&gone).await.ok()?;
        }
        for node in world.nodes() {
            if !world.serves(node).await {
                return None;
            }
        }
        Some(())
    };
    eventually(ALL_SERVE_WITHIN, "all nodes are ready", all).await
}

impl std::fmt::Display for Strike {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Strike { node, fault, after, lasts } = self;
        write!(f, "n{} {fault:?} after {after:?} for {lasts:?}", node + 1)
    }
}
