//! Links between nodes that are cut, one way or both. Clients still reach every node, so one that is left alone must not show anything old.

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
    ("a_sandbox_moves_once_when_its_node_hears_nobody_or_is_heard_by_nobody", |world| Box::pin(owner(world))),
    ("writes_go_on_when_the_leader_hears_nobody_or_is_heard_by_nobody", |world| Box::pin(leader(world))),
    ("a_node_that_was_cut_off_learns_what_was_used_meanwhile", |world| Box::pin(missed_use(world))),
];

pub const OF_FIVE: &[(&str, Scenario)] =
    &[("the_larger_of_two_halves_goes_on_and_nothing_runs_in_both", |world| Box::pin(halves(world)))];

/// Clients go on asking the node that is cut off, which takes 2 s to refuse.
const WRITES_BETWEEN: usize = 10;
const DECIDED_WITHIN: Duration = Duration::from_secs(30);
/// For a node that was cut off, to be one of them again.
const BACK_WITHIN: Duration = Duration::from_secs(20);
const NEWS_GIVEN_UP_AFTER: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy)]
pub enum Cut {
    HearsNobody,
    IsHeardByNobody,
    Both,
}

impl Cut {
    /// The links between a node and these others.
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
            "{cut:?}: it answers elsewhere after {} ms",
            (world.history.now() - cut_at).as_millis()
        ));
        let now = witnesses.sandboxes(others[0]).await?[0].owner;
        ensure!(now != owner, "it is still on n{}", owner + 1);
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
    let away = world.others(leader).into_iter().find(|node| *node != sandbox.owner).expect("there are three");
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
    ensure!(known.as_ref().is_some_and(|at| at.is_string()), "its last use is {known:?}");
    eventually(BACK_WITHIN, "it knows of that use", || async { (used_at(away).await == known).then_some(()) })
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
    // Those with both copies in the smaller half have to wait.
    let decided = || async {
        let sandboxes = witnesses.sandboxes(larger[0]).await.ok()?;
        let moved = |sandbox: &&Sandbox| !smaller.contains(&sandbox.owner);
        let here = sandboxes.iter().filter(moved).count();
        let lost = sandboxes.iter().filter(|sandbox| !moved(sandbox) && sandbox.state == "error").count();
        (here + lost == sandboxes.len()).then_some(here)
    };
    let here = eventually(DECIDED_WITHIN, "the larger half knows what is lost", decided).await?;
    let after = world.history.now() - cut_at;
    world.say(&format!(
        "{here} of {} are in the larger half after {} ms",
        world.nodes().len(),
        after.as_millis()
    ));
    world.links.mend(&world.cluster, &links)?;
    all_well(&world).await?;
    witnesses.agree(leader).await?;
    load.end().await
}

/// Until each node is ready and takes a write again.
pub async fn all_well(world: &World) -> Result<()> {
    let Some(name) = world.names().into_iter().next() else { return Ok(()) };
    for node in world.nodes() {
        let what = format!("n{} takes writes again", node + 1);
        let well = || async { (world.serves(node).await && world.label(node, &name).await).then_some(()) };
        eventually(BACK_WITHIN, &what, well).await?;
    }
    Ok(())
}
