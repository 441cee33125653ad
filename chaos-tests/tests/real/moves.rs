//! Failover when a node fails or appears to fail. Each sandbox continuously writes a timestamp, and the old
//! instance's last timestamp must precede the creation of the new instance.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use atoll_testkit::host_sandboxes;
use atoll_wait::poll_until;
use reqwest::Method;
use tokio::process::Command;

use crate::drills::atoll;
use crate::scenarios::{Scenario, assert_not_restarted, create_on_node};
use crate::world::{REGION, Sandbox, World};

pub const ALL: &[(&str, Scenario)] = &[
    ("sandbox_fails_over_with_its_files", |world| Box::pin(owner_killed(world))),
    ("corrupt_disk_replica_is_refetched", |world| Box::pin(corrupt_replica(world))),
    ("frozen_node_is_fenced_before_failover", |world| Box::pin(owner_frozen(world))),
    ("node_resuming_during_failover_runs_no_duplicate", |world| Box::pin(owner_resumes_late(world))),
    ("sandbox_keeps_running_during_node_restart", |world| Box::pin(restarted(world))),
    ("drain_moves_sandboxes_with_their_files", |world| Box::pin(drained(world))),
    ("quorum_loss_fences_sandboxes_unless_opted_out", |world| Box::pin(no_quorum(world))),
];

pub const FIVE_NODES: &[(&str, Scenario)] =
    &[("extra_replicas_survive_two_node_failures", |world| Box::pin(extra_replicas(world)))];

const HEARTBEAT_SCRIPT: &str =
    "sh -c '(while :; do date +%s%N > ~/beat.new; mv ~/beat.new ~/beat; sleep 0.02; done) >/dev/null 2>&1 &'";
/// The second checkpoint is taken after 15 s.
const RESTORE_POINT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the node process stays down during a restart. The region waits longer for a node that announced
/// its restart.
const RESTART_DOWNTIME: Duration = Duration::from_secs(8);
/// Time after which an isolated node has fenced its sandboxes.
const FENCED_AFTER: Duration = Duration::from_secs(4);
const FENCE_TIMEOUT: Duration = Duration::from_secs(8);

/// Kills an owner that is also the region's leader. A new leader must be elected and wait for the old leases
/// to expire before failover.
async fn owner_killed(world: Arc<World>) -> Result<()> {
    let leader = world.leader(REGION).await?;
    let sandbox = checkpointed_sandbox_on(&world, leader).await?;
    let token = async |method: Method, path: &str| {
        let response = world.api(leader, method, &format!("/sandbox/{}/{path}", sandbox.id), None).await?;
        response.body["token"].as_str().map(str::to_owned).context("a token")
    };
    let signed = token(Method::GET, "ports/8000/signed-preview-url?expiresInSeconds=600").await?;
    let ssh = token(Method::POST, "ssh-access").await?;

    world.kill(&[sandbox.owner]).await?;

    assert_fails_over(&world, &sandbox).await?;
    assert_tokens_still_work(&world, &sandbox, &signed, &ssh).await?;
    world.restart(&[sandbox.owner]).await
}

async fn assert_tokens_still_work(world: &World, sandbox: &Sandbox, signed: &str, ssh: &str) -> Result<()> {
    let via = world.others(sandbox.owner)[0];
    let node = world.cluster.node(via);
    let (host, port) = node.ssh.rsplit_once(':').context("an address")?;
    let output = Command::new("ssh")
        .args(["-F", "/dev/null", "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null"])
        .args(["-o", "BatchMode=yes", "-p", port, &format!("{ssh}@{host}"), "cat ~/file"])
        .output()
        .await?;
    ensure!(output.stdout == b"kept\n", "by SSH: {output:?}");

    world.exec(via, &sandbox.id, "sh -c 'cd; python3 -m http.server 8000 >/dev/null 2>&1 &'").await?;
    let host = format!("8000-{signed}.{}", world.cluster.ready.preview_domain);
    let http = reqwest::Client::builder().no_proxy().build()?;
    let serves_file = || async {
        let page = http.get(format!("{}/file", node.http)).header("host", &host).send().await.ok()?;
        (page.text().await.ok()? == "kept\n").then_some(())
    };
    poll_until(RESTORE_POINT_TIMEOUT, "the signed URL serves the file", serves_file).await
}

