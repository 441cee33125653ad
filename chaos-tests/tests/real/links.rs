//! One-way and two-way network partitions. Clients can still reach every node, so an isolated node must not
//! serve stale reads.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_testkit::network::Link;
use rand::Rng;
use rand::seq::SliceRandom;
use reqwest::Method;

use crate::load::Load;
use crate::scenarios::Scenario;
use crate::witnesses::Witnesses;
use crate::world::{REGION, Sandbox, World, eventually};

pub const OF_THREE: &[(&str, Scenario)] = &[
    ("sandbox_fails_over_once_in_one_way_partition", |world| Box::pin(owner(world))),
    ("writes_continue_with_leader_in_one_way_partition", |world| Box::pin(leader(world))),
    ("partitioned_node_catches_up_on_activity", |world| Box::pin(missed_use(world))),
];

pub const OF_FIVE: &[(&str, Scenario)] =
    &[("majority_partition_continues_without_duplicates", |world| Box::pin(halves(world)))];

/// Kept small because clients still send requests to the isolated node, which takes 2 s to reject each.
const WRITES_BETWEEN: usize = 10;
const DECIDED_WITHIN: Duration = Duration::from_secs(30);
/// Time allowed for a node to rejoin after a partition heals.
const BACK_WITHIN: Duration = Duration::from_secs(20);
const NEWS_GIVEN_UP_AFTER: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy)]
pub enum Cut {
    HearsNobody,
    IsHeardByNobody,
    Both,
}

impl Cut {
    /// Returns the links to cut between `node` and `others`.
    pub fn links(self, node: usize, others: &[usize]) -> Vec<Link> {
        let (to, from) =
            (others.iter().map(|other| (*other, node)), others.iter().map(|other| (node, *other)));
        match self {
            Cut::HearsNobody => to.collect(),
            Cut::IsHeardByNobody => from.collect(),
            Cut::Both => to.chain(from).collect(),
        }
    }
}

async fn owner(world: Arc<World>) -> Result<()> {
    let mut witnesses = Witnesses::begin(&world, &[world.some_node()]).await?;
    for cut in [Cut::HearsNobody, Cut::IsHeardByNobody] {
        witnesses.save().await?;
        let owner = witnesses.sandboxes(0).await?[0].owner;
        let others = world.others(owner);
        let (links, cut_at) = (cut.links(owner, &others), world.history.now());

        world.links.cut(&world.cluster, &links)?;

        witnesses.agree(others[0]).await?;
        world.say(&format!(
            "{cut:?}: failover took {} ms",
            (world.history.now() - cut_at).as_millis()
        ));
        let now = witnesses.sandboxes(others[0]).await?[0].owner;
        ensure!(now != owner, "the sandbox is still on n{}", owner + 1);
        world.links.mend(&world.cluster, &links)?;
        all_well(&world).await?;
        witnesses.agree(owner).await?;
    }
    Ok(())
}

async fn leader(world: Arc<World>) -> Result<()> {
    let load = Load::begin(&world).await?;
    let leader = world.leader(REGION).await?;
    let cut = if world.random(|random| random.random()) { Cut::HearsNobody } else { Cut::IsHeardByNobody };
    let (links, cut_at) = (cut.links(leader, &world.others(leader)), world.history.now());

    world.links.cut(&world.cluster, &links)?;

    let next = load.until_acknowledged(WRITES_BETWEEN, cut_at).await?;
    world.say(&format!("{cut:?}: {WRITES_BETWEEN} writes within {} ms", (next - cut_at).as_millis()));
    world.links.mend(&world.cluster, &links)?;
    all_well(&world).await?;
    load.end().await
}

async fn missed_use(world: Arc<World>) -> Result<()> {
    let leader = world.leader(REGION).await?;
    let sandbox = world.create_started(leader).await?;
    let away = world.others(leader).into_iter().find(|node| *node != sandbox.owner).expect("the cluster has three nodes");
    let links = Cut::Both.links(away, &world.others(away));
    let path = format!("/sandbox/{}", sandbox.id);
    let used_at = async |node| {
        Some(world.api(node, Method::GET, &path, None).await.ok()?.body["lastActivityAt"].clone())
    };
    world.links.cut(&world.cluster, &links)?;

    world.exec(leader, &sandbox.id, "true").await?;
    tokio::time::sleep(NEWS_GIVEN_UP_AFTER).await;
    world.links.mend(&world.cluster, &links)?;

    all_well(&world).await?;
    let known = used_at(leader).await;
    ensure!(known.as_ref().is_some_and(|at| at.is_string()), "unexpected last activity: {known:?}");
    eventually(BACK_WITHIN, "the rejoined node reports the activity", || async { (used_at(away).await == known).then_some(()) })
        .await
}

async fn halves(world: Arc<World>) -> Result<()> {
    let witnesses = Witnesses::begin(&world, &world.nodes()).await?;
    let load = Load::begin(&world).await?;
    let leader = world.leader(REGION).await?;
    let mut others = world.others(leader);
    world.random(|random| others.shuffle(random));
    let (smaller, larger) = ([leader, others[0]], &others[1..]);
    let links: Vec<Link> = smaller.iter().flat_map(|node| Cut::Both.links(*node, larger)).collect();
    let cut_at = world.history.now();

    world.links.cut(&world.cluster, &links)?;

    load.until_acknowledged(WRITES_BETWEEN, cut_at).await?;
    // Sandboxes with both replicas in the minority cannot fail over.
    let decided = || async {
        let sandboxes = witnesses.sandboxes(larger[0]).await.ok()?;
        let moved = |sandbox: &&Sandbox| !smaller.contains(&sandbox.owner);
        let here = sandboxes.iter().filter(moved).count();
        let lost = sandboxes.iter().filter(|sandbox| !moved(sandbox) && sandbox.state == "error").count();
        (here + lost == sandboxes.len()).then_some(here)
    };
    let here = eventually(DECIDED_WITHIN, "the majority has moved each sandbox or marked it lost", decided).await?;
    let after = world.history.now() - cut_at;
    world.say(&format!(
        "{here} of {} sandboxes are in the majority after {} ms",
        world.nodes().len(),
        after.as_millis()
    ));
    world.links.mend(&world.cluster, &links)?;
    all_well(&world).await?;
    witnesses.agree(leader).await?;
    load.end().await
}

/// Waits until every node is ready and accepts a write.
pub async fn all_well(world: &World) -> Result<()> {
    let Some(name) = world.names().into_iter().next() else { return Ok(()) };
    for node in world.nodes() {
        let what = format!("n{} accepts writes again", node + 1);
        let well = || async { (world.serves(node).await && world.label(node, &name).await).then_some(()) };
        eventually(BACK_WITHIN, &what, well).await?;
    }
    Ok(())
}
