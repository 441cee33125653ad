//! Node failure scenarios. After each, [`World::check_invariants`] looks for lost writes, stale reads,
//! resurrected sandboxes and duplicate instances.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use atoll_testkit::host_sandboxes::{self, Run};
use atoll_wait::poll_until;
use rand::seq::IndexedRandom;
use reqwest::Method;
use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::load::Load;
use crate::world::{CLUSTER, REGION, Sandbox, World};

pub type Scenario = fn(Arc<World>) -> Pin<Box<dyn Future<Output = Result<()>>>>;

pub const ALL: &[(&str, Scenario)] = &[
    ("writes_continue_after_region_leader_failure", |world| Box::pin(kill_region_leader(world))),
    ("join_tokens_survive_cluster_leader_failure", |world| Box::pin(kill_cluster_leader(world))),
    ("killed_follower_catches_up_without_disruption", |world| Box::pin(kill_follower(world))),
    ("sandboxes_survive_node_crash_and_are_adopted", |world| Box::pin(kill_owner(world))),
    ("acknowledged_writes_survive_killing_all_nodes", |world| Box::pin(kill_all_nodes(world))),
    ("quorum_loss_rejects_writes_but_sandboxes_work", |world| Box::pin(no_quorum(world))),
    ("resumed_leader_serves_no_stale_reads", |world| Box::pin(frozen_leader(world))),
];

/// The fault is injected within this time after starting the creates. It is roughly the duration of a create.
const CREATE_WINDOW: Duration = Duration::from_millis(1_200);
/// Time allowed for a node without a quorum to reject a request.
const REJECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader marks a node down on its first tick after 6 s without a heartbeat.
const NODE_DOWN_TIMEOUT: Duration = Duration::from_secs(45);
/// Long enough for all failure detection on an isolated node to trigger.
const DETECTION_PERIOD: Duration = Duration::from_secs(8);
const FREEZE_DURATION: Duration = Duration::from_secs(3);
pub const WRITES_PER_PHASE: usize = 40;

async fn kill_region_leader(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    world.log("the clients are running");
    let leader = world.leader(REGION).await?;
    let creates = creates_on_all(&world);

    world.random_delay(CREATE_WINDOW).await;
    let killed_at = world.kill(&[leader]).await?;

    let next = load.wait_for_writes(1, killed_at).await?;
    world.log(&format!("{} ms from the kill to the next acknowledged write", (next - killed_at).as_millis()));
    load.wait_for_writes(WRITES_PER_PHASE, killed_at).await?;
    world.restart(&[leader]).await?;
    // A ready node must have caught up. These reads are checked with the rest of the history.
    for name in world.names() {
        world.read(leader, &name).await?;
    }
    join_tasks(creates).await?;
    load.finish().await
}

async fn kill_cluster_leader(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    world.log("the clients are running");
    let leader = world.leader(CLUSTER).await?;
    let before = join_token(&world, leader).await?.context("create a join token on the leader")?;

    let killed_at = world.kill(&[leader]).await?;

    let others = world.live();
    let created = poll_until(Duration::from_secs(20), "a join token is created", || async {
        let node = world.random(|random| others.choose(random).copied())?;
        join_token(&world, node).await.transpose()
    });
    created.await??;
    let after = world.history.now() - killed_at;
    world.log(&format!("{} ms from the kill to the next token", after.as_millis()));
    assert_token_works(&world, others[0], &before).await?;
    load.wait_for_writes(WRITES_PER_PHASE, killed_at).await?;
    world.restart(&[leader]).await?;
    load.finish().await
}

async fn kill_follower(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    world.log("the clients are running");
    let leaders = [world.leader(REGION).await?, world.leader(CLUSTER).await?];
    let followers: Vec<usize> = world.nodes().into_iter().filter(|node| !leaders.contains(node)).collect();
    let follower =
        world.random(|random| followers.choose(random).copied()).context("three nodes, two leaders")?;
    let creates = creates_on_all(&world);

    world.random_delay(CREATE_WINDOW).await;
    let killed_at = world.kill(&[follower]).await?;

    let next = load.wait_for_writes(1, killed_at).await?;
    world.log(&format!("{} ms from the kill to the next acknowledged write", (next - killed_at).as_millis()));
    load.wait_for_writes(WRITES_PER_PHASE, killed_at).await?;
    ensure!(world.leader(REGION).await? == leaders[0], "the region's leader changed");
    world.restart(&[follower]).await?;
    for name in world.names() {
        world.read(follower, &name).await?;
    }
    join_tasks(creates).await?;
    load.finish().await
}

