//! Disk faults: a full disk, slow fsync and power loss.

use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_testkit::host_sandboxes;
use atoll_wait::poll_until;
use rand::Rng;
use reqwest::Method;

use crate::load::Load;
use crate::partitions::wait_until_writable;
use crate::scenarios::{Scenario, WRITES_PER_PHASE};
use crate::world::{REGION, World};

pub const ALL: &[(&str, Scenario)] = &[
    ("node_exits_on_full_disk_and_recovers", |world| Box::pin(full_disk(world))),
    ("slow_disks_delay_writes_without_an_election", |world| Box::pin(slow_disk(world))),
    ("acknowledged_writes_survive_power_loss", |world| Box::pin(power_loss(world))),
];

/// Kept small because the leader syncs each write separately.
const WRITES_WHILE_SLOW: usize = 10;
/// Longer than an election timeout.
const SLOW_SYNC_MS: Range<u64> = 800..1_000;
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

async fn full_disk(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    let node = world.leader(REGION).await?;
    let exited = || async { world.cluster.has_exited(node).then_some(()) };

    world.cluster.disk(node).fill();
    let filled_at = world.history.now();

    load.wait_for_writes(WRITES_PER_PHASE, filled_at).await?;
    poll_until(DETECTION_TIMEOUT, "the node exits", exited).await?;
    // Restart the node as a service manager would.
    world.cluster.restart(node)?;
    poll_until(DETECTION_TIMEOUT, "the node exits again", exited).await?;
    let log = fs::read_to_string(world.cluster.node(node).data_dir.join("node.log"))?;
    let reasons: Vec<&str> = log.lines().filter(|line| line.starts_with("atoll: ")).collect();
    world.log(&reasons.join("\n"));
    ensure!(
        reasons.len() == 2 && reasons.iter().all(|reason| reason.contains("No space left on device")),
        "the node did not log why it exited: {reasons:?}"
    );
    world.cluster.disk(node).free_space();
    world.restart(&[node]).await?;

    load.wait_for_writes(WRITES_PER_PHASE, world.history.now()).await?;
    load.finish().await
}

async fn slow_disk(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    let leader = world.leader(REGION).await?;
    for slow_nodes in [vec![leader], world.nodes()] {
        let time = Duration::from_millis(world.random(|random| random.random_range(SLOW_SYNC_MS)));
        let set_sync_latency =
            |time| slow_nodes.iter().for_each(|node| world.cluster.disk(*node).set_sync_latency(time));
        let slow_since = world.history.now();

        set_sync_latency(time);

        let last = load.wait_for_writes(WRITES_WHILE_SLOW, slow_since).await?;
        let took = (last - slow_since).as_millis();
        world.log(&format!(
            "with syncs of {time:?} on {slow_nodes:?}: {WRITES_WHILE_SLOW} writes within {took} ms"
        ));
        set_sync_latency(Duration::ZERO);
        wait_until_writable(&world).await?;
        ensure!(world.leader(REGION).await? == leader, "slow disks on {slow_nodes:?} caused an election");
    }
    load.finish().await
}

async fn power_loss(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    load.wait_for_writes(WRITES_PER_PHASE, world.history.now()).await?;

    lose_power(&world, &world.nodes()).await?;

    for node in world.nodes() {
        world.cluster.restart_runner(node)?;
    }
    world.restart(&world.nodes()).await?;
    load.wait_for_writes(WRITES_PER_PHASE, world.history.now()).await?;
    load.finish().await?;
    for name in world.names() {
        let started = || async {
            let Some(sandbox) = world.read(0, &name).await.ok()? else { return Some(()) };
            let path = format!("/sandbox/{}/start", sandbox.id);
            world
                .api(0, Method::POST, &path, None)
                .await
                .ok()
                .filter(|response| response.status == 200)
                .map(drop)
        };
        poll_until(DETECTION_TIMEOUT, &format!("{name} starts"), started).await?;
    }
    Ok(())
}

/// Kills all processes on these nodes and discards their unsynced writes.
async fn lose_power(world: &Arc<World>, nodes: &[usize]) -> Result<()> {
    world.kill(nodes).await?;
    for node in nodes {
        world.cluster.kill_runner(*node)?;
        host_sandboxes::kill_all(&world.cluster, *node)?;
        // Preserve the config file, which in production is in /etc and was synced long ago.
        let config = world.cluster.node(*node).data_dir.join("node.toml");
        let written = fs::read(&config)?;
        world.cluster.disk(*node).lose_power();
        fs::write(&config, written)?;
    }
    ensure!(nodes.iter().all(|node| world.cluster.has_exited(*node)));
    Ok(())
}
