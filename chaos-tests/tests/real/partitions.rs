//! One-way and two-way network partitions. Clients can still reach every node, so an isolated node must not
//! serve stale reads.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_testkit::network::Link;
use atoll_wait::poll_until;
use rand::Rng;
use rand::seq::SliceRandom;
use reqwest::Method;

use crate::canaries::Canaries;
use crate::load::Load;
use crate::scenarios::Scenario;
use crate::world::{REGION, Sandbox, World};

pub const THREE_NODES: &[(&str, Scenario)] = &[
    ("sandbox_fails_over_once_in_one_way_partition", |world| Box::pin(partitioned_owner(world))),
    ("writes_continue_with_leader_in_one_way_partition", |world| Box::pin(partitioned_leader(world))),
    ("partitioned_node_catches_up_on_activity", |world| Box::pin(missed_activity(world))),
];

pub const FIVE_NODES: &[(&str, Scenario)] =
    &[("majority_partition_continues_without_duplicates", |world| Box::pin(majority_partition(world)))];

/// Kept small because clients still send requests to the isolated node, which takes 2 s to reject each.
const WRITES_PER_PHASE: usize = 10;
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for a node to rejoin after a partition heals.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(20);
const ACTIVITY_REPORT_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy)]
pub enum Cut {
    Inbound,
    Outbound,
    Both,
}

impl Cut {
    /// Returns the links to cut between `node` and `others`.
    pub fn links(self, node: usize, others: &[usize]) -> Vec<Link> {
        let (to, from) =
            (others.iter().map(|other| (*other, node)), others.iter().map(|other| (node, *other)));
        match self {
            Cut::Inbound => to.collect(),
            Cut::Outbound => from.collect(),
            Cut::Both => to.chain(from).collect(),
        }
    }
}

async fn partitioned_owner(world: Arc<World>) -> Result<()> {
    let mut canaries = Canaries::start(&world, &[world.random_node()]).await?;
    for cut in [Cut::Inbound, Cut::Outbound] {
        canaries.save().await?;
        let owner = canaries.sandboxes(0).await?[0].owner;
        let others = world.others(owner);
        let (links, cut_at) = (cut.links(owner, &others), world.history.now());

        world.links.cut(&world.cluster, &links)?;

        canaries.verify(others[0]).await?;
        world.log(&format!("{cut:?}: failover took {} ms", (world.history.now() - cut_at).as_millis()));
        let new_owner = canaries.sandboxes(others[0]).await?[0].owner;
        ensure!(new_owner != owner, "the sandbox is still on n{}", owner + 1);
        world.links.heal(&world.cluster, &links)?;
        wait_until_writable(&world).await?;
        canaries.verify(owner).await?;
    }
    Ok(())
}

async fn partitioned_leader(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    let leader = world.leader(REGION).await?;
    let cut = if world.random(|random| random.random()) { Cut::Inbound } else { Cut::Outbound };
    let (links, cut_at) = (cut.links(leader, &world.others(leader)), world.history.now());

    world.links.cut(&world.cluster, &links)?;

    let next = load.wait_for_writes(WRITES_PER_PHASE, cut_at).await?;
    world.log(&format!("{cut:?}: {WRITES_PER_PHASE} writes within {} ms", (next - cut_at).as_millis()));
    world.links.heal(&world.cluster, &links)?;
    wait_until_writable(&world).await?;
    load.finish().await
}

async fn missed_activity(world: Arc<World>) -> Result<()> {
    let leader = world.leader(REGION).await?;
    let sandbox = world.create_started(leader).await?;
    let isolated = world
        .others(leader)
        .into_iter()
        .find(|node| *node != sandbox.owner)
        .expect("the cluster has three nodes");
    let links = Cut::Both.links(isolated, &world.others(isolated));
    let path = format!("/sandbox/{}", sandbox.id);
    let used_at = async |node| {
        Some(world.api(node, Method::GET, &path, None).await.ok()?.body["lastActivityAt"].clone())
    };
    world.links.cut(&world.cluster, &links)?;

    world.exec(leader, &sandbox.id, "true").await?;
    tokio::time::sleep(ACTIVITY_REPORT_TIMEOUT).await;
    world.links.heal(&world.cluster, &links)?;

    wait_until_writable(&world).await?;
    let expected = used_at(leader).await;
    ensure!(expected.as_ref().is_some_and(|at| at.is_string()), "unexpected last activity: {expected:?}");
    poll_until(REJOIN_TIMEOUT, "the rejoined node reports the activity", || async {
        (used_at(isolated).await == expected).then_some(())
    })
    .await
}

async fn majority_partition(world: Arc<World>) -> Result<()> {
    let canaries = Canaries::start(&world, &world.nodes()).await?;
    let load = Load::start(&world).await?;
    let leader = world.leader(REGION).await?;
    let mut others = world.others(leader);
    world.random(|random| others.shuffle(random));
    let (minority, majority) = ([leader, others[0]], &others[1..]);
    let links: Vec<Link> = minority.iter().flat_map(|node| Cut::Both.links(*node, majority)).collect();
    let cut_at = world.history.now();

    world.links.cut(&world.cluster, &links)?;

    load.wait_for_writes(WRITES_PER_PHASE, cut_at).await?;
    // Sandboxes with both replicas in the minority cannot fail over.
    let settled = || async {
        let sandboxes = canaries.sandboxes(majority[0]).await.ok()?;
        let moved = |sandbox: &&Sandbox| !minority.contains(&sandbox.owner);
        let in_majority = sandboxes.iter().filter(moved).count();
        let lost = sandboxes.iter().filter(|sandbox| !moved(sandbox) && sandbox.state == "error").count();
        (in_majority + lost == sandboxes.len()).then_some(in_majority)
    };
    let in_majority =
        poll_until(FAILOVER_TIMEOUT, "the majority has moved each sandbox or marked it lost", settled)
            .await?;
    let after = world.history.now() - cut_at;
    world.log(&format!(
        "{in_majority} of {} sandboxes are in the majority after {} ms",
        world.nodes().len(),
        after.as_millis()
    ));
    world.links.heal(&world.cluster, &links)?;
    wait_until_writable(&world).await?;
    canaries.verify(leader).await?;
    load.finish().await
}

/// Waits until every node is ready and accepts a write.
pub async fn wait_until_writable(world: &World) -> Result<()> {
    let Some(name) = world.names().into_iter().next() else { return Ok(()) };
    for node in world.nodes() {
        let description = format!("n{} accepts writes again", node + 1);
        let is_writable =
            || async { (world.is_ready(node).await && world.label(node, &name).await).then_some(()) };
        poll_until(REJOIN_TIMEOUT, &description, is_writable).await?;
    }
    Ok(())
}
