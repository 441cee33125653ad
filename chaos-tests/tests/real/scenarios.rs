//! Node failure scenarios. After each, [`World::check_invariants`] looks for lost writes, stale reads,
//! resurrected sandboxes and duplicate instances.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use atoll_testkit::host_sandboxes::{self, Run};
use rand::seq::IndexedRandom;
use reqwest::Method;
use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::load::Load;
use crate::world::{CLUSTER, REGION, Sandbox, World, eventually};

pub type Scenario = fn(Arc<World>) -> Pin<Box<dyn Future<Output = Result<()>>>>;

pub const ALL: &[(&str, Scenario)] = &[
    ("writes_continue_after_region_leader_failure", |world| Box::pin(region_leader(world))),
    ("join_tokens_survive_cluster_leader_failure", |world| Box::pin(cluster_leader(world))),
    ("killed_follower_catches_up_without_disruption", |world| Box::pin(follower(world))),
    ("sandboxes_survive_node_crash_and_are_adopted", |world| Box::pin(owner(world))),
    ("acknowledged_writes_survive_killing_all_nodes", |world| Box::pin(all(world))),
    ("quorum_loss_rejects_writes_but_sandboxes_work", |world| Box::pin(no_quorum(world))),
    ("resumed_leader_serves_no_stale_reads", |world| Box::pin(frozen_leader(world))),
];

/// The fault is injected within this time after starting the creates. It is roughly the duration of a create.
const IN_THE_MIDDLE_OF_CREATES: Duration = Duration::from_millis(1_200);
/// Time allowed for a node without a quorum to reject a request.
const REFUSED_WITHIN: Duration = Duration::from_secs(5);
/// The leader marks a node down on its first tick after 6 s without a heartbeat.
const DOWN_WITHIN: Duration = Duration::from_secs(45);
/// Long enough for all failure detection on an isolated node to trigger.
const NOTICED_WITHIN: Duration = Duration::from_secs(8);
const FROZEN_FOR: Duration = Duration::from_secs(3);
pub const WRITES_BETWEEN: usize = 40;

async fn region_leader(world: Arc<World>) -> Result<()> {
    let load = Load::begin(&world).await?;
    world.say("the clients are running");
    let leader = world.leader(REGION).await?;
    let creates = creates_on_all(&world);

    world.some_moment(IN_THE_MIDDLE_OF_CREATES).await;
    let killed_at = world.kill(&[leader]).await?;

    let next = load.until_acknowledged(1, killed_at).await?;
    world.say(&format!("{} ms from the kill to the next acknowledged write", (next - killed_at).as_millis()));
    load.until_acknowledged(WRITES_BETWEEN, killed_at).await?;
    world.restart(&[leader]).await?;
    // A ready node must have caught up. These reads are checked with the rest of the history.
    for name in world.names() {
        world.read(leader, &name).await?;
    }
    ended(creates).await?;
    load.end().await
}

async fn cluster_leader(world: Arc<World>) -> Result<()> {
    let load = Load::begin(&world).await?;
    world.say("the clients are running");
    let leader = world.leader(CLUSTER).await?;
    let before = token(&world, leader).await?.context("create a join token on the leader")?;

    let killed_at = world.kill(&[leader]).await?;

    let others = world.live();
    let made = eventually(Duration::from_secs(20), "a join token is created", || async {
        let node = world.random(|random| others.choose(random).copied())?;
        token(&world, node).await.transpose()
    });
    made.await??;
    let after = world.history.now() - killed_at;
    world.say(&format!("{} ms from the kill to the next token", after.as_millis()));
    admits(&world, others[0], &before).await?;
    load.until_acknowledged(WRITES_BETWEEN, killed_at).await?;
    world.restart(&[leader]).await?;
    load.end().await
}

async fn follower(world: Arc<World>) -> Result<()> {
    let load = Load::begin(&world).await?;
    world.say("the clients are running");
    let leaders = [world.leader(REGION).await?, world.leader(CLUSTER).await?];
    let followers: Vec<usize> = world.nodes().into_iter().filter(|node| !leaders.contains(node)).collect();
    let follower =
        world.random(|random| followers.choose(random).copied()).context("three nodes, two leaders")?;
    let creates = creates_on_all(&world);

    world.some_moment(IN_THE_MIDDLE_OF_CREATES).await;
    let killed_at = world.kill(&[follower]).await?;

    let next = load.until_acknowledged(1, killed_at).await?;
    world.say(&format!("{} ms from the kill to the next acknowledged write", (next - killed_at).as_millis()));
    load.until_acknowledged(WRITES_BETWEEN, killed_at).await?;
    ensure!(world.leader(REGION).await? == leaders[0], "the region's leader changed");
    world.restart(&[follower]).await?;
    for name in world.names() {
        world.read(follower, &name).await?;
    }
    ended(creates).await?;
    load.end().await
}

