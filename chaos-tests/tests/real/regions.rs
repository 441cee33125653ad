//! Cut links between regions, and restarts of a region's nodes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_wait::poll_until;
use reqwest::Method;
use serde_json::{Value, json};

use crate::partitions::Cut;
use crate::scenarios::Scenario;
use crate::world::{CLUSTER, World};

pub const THREE_REGIONS: &[(&str, Scenario)] =
    &[("region_learns_revocations_and_restarts_behind_cut_links", |world| Box::pin(cut_links(world)))];

pub const TWO_REGIONS: &[(&str, Scenario)] =
    &[("remote_reads_survive_restarts_of_a_regions_nodes", |world| Box::pin(rolling_restart(world)))];

const TIMEOUT: Duration = Duration::from_secs(45);
const READ_INTERVAL: Duration = Duration::from_millis(20);

async fn cut_links(world: Arc<World>) -> Result<()> {
    let leader = world.leader(CLUSTER).await?;
    let (bridge, far) = ((leader + 1) % 3, (leader + 2) % 3);
    let (remote, local) = (world.create_started(bridge).await?, world.create_started(far).await?);
    ensure!((remote.owner, local.owner) == (bridge, far), "{remote:?} {local:?}");
    let created =
        world.api(leader, Method::POST, "/api-keys", Some(json!({ "name": "revoked" }))).await?.body;
    let key = created["value"].as_str().context("the response has no key")?;
    let url = format!("{}/toolbox/{}/process/execute", world.cluster.node(far).http, remote.id);
    wait_for_exec_status(&url, key, 200).await?;

    world.links.cut(&world.cluster, &Cut::Both.links(far, &[leader]))?;
    let revoked = world.api(bridge, Method::DELETE, "/api-keys/revoked", None).await?;

    ensure!(revoked.status < 300, "{}", revoked.body);
    wait_for_exec_status(&url, key, 401).await?;
    world.exec_with_retry(far, &remote.id, "true").await?;
    let link = json!({ "from": world.cluster.node(far).region, "to": world.cluster.node(leader).region });
    poll_until(TIMEOUT, "the status names the broken link", || async {
        let status = get(&world, bridge, "/cluster").await.ok()?;
        status["brokenLinks"].as_array()?.contains(&link).then_some(())
    })
    .await?;

    world.links.cut(&world.cluster, &Cut::Both.links(far, &[bridge]))?;
    world.kill(&[far]).await?;
    world.restart(&[far]).await?;

    world.exec_with_retry(far, &local.id, "true").await?;
    get(&world, far, "/snapshots").await?;
    poll_until(TIMEOUT, "the node is ready, with a warning", || async {
        let health = get(&world, far, "/health/ready").await.ok()?;
        health["info"]["cluster"]["message"].is_string().then_some(())
    })
    .await?;
    let log = std::fs::read_to_string(world.cluster.node(far).data_dir.join("node.log"))?;
    ensure!(!log.contains("Can not initialize"), "the restart initialized the region's group again");
    Ok(())
}

async fn rolling_restart(world: Arc<World>) -> Result<()> {
    const US: usize = 3;
    let path = format!("/sandbox/{}", world.create_started(0).await?.id);
    let restarts = async {
        for node in 0..US {
            world.stop(node).await?;
            world.restart(&[node]).await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        restarted = restarts => restarted,
        failed = read_until_failure(&world, US, &path) => failed,
    }
}

async fn read_until_failure(world: &World, node: usize, path: &str) -> Result<()> {
    loop {
        get(world, node, path).await?;
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

async fn get(world: &World, node: usize, path: &str) -> Result<Value> {
    let response = world.api(node, Method::GET, path, None).await?;
    ensure!(response.status == 200, "GET {path}: {} {}", response.status, response.body);
    Ok(response.body)
}

async fn wait_for_exec_status(url: &str, key: &str, status: u16) -> Result<()> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    let description = format!("a command with the key gets {status}");
    poll_until(TIMEOUT, &description, || async {
        let request = http.post(url).bearer_auth(key).json(&json!({ "command": "true" }));
        (request.send().await.ok()?.status().as_u16() == status).then_some(())
    })
    .await
}