async fn kill_owner(world: Arc<World>) -> Result<()> {
    let owner = world.random_node();
    // Disable failover for these sandboxes.
    let owned = create_on_node(&world, owner, &[("atoll/on-node-loss", "keep")]).await?;
    for (sandbox, _) in &owned {
        world.exec(owner, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
    }
    let others = world.others(owner);

    world.kill(&[owner]).await?;

    world.wait_for_leader(others[0], &owned[0].0).await?;
    let created = world.create_started(others[0]).await?;
    ensure!(created.owner != owner, "a sandbox was placed on a dead node");
    assert_not_restarted(&world, &owned).context("while the node is dead")?;
    let lost = || async {
        let mut states = Vec::new();
        for (sandbox, _) in &owned {
            states.push(world.read(others[1], &sandbox.name).await.ok()??.state);
        }
        states.iter().all(|state| state == "error").then_some(())
    };
    poll_until(NODE_DOWN_TIMEOUT, "the sandboxes of a dead node are shown as lost", lost).await?;
    let requested_at = Instant::now();
    ensure!(world.exec(others[0], &owned[0].0.id, "true").await.is_err(), "exec succeeded on a dead node");
    ensure!(
        requested_at.elapsed() < REJECT_TIMEOUT,
        "exec on a dead node took {:?} to fail",
        requested_at.elapsed()
    );
    let created = world.create_started(others[1]).await?;
    ensure!(created.owner != owner, "a sandbox was placed on a node that is down");
    assert_not_restarted(&world, &owned).context("while the node is down")?;
    world.restart(&[owner]).await?;

    for (sandbox, _) in &owned {
        let read_file = || async { world.exec(others[0], &sandbox.id, "cat /home/daytona/file").await.ok() };
        let contents =
            poll_until(NODE_DOWN_TIMEOUT, "a sandbox works again through another node", read_file).await?;
        ensure!(contents == "kept\n", "unexpected file contents: {contents:?}");
    }
    assert_not_restarted(&world, &owned).context("after the restart")
}

async fn kill_all_nodes(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    world.log("the clients are running");
    let before = runs(&world, &load.initial)?;
    load.wait_for_writes(WRITES_PER_PHASE, world.history.now()).await?;
    let creates = creates_on_all(&world);

    world.random_delay(CREATE_WINDOW).await;
    let killed_at = world.kill(&world.nodes()).await?;
    assert_not_restarted(&world, &before).context("while no node is up")?;
    world.restart(&world.nodes()).await?;

    let next = load.wait_for_writes(WRITES_PER_PHASE, killed_at).await?;
    world.log(&format!("{WRITES_PER_PHASE} writes within {} ms of the kill", (next - killed_at).as_millis()));
    join_tasks(creates).await?;
    load.finish().await?;
    assert_not_restarted(&world, &before).context("after the restart")
}

async fn no_quorum(world: Arc<World>) -> Result<()> {
    let survivor = world.random_node();
    let owned = create_on_node(&world, survivor, &[("atoll/on-partition", "keep-running")]).await?;
    let (sandbox, _) = &owned[0];
    let written = world.create_started(survivor).await?;
    let others = world.others(survivor);

    world.kill(&others).await?;

    let deadline = Instant::now() + DETECTION_PERIOD;
    while Instant::now() < deadline {
        let get = format!("/sandbox/{}", sandbox.id);
        let (labels, public) = (format!("{get}/labels"), format!("{get}/public/false"));
        tokio::try_join!(
            assert_unavailable(&world, survivor, Method::PUT, &labels),
            // Avoid creates here, because a rejected create may still commit when the quorum returns.
            assert_unavailable(&world, survivor, Method::POST, &public),
            assert_unavailable(&world, survivor, Method::GET, &get),
        )?;
        world.exec(survivor, &sandbox.id, "true").await.context("without a quorum")?;
    }
    poll_until(NODE_DOWN_TIMEOUT, "the health of all nodes is unknown", || async {
        let status = world.api(survivor, Method::GET, "/cluster", None).await.ok()?.body;
        status["nodes"].as_array()?.iter().all(|node| node["health"] == "unknown").then_some(())
    })
    .await?;
    world.restart(&others).await?;

    for node in world.nodes() {
        let description = format!("n{} accepts writes again", node + 1);
        poll_until(NODE_DOWN_TIMEOUT, &description, || async {
            world.label(node, &written.name).await.then_some(())
        })
        .await?;
    }
    assert_not_restarted(&world, &owned).context("after the quorum returned")
}

async fn frozen_leader(world: Arc<World>) -> Result<()> {
    let load = Load::start(&world).await?;
    world.log("the clients are running");
    let leader = world.leader(REGION).await?;
    let names = world.names();

    world.cluster.freeze(leader)?;
    let (frozen_at, woken_at) = (world.history.now(), Instant::now() + FREEZE_DURATION);
    world.set_live(leader, false);
    let next = load.wait_for_writes(1, frozen_at).await?;
    world.log(&format!(
        "{} ms from the freeze to the next acknowledged write",
        (next - frozen_at).as_millis()
    ));
    load.wait_for_writes(WRITES_PER_PHASE, frozen_at).await?;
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
    join_tasks(waiting).await?;
    load.wait_for_writes(WRITES_PER_PHASE, world.history.now()).await?;
    load.finish().await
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

pub async fn join_tasks(mut tasks: JoinSet<Result<()>>) -> Result<()> {
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}

/// Creates sandboxes on `owner` and returns them with their current container runs.
pub async fn create_on_node(
    world: &World,
    owner: usize,
    labels: &[(&str, &str)],
) -> Result<Vec<(Sandbox, Run)>> {
    const COUNT: usize = 2;
    const CREATES_MAX: usize = 9;
    let mut owned = Vec::new();
    for _ in 0..CREATES_MAX {
        let created = world.create_started_with(owner, labels).await?;
        owned.extend(Some(created).filter(|sandbox| sandbox.owner == owner));
        if owned.len() == COUNT {
            return runs(world, &owned);
        }
    }
    bail!("of {CREATES_MAX} sandboxes n{} got {}", owner + 1, owned.len())
}

fn runs(world: &World, sandboxes: &[Sandbox]) -> Result<Vec<(Sandbox, Run)>> {
    let mut runs = Vec::new();
    for sandbox in sandboxes {
        runs.push((sandbox.clone(), host_sandboxes::current_run(&world.cluster, &sandbox.id)?));
    }
    Ok(runs)
}

/// Checks that the sandboxes were neither restarted nor recreated.
pub fn assert_not_restarted(world: &World, owned: &[(Sandbox, Run)]) -> Result<()> {
    for (sandbox, before) in owned {
        let now = host_sandboxes::current_run(&world.cluster, &sandbox.id)?;
        ensure!(now == *before, "{} ran as {before:?}, now as {now:?}", sandbox.name);
    }
    Ok(())
}

async fn assert_unavailable(world: &World, node: usize, method: Method, path: &str) -> Result<()> {
    let requested_at = Instant::now();
    let body = (method == Method::PUT).then(|| json!({ "labels": {} }));
    let response = world.api(node, method.clone(), path, body).await?;
    let took = requested_at.elapsed();
    ensure!(
        response.status == 503,
        "{method} {path} without a quorum: {} {}",
        response.status,
        response.body
    );
    ensure!(response.retry_after.is_some(), "{method} {path} has no Retry-After header");
    ensure!(took < REJECT_TIMEOUT, "{method} {path} without a quorum took {took:?}");
    Ok(())
}

/// Creates a join token. Returns `None` if the cluster is unavailable.
pub async fn join_token(world: &World, node: usize) -> Result<Option<String>> {
    let body = json!({ "ttlSeconds": 600, "uses": 1 });
    match world.api(node, Method::POST, "/cluster/tokens", Some(body)).await {
        Ok(response) if response.status == 201 => {
            Ok(Some(response.body["token"].as_str().context("a token")?.to_owned()))
        }
        Ok(response) if response.status < 500 => bail!("{} {}", response.status, response.body),
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Checks that an acknowledged join token works, regardless of which node issued it. The joining node is
/// never started and is removed again.
async fn assert_token_works(world: &World, node: usize, token: &str) -> Result<()> {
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
    let path = format!("/cluster/nodes/{}?force=true", guest["id"].as_str().context("an id")?);
    let removed = world.api(node, Method::DELETE, &path, None).await?;
    ensure!(removed.status < 300, "{} {}", removed.status, removed.body);
    Ok(())
}