/// Every node has a replica, but only the copy on the drained node is intact.
async fn corrupt_replica(world: Arc<World>) -> Result<()> {
    const MARK: &str = "to be damaged";
    let sandbox = world.create_started_with(world.random_node(), &[("atoll/copies", "2")]).await?;
    let before: Vec<_> = world.nodes().into_iter().flat_map(|node| blobs(&world, node)).collect();
    world.exec(sandbox.owner, &sandbox.id, &format!("sh -c 'echo {MARK} > ~/file'")).await?;
    let path = format!("/sandbox/{}", sandbox.id);
    world.api(sandbox.owner, Method::POST, &format!("{path}/backup"), None).await?;
    let on_all = || async {
        let response = world.api(sandbox.owner, Method::GET, &path, None).await.ok()?;
        (response.body["backupCopies"] == world.nodes().len()).then_some(())
    };
    poll_until(RESTORE_POINT_TIMEOUT, "every node has a replica", on_all).await?;
    let others = world.others(sandbox.owner);
    let copies = others.iter().flat_map(|node| blobs(&world, *node)).filter(|blob| !before.contains(blob));
    // Manifests and configurations are JSON.
    let layers: Vec<_> =
        copies.filter(|blob| std::fs::read(blob).is_ok_and(|bytes| !bytes.starts_with(b"{"))).collect();
    ensure!(layers.len() >= others.len(), "no layers to damage: {layers:?}");
    for layer in layers {
        std::fs::write(&layer, vec![b'x'; usize::try_from(layer.metadata()?.len())?])?;
    }

    let name = &world.cluster.node(sandbox.owner).name;
    atoll(&world, &["node", "drain", name], others[0]).await?;

    let contents = world.exec_with_retry(others[0], &sandbox.id, "sh -c 'cat ~/file'").await?;
    ensure!(contents.trim() == MARK, "unexpected file contents: {contents:?}");
    let current = world.read(others[0], &sandbox.name).await?.context("the sandbox is missing")?;
    ensure!(current.owner != sandbox.owner, "the sandbox is still on {name}");
    Ok(())
}

