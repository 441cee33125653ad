//! Sandboxes with a kernel of their own, beside those on the shared one and beside Docker with the same `runsc`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use reqwest::Method;
use serde_json::json;

use crate::Effort;
use crate::cluster::{Cluster, Sandbox, good, remove};
use crate::docker::{self, Like};
use crate::measure::{Samples, timed};
use crate::preview::{Way, in_turn, serve_in};
use crate::process::memory_available;
use crate::report::Report;

const ROUNDS: usize = 20;
const IDLE: usize = 50;
const SETTLE: Duration = Duration::from_secs(3);

const OWN: &str = "gvisor";
const SHARED: &str = "shared-kernel";
const DOCKER: &str = "`docker run --runtime runsc`";
const CREATE: &str = "create → first exec answer";
const EXEC: &str = "exec `true`";

pub async fn measure(cluster: &Cluster, image: &str, effort: Effort, report: &mut Report) -> Result<()> {
    let servers = [create(cluster, OWN).await?, create(cluster, SHARED).await?];
    latencies(cluster, &Like::sandbox(image, &servers[0]), effort, report).await?;
    let mut ways = Vec::new();
    for server in &servers {
        serve_in(cluster, server).await?;
        ways.push(Way::through(cluster, server.owner, server)?);
    }
    let previews = in_turn(&ways, "/", effort).await?;
    report.compare("on gVisor: 128 byte answers through the owner", &previews[0].0, SHARED, &previews[1].0);

    let (mut all, count, before) = (servers.to_vec(), effort.samples(IDLE), memory_available()?);
    for _ in 0..count {
        all.push(create(cluster, OWN).await?);
    }
    tokio::time::sleep(SETTLE).await;
    let each = Samples::of_mebibytes(vec![(before - memory_available()?) / count as f64])?;
    report.figure(&format!("memory that the host has less for each of {count} idle ones"), &each, "–");
    report.note("gVisor: a pause writes the memory of an idle sandbox to disk, and a start reads it. On the shared kernel they freeze and thaw it.");
    for sandbox in &all {
        remove(cluster, sandbox).await?;
    }
    Ok(())
}

async fn latencies(cluster: &Cluster, like: &Like, effort: Effort, report: &mut Report) -> Result<()> {
    let mut times: BTreeMap<(&str, &str), Vec<Duration>> = BTreeMap::new();
    let mut note = |what, side, took| times.entry((what, side)).or_default().push(took);
    let has_runsc = docker::has_runsc().await?;
    for _ in 0..effort.samples(ROUNDS) {
        for level in [OWN, SHARED] {
            let (created, sandbox) = timed(create(cluster, level)).await?;
            let exec = || timed(cluster.exec(0, &sandbox.id, "true"));
            note(CREATE, level, created + exec().await?.0);
            note(EXEC, level, exec().await?.0);
            for verb in ["pause", "start"] {
                let request = cluster.api(0, Method::POST, &format!("/sandbox/{}/{verb}", sandbox.id));
                note(verb, level, timed(good(request)).await?.0);
            }
            remove(cluster, &sandbox).await?;
        }
        if has_runsc {
            let name = docker::name("gvisor");
            let measured = async {
                let (created, ()) = timed(docker::run_on_runsc(&name, like)).await?;
                note(CREATE, DOCKER, created + timed(docker::exec(&name)).await?.0);
                note(EXEC, DOCKER, timed(docker::exec(&name)).await?.0);
                anyhow::Ok(())
            };
            measured.await.and(docker::remove(&name).await)?;
        }
    }
    if !has_runsc {
        report.note("Docker was left out: start it with `--add-runtime runsc=PATH`.");
    }
    for ((what, side), reference) in times.iter().filter(|((_, side), _)| *side != OWN) {
        let ours = Samples::of_latencies(times[&(*what, OWN)].clone())?;
        report.compare(
            &format!("on gVisor: {what}"),
            &ours,
            side,
            &Samples::of_latencies(reference.clone())?,
        );
    }
    Ok(())
}

async fn create(cluster: &Cluster, level: &str) -> Result<Sandbox> {
    cluster.create_as(0, json!({ "labels": { "atoll/isolation": level } })).await
}