async fn owner(world: Arc<World>) -> Result<()> {
    let owner = world.some_node();
    // Disable failover for these sandboxes.
    let owned = owned_by(&world, owner, &[("atoll/on-node-loss", "keep")]).await?;
    for (sandbox, _) in &owned {
        world.exec(owner, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
    }
    let others = world.others(owner);

    world.kill(&[owner]).await?;

    world.until_led(others[0], &owned[0].0).await?;
    let made = world.create_started(others[0]).await?;
    ensure!(made.owner != owner, "a sandbox was placed on a dead node");
    still_runs(&world, &owned).context("while the node is dead")?;
    let lost = || async {
        let mut states = Vec::new();
        for (sandbox, _) in &owned {
            states.push(world.read(others[1], &sandbox.name).await.ok()??.state);
        }
        states.iter().all(|state| state == "error").then_some(())
    };
    eventually(DOWN_WITHIN, "the sandboxes of a dead node are shown as lost", lost).await?;
    let asked = Instant::now();
    ensure!(world.exec(others[0], &owned[0].0.id, "true").await.is_err(), "exec succeeded on a dead node");
    ensure!(asked.elapsed() < REFUSED_WITHIN, "exec on a dead node took {:?} to fail", asked.elapsed());
    let made = world.create_started(others[1]).await?;
    ensure!(made.owner != owner, "a sandbox was placed on a node that is down");
    still_runs(&world, &owned).context("while the node is down")?;
    world.restart(&[owner]).await?;

    for (sandbox, _) in &owned {
        let works = || async { world.exec(others[0], &sandbox.id, "cat /home/daytona/file").await.ok() };
        let kept = eventually(DOWN_WITHIN, "a sandbox works again through another node", works).await?;
        ensure!(kept == "kept\n", "unexpected file contents: {kept:?}");
    }
    still_runs(&world, &owned).context("after the restart")
}

async fn all(world: Arc<World>) -> Result<()> {
    let load = Load::begin(&world).await?;
    world.say("the clients are running");
    let before = runs(&world, &load.first)?;
    load.until_acknowledged(WRITES_BETWEEN, world.history.now()).await?;
    let creates = creates_on_all(&world);

    world.some_moment(IN_THE_MIDDLE_OF_CREATES).await;
    let killed_at = world.kill(&world.nodes()).await?;
    still_runs(&world, &before).context("while no node is up")?;
    world.restart(&world.nodes()).await?;

    let next = load.until_acknowledged(WRITES_BETWEEN, killed_at).await?;
    world.say(&format!("{WRITES_BETWEEN} writes within {} ms of the kill", (next - killed_at).as_millis()));
    ended(creates).await?;
    load.end().await?;
    still_runs(&world, &before).context("after the restart")
}

async fn no_quorum(world: Arc<World>) -> Result<()> {
    let survivor = world.some_node();
    let owned = owned_by(&world, survivor, &[("atoll/on-partition", "keep-running")]).await?;
    let (sandbox, _) = &owned[0];
    let written = world.create_started(survivor).await?;
    let others = world.others(survivor);

    world.kill(&others).await?;

    let until = Instant::now() + NOTICED_WITHIN;
    while Instant::now() < until {
        let get = format!("/sandbox/{}", sandbox.id);
        let (labels, public) = (format!("{get}/labels"), format!("{get}/public/false"));
        tokio::try_join!(
            refused(&world, survivor, Method::PUT, &labels),
            // Avoid creates here, because a rejected create may still commit when the quorum returns.
            refused(&world, survivor, Method::POST, &public),
            refused(&world, survivor, Method::GET, &get),
        )?;
        world.exec(survivor, &sandbox.id, "true").await.context("without a quorum")?;
    }
    world.restart(&others).await?;

    for node in world.nodes() {
        let what = format!("n{} accepts writes again", node + 1);
        eventually(DOWN_WITHIN, &what, || async { world.label(node, &written.name).await.then_some(()) })
            .await?;
    }
    still_runs(&world, &owned).context("after the quorum returned")
}

async fn frozen_leader(world: Arc<World>) -> Result<()> {
    let load = Load::begin(&world).await?;
    world.say("the clients are running");
    let leader = world.leader(REGION).await?;
    let names = world.names();

    world.cluster.freeze(leader)?;
    let (frozen_at, woken_at) = (world.history.now(), Instant::now() + FROZEN_FOR);
    world.set_live(leader, false);
    let next = load.until_acknowledged(1, frozen_at).await?;
    world.say(&format!(
        "{} ms from the freeze to the next acknowledged write",
        (next - frozen_at).as_millis()
    ));
    load.until_acknowledged(WRITES_BETWEEN, frozen_at).await?;
    // Queue requests so that they arrive when the node resumes and still considers itself the leader.
    let mut waiting = JoinSet::new();
    for name in names {
        let world = Arc::clone(&world);
        waiting.spawn(async move {
            world.read(leader, &name).await?;
            world.label(leader, &name).await;
            world.read(leader, &name).await.map(drop)
        });
    }
    tokio::time::sleep_until(woken_at.into()).await;
    world.cluster.thaw(leader)?;

    world.set_live(leader, true);
    ended(waiting).await?;
    load.until_acknowledged(WRITES_BETWEEN, world.history.now()).await?;
    load.end().await
}

/// Starts a create through each node.
fn creates_on_all(world: &Arc<World>) -> JoinSet<Result<()>> {
    let mut creates = JoinSet::new();
    for node in world.nodes() {
        let world = Arc::clone(world);
        creates.spawn(async move { world.create(node).await.map(drop) });
    }
    creates
}

pub async fn ended(mut tasks: JoinSet<Result<()>>) -> Result<()> {
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}

/// Creates sandboxes on `owner` and returns them with their current container runs.
pub async fn owned_by(world: &World, owner: usize, labels: &[(&str, &str)]) -> Result<Vec<(Sandbox, Run)>> {
    const WANTED: usize = 2;
    const CREATES_MAX: usize = 9;
    let mut owned = Vec::new();
    for _ in 0..CREATES_MAX {
        let made = world.create_started_with(owner, labels).await?;
        owned.extend(Some(made).filter(|sandbox| sandbox.owner == owner));
        if owned.len() == WANTED {
            return runs(world, &owned);
        }
    }
    bail!("of {CREATES_MAX} sandboxes n{} got {}", owner + 1, owned.len())
}

fn runs(world: &World, sandboxes: &[Sandbox]) -> Result<Vec<(Sandbox, Run)>> {
    let mut runs = Vec::new();
    for sandbox in sandboxes {
        runs.push((sandbox.clone(), host_sandboxes::run_of(&world.cluster, &sandbox.id)?));
    }
    Ok(runs)
}

/// Checks that the sandboxes were neither restarted nor recreated.
pub fn still_runs(world: &World, owned: &[(Sandbox, Run)]) -> Result<()> {
    for (sandbox, before) in owned {
        let now = host_sandboxes::run_of(&world.cluster, &sandbox.id)?;
        ensure!(now == *before, "{} ran as {before:?}, now as {now:?}", sandbox.name);
    }
    Ok(())
}

async fn refused(world: &World, node: usize, method: Method, path: &str) -> Result<()> {
    let asked = Instant::now();
    let body = (method == Method::PUT).then(|| json!({ "labels": {} }));
    let answer = world.api(node, method.clone(), path, body).await?;
    let took = asked.elapsed();
    ensure!(answer.status == 503, "{method} {path} without a quorum: {} {}", answer.status, answer.body);
    ensure!(answer.retry_after.is_some(), "{method} {path} has no Retry-After header");
    ensure!(took < REFUSED_WITHIN, "{method} {path} without a quorum took {took:?}");
    Ok(())
}

/// Creates a join token. Returns `None` if the cluster is unavailable.
pub async fn token(world: &World, node: usize) -> Result<Option<String>> {
    let asked = json!({ "ttlSeconds": 600, "uses": 1 });
    match world.api(node, Method::POST, "/cluster/tokens", Some(asked)).await {
        Ok(answer) if answer.status == 201 => {
            Ok(Some(answer.body["token"].as_str().context("a token")?.to_owned()))
        }
        Ok(answer) if answer.status < 500 => bail!("{} {}", answer.status, answer.body),
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Checks that an acknowledged join token works, regardless of which node issued it. The joining node is
/// never started and is removed again.
async fn admits(world: &World, node: usize, token: &str) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let joined = Command::new(&world.cluster.ready.join_command[0])
        .args(["node", "join", "--no-start", "--region", "eu", "--name", "guest", "--base-port", "9900"])
        .args(["--peer", &world.cluster.node(node).mesh, "--token", token, "--data-dir"])
        .arg(dir.path())
        .output()
        .await
        .context("run atoll")?;
    ensure!(joined.status.success(), "the token is refused: {}", String::from_utf8_lossy(&joined.stderr));
    let cluster = world.api(node, Method::GET, "/cluster", None).await?.body;
    let nodes = cluster["nodes"].as_array().context("nodes")?;
    let guest = nodes.iter().find(|node| node["name"] == "guest").context("the node is a member")?;
    let path = format!("/cluster/nodes/{}", guest["id"].as_str().context("an id")?);
    let removed = world.api(node, Method::DELETE, &path, None).await?;
    ensure!(removed.status < 300, "{} {}", removed.status, removed.body);
    Ok(())
}
