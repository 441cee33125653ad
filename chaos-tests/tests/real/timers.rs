//! Checks that sandbox timers fire on schedule despite node failures.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_wait::poll_until;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use crate::scenarios::Scenario;
use crate::world::{REGION, World};

pub const ALL: &[(&str, Scenario)] = &[
    ("timers_fire_on_time_after_owner_loss", |world| Box::pin(check_timers(world, false))),
    ("timers_fire_on_time_after_owner_restart", |world| Box::pin(check_timers(world, true))),
];

/// The shortest configurable interval.
const INTERVAL: Duration = Duration::from_secs(60);
const MAX_LATENESS: Duration = Duration::from_secs(10);
/// Late enough that a timer reset by the failure would miss its deadline.
const KILL_DELAY: Duration = Duration::from_secs(25);

/// A sandbox timer whose start time is known to lie between two instants.
struct Timer {
    name: &'static str,
    id: String,
    started_between: (Instant, Instant),
    /// The states allowed before the timer fires.
    before: &'static [&'static str],
    /// The expected state after the timer fires, or `None` if the sandbox is deleted.
    after: Option<&'static str>,
}

/// Kills an owner that is also the region's leader, which handles the timers of sandboxes without an owner.
async fn check_timers(world: Arc<World>, restart_owner: bool) -> Result<()> {
    let owner = world.leader(REGION).await?;
    let via = world.others(owner)[0];
    let cordons: Vec<String> = world
        .others(owner)
        .iter()
        .map(|node| format!("/cluster/nodes/{}/cordon", world.cluster.node(*node).id))
        .collect();
    for cordon in &cordons {
        world.api(owner, Method::PUT, cordon, None).await?;
    }
    const RUNNING_STATES: &[&str] = &["started", "starting", "restoring", "creating", "error"];
    const STOPPED_STATES: &[&str] = &["stopping", "stopped"];
    let mut timers = Vec::new();
    for (name, body, before, after) in [
        ("stop", json!({ "autoStopInterval": 1 }), RUNNING_STATES, Some("stopped")),
        ("ttl", json!({ "ttlMinutes": 1 }), RUNNING_STATES, None),
        ("archive", json!({ "autoArchiveInterval": 1 }), STOPPED_STATES, Some("archived")),
        ("delete", json!({ "autoDeleteInterval": 1 }), STOPPED_STATES, None),
    ] {
        let mut requested_at = Instant::now();
        let created = world.api(owner, Method::POST, "/sandbox", Some(body)).await?.body;
        let id = created["id"].as_str().with_context(|| created.to_string())?.to_owned();
        if before == STOPPED_STATES {
            world.exec(owner, &id, "sh -c 'echo kept > ~/file'").await?;
            // Checkpoint first, so that the stop has nothing new to save.
            world.api(owner, Method::POST, &format!("/sandbox/{id}/backup"), None).await?;
            let is_saved = || async {
                let details = world.api(owner, Method::GET, &format!("/sandbox/{id}"), None).await.ok()?.body;
                details["backupCreatedAt"].is_string().then_some(())
            };
            poll_until(MAX_LATENESS, "the sandbox has a checkpoint", is_saved).await?;
            requested_at = Instant::now();
            world.api(owner, Method::POST, &format!("/sandbox/{id}/stop"), None).await?;
            let is_stopped = || async { (state(&world, owner, &id).await? == "stopped").then_some(()) };
            poll_until(MAX_LATENESS, "the sandbox stops", is_stopped).await?;
        }
        timers.push(Timer { name, id, started_between: (requested_at, Instant::now()), before, after });
    }
    for cordon in &cordons {
        world.api(owner, Method::DELETE, cordon, None).await?;
    }
    // This activity is only recorded in memory.
    sleep(Duration::from_secs(3)).await;
    let requested_at = Instant::now();
    world.exec(via, &timers[0].id, "true").await?;
    timers[0].started_between = (requested_at, Instant::now());

    sleep(KILL_DELAY).await;
    let used = cpu_seconds(&world, via).await?;
    world.kill(&[owner]).await?;
    if restart_owner {
        world.restart(&[owner]).await?;
    }

    let watched = timers.iter().map(|timer| timer.assert_fires(&world, via));
    futures_util::future::try_join_all(watched).await?;
    let archived = &timers[2].id;
    world.api(via, Method::POST, &format!("/sandbox/{archived}/start"), None).await?;
    let contents = world.exec_with_retry(via, archived, "sh -c 'cat ~/file'").await?;
    ensure!(contents == "kept\n", "unexpected file contents after restore: {contents:?}");
    let later = cpu_seconds(&world, via).await?;
    ensure!(used > 0 && later > used, "CPU usage should increase, but went from {used} s to {later} s");
    Ok(())
}

impl Timer {
    async fn assert_fires(&self, world: &World, via: usize) -> Result<()> {
        let (earliest, latest) =
            (self.started_between.0 + INTERVAL, self.started_between.1 + INTERVAL + MAX_LATENESS);
        sleep_until(earliest - Duration::from_secs(2)).await;
        let found = state(world, via, &self.id).await;
        let is_early = !found.as_deref().is_some_and(|state| self.before.contains(&state));
        ensure!(
            !is_early || Instant::now() > earliest,
            "the {} timer fired early; the state is {found:?}",
            self.name
        );
        let is_done = || async { (state(world, via, &self.id).await.as_deref() == self.after).then_some(()) };
        poll_until(latest.saturating_duration_since(Instant::now()), self.name, is_done).await?;
        world.log(&format!("{} is done {:.1?} after it was due", self.name, earliest.elapsed()));
        Ok(())
    }
}

/// Returns the sandbox's state, or `None` if it does not exist.
async fn state(world: &World, node: usize, id: &str) -> Option<String> {
    match world.api(node, Method::GET, &format!("/sandbox/{id}"), None).await {
        Ok(response) if response.status == 404 => None,
        Ok(response) => Some(response.body["state"].as_str().unwrap_or("not shown").to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

async fn cpu_seconds(world: &World, node: usize) -> Result<u64> {
    let get =
        async |path: &str| Ok::<Value, anyhow::Error>(world.api(node, Method::GET, path, None).await?.body);
    let organization = get("/organizations").await?[0]["id"].as_str().context("an organization")?.to_owned();
    let used = get(&format!("/organization/{organization}/usage/aggregated")).await?;
    used["totalCPUSeconds"].as_u64().with_context(|| used.to_string())
}
