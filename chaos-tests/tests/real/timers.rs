//! Checks that sandbox timers fire on schedule despite node failures.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use crate::scenarios::Scenario;
use crate::world::{REGION, World, eventually};

pub const ALL: &[(&str, Scenario)] = &[
    ("timers_fire_on_time_after_owner_loss", |world| Box::pin(timed(world, false))),
    ("timers_fire_on_time_after_owner_restart", |world| Box::pin(timed(world, true))),
];

/// The shortest configurable interval.
const INTERVAL: Duration = Duration::from_secs(60);
const LATE_MAX: Duration = Duration::from_secs(10);
/// Late enough that a timer reset by the failure would miss its deadline.
const DIES_AFTER: Duration = Duration::from_secs(25);

/// A sandbox timer whose start time is known to lie between two instants.
struct Timer {
    name: &'static str,
    id: String,
    began: (Instant, Instant),
    /// The states allowed before the timer fires.
    before: &'static [&'static str],
    /// The expected state after the timer fires, or `None` if the sandbox is deleted.
    after: Option<&'static str>,
}

/// Kills an owner that is also the region's leader, which handles the timers of sandboxes without an owner.
async fn timed(world: Arc<World>, returns: bool) -> Result<()> {
    let owner = world.leader(REGION).await?;
    let through = world.others(owner)[0];
    let cordons: Vec<String> = world
        .others(owner)
        .iter()
        .map(|node| format!("/cluster/nodes/{}/cordon", world.cluster.node(*node).id))
        .collect();
    for cordon in &cordons {
        world.api(owner, Method::PUT, cordon, None).await?;
    }
    const RUNS: &[&str] = &["started", "starting", "restoring", "creating", "error"];
    const RESTS: &[&str] = &["stopping", "stopped"];
    let mut timers = Vec::new();
    for (name, body, before, after) in [
        ("stop", json!({ "autoStopInterval": 1 }), RUNS, Some("stopped")),
        ("ttl", json!({ "ttlMinutes": 1 }), RUNS, None),
        ("archive", json!({ "autoArchiveInterval": 1 }), RESTS, Some("archived")),
        ("delete", json!({ "autoDeleteInterval": 1 }), RESTS, None),
    ] {
        let mut asked = Instant::now();
        let made = world.api(owner, Method::POST, "/sandbox", Some(body)).await?.body;
        let id = made["id"].as_str().with_context(|| made.to_string())?.to_owned();
        if before == RESTS {
            world.exec(owner, &id, "sh -c 'echo kept > ~/file'").await?;
            // Checkpoint first, so that the stop has nothing new to save.
            world.api(owner, Method::POST, &format!("/sandbox/{id}/backup"), None).await?;
            let is_saved = || async {
                let shown = world.api(owner, Method::GET, &format!("/sandbox/{id}"), None).await.ok()?.body;
                shown["backupCreatedAt"].is_string().then_some(())
            };
            eventually(LATE_MAX, "the sandbox has a checkpoint", is_saved).await?;
            asked = Instant::now();
            world.api(owner, Method::POST, &format!("/sandbox/{id}/stop"), None).await?;
            let is_stopped = || async { (state(&world, owner, &id).await? == "stopped").then_some(()) };
            eventually(LATE_MAX, "the sandbox stops", is_stopped).await?;
        }
        timers.push(Timer { name, id, began: (asked, Instant::now()), before, after });
    }
    for cordon in &cordons {
        world.api(owner, Method::DELETE, cordon, None).await?;
    }
    // This activity is only recorded in memory.
    sleep(Duration::from_secs(3)).await;
    let asked = Instant::now();
    world.exec(through, &timers[0].id, "true").await?;
    timers[0].began = (asked, Instant::now());

    sleep(DIES_AFTER).await;
    let used = cpu_seconds(&world, through).await?;
    world.kill(&[owner]).await?;
    if returns {
        world.restart(&[owner]).await?;
    }

    let watched = timers.iter().map(|timer| timer.fires(&world, through));
    futures_util::future::try_join_all(watched).await?;
    let archived = &timers[2].id;
    world.api(through, Method::POST, &format!("/sandbox/{archived}/start"), None).await?;
    let kept = world.exec_soon(through, archived, "sh -c 'cat ~/file'").await?;
    ensure!(kept == "kept\n", "unexpected file contents after restore: {kept:?}");
    let later = cpu_seconds(&world, through).await?;
    ensure!(used > 0 && later > used, "CPU usage should increase, but went from {used} s to {later} s");
    Ok(())
}

impl Timer {
    async fn fires(&self, world: &World, through: usize) -> Result<()> {
        let (earliest, latest) = (self.began.0 + INTERVAL, self.began.1 + INTERVAL + LATE_MAX);
        sleep_until(earliest - Duration::from_secs(2)).await;
        let found = state(world, through, &self.id).await;
        let is_early = !found.as_deref().is_some_and(|state| self.before.contains(&state));
        ensure!(!is_early || Instant::now() > earliest, "the {} timer fired early; the state is {found:?}", self.name);
        let is_done =
            || async { (state(world, through, &self.id).await.as_deref() == self.after).then_some(()) };
        eventually(latest.saturating_duration_since(Instant::now()), self.name, is_done).await?;
        world.say(&format!("{} is done {:.1?} after it was due", self.name, earliest.elapsed()));
        Ok(())
    }
}

/// Returns the sandbox's state, or `None` if it does not exist.
async fn state(world: &World, node: usize, id: &str) -> Option<String> {
    match world.api(node, Method::GET, &format!("/sandbox/{id}"), None).await {
        Ok(answer) if answer.status == 404 => None,
        Ok(answer) => Some(answer.body["state"].as_str().unwrap_or("not shown").to_owned()),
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
