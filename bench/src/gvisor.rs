//! Compares gVisor sandboxes with shared-kernel sandboxes and with Docker on the same `runsc`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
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

pub async fn measure(
    cluster: &Cluster,
    image: &str,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let servers = [create(cluster, OWN).await?, create(cluster, SHARED).await?];
    let like = Like::sandbox(image, &servers[0]);
    latencies(cluster, &like, effort, report).await?;
    let container = docker::name("server");
    let measured = previews(cluster, &servers, &container, &like, work_dir, effort, report).await;
    if docker::exists(&container).await? {
        docker::remove(&container).await?;
    }
    measured?;
    for sandbox in &servers {
        remove(cluster, sandbox).await?;
    }
    density(cluster, &like, effort.samples(IDLE), report).await?;
    report.note(
        "gVisor: a pause writes the memory of an idle sandbox to disk, and a start reads it. On the shared kernel they freeze and thaw it. A snapshot \
         is answered when its disk, and on gVisor its memory, are on a second node.",
    );
    Ok(())
}

async fn previews(
    cluster: &Cluster,
    servers: &[Sandbox],
    container: &str,
    like: &Like,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let mut ways = Vec::new();
    for server in servers {
        serve_in(cluster, server).await?;
        ways.push(Way::through(cluster, server.owner, server)?);
    }
    let mut nginx = None;
    if docker::has_runsc().await? {
        let (server, way) =
            Way::by_nginx(container, like, &docker::ON_RUNSC, work_dir, "localhost".into()).await?;
        nginx = Some(server);
        ways.push(way);
    }
    let rates = in_turn(&ways, "/", effort).await?;
    drop(nginx);
    for (name, (reference, _)) in [SHARED, &format!("nginx to {DOCKER}")].into_iter().zip(&rates[1..]) {
        report.compare("on gVisor: 128 byte answers through the owner", &rates[0].0, name, reference);
    }
    Ok(())
}

async fn density(cluster: &Cluster, like: &Like, count: usize, report: &mut Report) -> Result<()> {
    let (mut sandboxes, mut containers) = (Vec::new(), Vec::new());
    let measured = async {
        let mut each = Vec::new();
        let has_runsc = docker::has_runsc().await?;
        for side in [OWN, SHARED, DOCKER].into_iter().filter(|side| has_runsc || *side != DOCKER) {
            tokio::time::sleep(SETTLE).await;
            let before = memory_available()?;
            for _ in 0..count {
                if side == DOCKER {
                    containers.push(docker::name(&format!("idle-{}", containers.len())));
                    docker::run_on_runsc(&containers[containers.len() - 1], like).await?;
                } else {
                    sandboxes.push(create(cluster, side).await?);
                }
            }
            tokio::time::sleep(SETTLE).await;
            each.push((side, Samples::of_mebibytes(vec![(before - memory_available()?) / count as f64])?));
        }
        let what = format!("on gVisor: memory that the host has less for each of {count} idle ones");
        each[1..].iter().for_each(|(side, reference)| report.compare(&what, &each[0].1, side, reference));
        anyhow::Ok(())
    };
    let measured = measured.await;
    for container in &containers {
        docker::remove(container).await?;
    }
    for sandbox in &sandboxes {
        remove(cluster, sandbox).await?;
    }
    measured
}

/// Returns the size of a paused sandbox's memory image on its owner's disk.
fn mebibytes_on_disk(cluster: &Cluster, sandbox: &Sandbox) -> Result<f64> {
    let runtime =
        cluster.nodes()[sandbox.owner].embedded_dir().context("gVisor runs in the embedded runtime")?;
    let files = std::fs::read_dir(runtime.join(format!("sandboxes/{}-g1/memory", sandbox.id)))?;
    let bytes = files.map(|file| Ok(file?.metadata()?.len())).sum::<Result<u64>>()?;
    Ok(bytes as f64 / f64::from(1 << 20))
}

async fn latencies(cluster: &Cluster, like: &Like, effort: Effort, report: &mut Report) -> Result<()> {
    let mut times: BTreeMap<(&str, &str), Vec<Duration>> = BTreeMap::new();
    let mut note = |what, side, took| times.entry((what, side)).or_default().push(took);
    let has_runsc = docker::has_runsc().await?;
    let mut sizes = Vec::new();
    for round in 0..effort.samples(ROUNDS) {
        for level in [OWN, SHARED] {
            let (created, sandbox) = timed(create(cluster, level)).await?;
            let exec = || timed(cluster.exec(0, &sandbox.id, "true"));
            note(CREATE, level, created + exec().await?.0);
            note(EXEC, level, exec().await?.0);
            for verb in ["pause", "start"] {
                let request = cluster.api(0, Method::POST, &format!("/sandbox/{}/{verb}", sandbox.id));
                note(verb, level, timed(good(request)).await?.0);
                if (verb, level) == ("pause", OWN) {
                    sizes.push(mebibytes_on_disk(cluster, &sandbox)?);
                }
            }
            let request = cluster.api(0, Method::POST, &format!("/v2/sandboxes/{}/snapshots", sandbox.id));
            note(
                "snapshot",
                level,
                timed(good(request.json(&json!({ "name": format!("{level}-{round}") })))).await?.0,
            );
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
    report.figure("on disk after a pause", &Samples::of_mebibytes(sizes)?, "–");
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