fn blobs(world: &World, node: usize) -> Vec<PathBuf> {
    let dir = world.cluster.node(node).data_dir.join("store/blobs/sha256");
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

async fn owner_frozen(world: Arc<World>) -> Result<()> {
    let sandbox = checkpointed_sandbox(&world).await?;

    world.cluster.freeze(sandbox.owner)?;
    world.set_live(sandbox.owner, false);

    let moved = assert_fails_over(&world, &sandbox).await;
    world.cluster.thaw(sandbox.owner)?;
    // The node may initially still consider itself the leader.
    let writes = || async { world.label(sandbox.owner, &sandbox.name).await.then_some(()) };
    poll_until(FENCE_TIMEOUT, "the node accepts writes again", writes).await?;
    world.set_live(sandbox.owner, true);
    moved
}

/// Resumes the owner around the time of failover. A node is marked down after 6 s, and its sandboxes are
/// reassigned within another second.
async fn owner_resumes_late(world: Arc<World>) -> Result<()> {
    const EARLIEST: Duration = Duration::from_millis(5_500);
    const JITTER: Duration = Duration::from_millis(2_000);
    let sandbox = checkpointed_sandbox(&world).await?;
    world.cluster.freeze(sandbox.owner)?;
    world.set_live(sandbox.owner, false);
    tokio::time::sleep(EARLIEST).await;
    world.random_delay(JITTER).await;
    world.cluster.thaw(sandbox.owner)?;

    // Sample the old instance's timestamp until the instance is removed.
    let (mut ended, mut began) = (SystemTime::UNIX_EPOCH, None);
    let deadline = Instant::now() + FENCE_TIMEOUT;
    while Instant::now() < deadline {
        ended = last_heartbeat(&world, &sandbox, sandbox.owner, 1).unwrap_or(ended);
        let created_at = |node: &usize| {
            host_sandboxes::start_time(&host_sandboxes::dir(&world.cluster, *node, &sandbox.id, 2)).ok()
        };
        began = began.or_else(|| world.nodes().iter().find_map(created_at));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    world.set_live(sandbox.owner, true);
    world.log(if began.is_some() { "the sandbox failed over" } else { "the sandbox stayed on its node" });
    ensure!(began.is_none_or(|began| ended < began), "two live instances: until {ended:?}, from {began:?}");
    let contents = world.exec_with_retry(sandbox.owner, &sandbox.id, "sh -c 'cat ~/file'").await?;
    ensure!(contents == "kept\n", "unexpected file contents: {contents:?}");
    Ok(())
}

async fn restarted(world: Arc<World>) -> Result<()> {
    let owner = world.random_node();
    let owned = create_on_node(&world, owner, &[]).await?;
    let sandbox = &owned[0].0;
    world.exec(owner, &sandbox.id, HEARTBEAT_SCRIPT).await?;

    world.stop(owner).await?;
    tokio::time::sleep(RESTART_DOWNTIME).await;
    let last = last_heartbeat(&world, sandbox, owner, 1)?;
    ensure!(last.elapsed()? < FENCED_AFTER, "the sandbox has been frozen since {last:?}");
    world.restart(&[owner]).await?;

    assert_not_restarted(&world, &owned)
}

async fn drained(world: Arc<World>) -> Result<()> {
    let sandbox = checkpointed_sandbox(&world).await?;
    world.exec(sandbox.owner, &sandbox.id, "sh -c 'echo last > ~/file'").await?;
    let node = world.cluster.node(sandbox.owner);

    for (command, expected) in [("cordon", "would take no"), ("drain", "to move"), ("leave", "would leave")] {
        let output = atoll(&world, &["node", command, &node.name, "--dry-run"], sandbox.owner).await?;
        ensure!(output.contains(expected), "{output}");
    }
    let cluster = world.api(sandbox.owner, Method::GET, "/cluster", None).await?.body;
    ensure!(!cluster.to_string().contains("cordoned"), "a dry run has changed something: {cluster}");

    let output = atoll(&world, &["node", "drain", &node.name], sandbox.owner).await?;

    world.log(&format!("atoll node drain says:\n{output}"));
    ensure!(output.contains(&sandbox.id), "{output}");
    for via in world.nodes() {
        let contents = world.exec(via, &sandbox.id, "sh -c 'cat ~/file'").await?;
        ensure!(contents == "last\n", "unexpected file contents: {contents:?}");
    }
    let current = world.read(sandbox.owner, &sandbox.name).await?.context("the sandbox is missing")?;
    ensure!(current.owner != sandbox.owner, "the sandbox is still on {}", node.name);
    let created = world.create_started(sandbox.owner).await?;
    ensure!(created.owner != sandbox.owner, "a sandbox was placed on a drained node");
    Ok(())
}

/// With a single replica, losing these two nodes could lose the disk.
async fn extra_replicas(world: Arc<World>) -> Result<()> {
    let sandbox = world.create_started_with(world.random_node(), &[("atoll/copies", "4")]).await?;
    world.exec(sandbox.owner, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
    let has_copies = |node: usize, expected: usize| {
        let (world, path) = (world.clone(), format!("/sandbox/{}", sandbox.id));
        async move {
            let response = world.api(node, Method::GET, &path, None).await.ok()?;
            (response.body["backupCopies"] == expected).then_some(())
        }
    };
    let on_all = || has_copies(sandbox.owner, world.nodes().len());
    poll_until(RESTORE_POINT_TIMEOUT, "every node has a replica", on_all).await?;
    let lost = [sandbox.owner, world.others(sandbox.owner)[0]];

    world.kill(&lost).await?;

    let via = world.live()[0];
    let contents = world.exec_with_retry(via, &sandbox.id, "sh -c 'cat ~/file; echo >> ~/more'").await?;
    ensure!(contents == "kept\n", "unexpected file contents: {contents:?}");
    let on_the_rest = || has_copies(via, world.live().len());
    poll_until(RESTORE_POINT_TIMEOUT, "every surviving node has a replica", on_the_rest).await?;
    world.restart(&lost).await
}

async fn no_quorum(world: Arc<World>) -> Result<()> {
    let survivor = world.random_node();
    let mut owned = create_on_node(&world, survivor, &[]).await?;
    let exempt = create_on_node(&world, survivor, &[("atoll/on-partition", "keep-running")]).await?;
    let (frozen, unfenced) = (owned[0].0.clone(), exempt[0].0.clone());
    world.exec(survivor, &frozen.id, HEARTBEAT_SCRIPT).await?;
    owned.extend(exempt);
    let others = world.others(survivor);

    world.kill(&others).await?;

    let deadline = Instant::now() + FENCE_TIMEOUT;
    while Instant::now() < deadline {
        world.exec(survivor, &unfenced.id, "true").await.context("without a quorum")?;
    }
    let last = last_heartbeat(&world, &frozen, survivor, 1)?;
    ensure!(last.elapsed()? > Duration::from_secs(2), "the sandbox was not fenced");
    world.restart(&others).await?;

    world.exec_with_retry(survivor, &frozen.id, "true").await?;
    assert_not_restarted(&world, &owned)
}

/// Creates a sandbox whose restore point includes its test file.
pub async fn checkpointed_sandbox(world: &World) -> Result<Sandbox> {
    checkpointed_sandbox_on(world, world.random_node()).await
}

async fn checkpointed_sandbox_on(world: &World, owner: usize) -> Result<Sandbox> {
    let (sandbox, _) = create_on_node(world, owner, &[]).await?.swap_remove(0);
    world.exec(owner, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
    world.exec(owner, &sandbox.id, HEARTBEAT_SCRIPT).await?;
    Ok(sandbox)
}

/// Checks failover with a single request, which blocks until the sandbox runs again.
async fn assert_fails_over(world: &World, sandbox: &Sandbox) -> Result<()> {
    let (requested_at, via) = (Instant::now(), world.others(sandbox.owner)[0]);

    let contents = world.exec(via, &sandbox.id, "sh -c 'cat ~/file'").await?;

    world.log(&format!("failover took {} ms", requested_at.elapsed().as_millis()));
    ensure!(contents == "kept\n", "unexpected file contents: {contents:?}");
    let current = world.read(via, &sandbox.name).await?.context("the sandbox is missing")?;
    ensure!(current.owner != sandbox.owner, "the sandbox is still on n{}", sandbox.owner + 1);
    let ended = last_heartbeat(world, sandbox, sandbox.owner, 1)?;
    let began =
        host_sandboxes::start_time(&host_sandboxes::dir(&world.cluster, current.owner, &sandbox.id, 2))?;
    ensure!(
        ended < began,
        "two live instances: the old one wrote at {ended:?}, the new one was made at {began:?}"
    );
    Ok(())
}

/// Returns the last timestamp that this instance of the sandbox wrote.
fn last_heartbeat(world: &World, sandbox: &Sandbox, node: usize, generation: u64) -> Result<SystemTime> {
    host_sandboxes::last_heartbeat(&host_sandboxes::dir(&world.cluster, node, &sandbox.id, generation))
}
