//! Compares gVisor sandboxes with shared-kernel sandboxes and with Docker on the same `runsc`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use reqwest::Method;
use serde_json::json;

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec};
use crate::benchmarks::data_path::preview::{Route, measure_interleaved, start_server};
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::process::memory_available;
use crate::harness::report::Report;

const ROUNDS: usize = 20;
const IDLE: usize = 50;
const SETTLE: Duration = Duration::from_secs(3);

const GVISOR: &str = "gvisor";
const SHARED: &str = "shared-kernel";
const DOCKER: &str = "`docker run --runtime runsc`";
const CREATE: &str = "create → first exec response";
const EXEC: &str = "exec `true`";

pub async fn measure(
    cluster: &Cluster,
    image: &str,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let servers = [create(cluster, GVISOR).await?, create(cluster, SHARED).await?];
    let spec = ContainerSpec::from_sandbox(image, &servers[0]);
    latencies(cluster, &spec, effort, report).await?;
    let container = docker::name("server");
    let result = previews(cluster, &servers, &container, &spec, work_dir, effort, report).await;
    if docker::exists(&container).await? {
        docker::remove(&container).await?;
    }
    result?;
    for sandbox in &servers {
        remove(cluster, sandbox).await?;
    }
    density(cluster, &spec, effort.samples(IDLE), report).await?;
    report.note(
        "gVisor: a pause saves an idle sandbox's memory to disk, and a start restores it. On the shared \
         kernel, they freeze and thaw the sandbox. A snapshot request returns once the disk, and on gVisor \
         the memory, is replicated to a second node.",
    );
    Ok(())
}

async fn previews(
    cluster: &Cluster,
    servers: &[Sandbox],
    container: &str,
    spec: &ContainerSpec,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let mut routes = Vec::new();
    for server in servers {
        start_server(cluster, server).await?;
        routes.push(Route::via_node(cluster, server.owner, server)?);
    }
    let mut nginx = None;
    if docker::has_runsc().await? {
        let (server, route) =
            Route::via_nginx(container, spec, &docker::RUNSC_FLAGS, work_dir, "localhost".into()).await?;
        nginx = Some(server);
        routes.push(route);
    }
    let rates = measure_interleaved(&routes, "/", effort).await?;
    drop(nginx);
    for (name, (reference, _)) in [SHARED, &format!("nginx to {DOCKER}")].into_iter().zip(&rates[1..]) {
        report.compare("on gVisor: 128 byte responses through the owner", &rates[0].0, name, reference);
    }
    Ok(())
}

async fn density(cluster: &Cluster, spec: &ContainerSpec, count: usize, report: &mut Report) -> Result<()> {
    let (mut sandboxes, mut containers) = (Vec::new(), Vec::new());
    let result = async {
        let mut per_instance = Vec::new();
        let has_runsc = docker::has_runsc().await?;
        for variant in [GVISOR, SHARED, DOCKER].into_iter().filter(|variant| has_runsc || *variant != DOCKER)
        {
            tokio::time::sleep(SETTLE).await;
            let before = memory_available()?;
            for _ in 0..count {
                if variant == DOCKER {
                    containers.push(docker::name(&format!("idle-{}", containers.len())));
                    docker::run_on_runsc(&containers[containers.len() - 1], spec).await?;
                } else {
                    sandboxes.push(create(cluster, variant).await?);
                }
            }
            tokio::time::sleep(SETTLE).await;
            per_instance.push((
                variant,
                Samples::from_mebibytes(vec![(before - memory_available()?) / count as f64])?,
            ));
        }
        let label = format!("on gVisor: host memory used by each of {count} idle sandboxes");
        per_instance[1..]
            .iter()
            .for_each(|(variant, reference)| report.compare(&label, &per_instance[0].1, variant, reference));
        anyhow::Ok(())
    };
    let result = result.await;
    for container in &containers {
        docker::remove(container).await?;
    }
    for sandbox in &sandboxes {
        remove(cluster, sandbox).await?;
    }
    result
}

/// Returns the size of a paused sandbox's memory image on its owner's disk.
fn mebibytes_on_disk(cluster: &Cluster, sandbox: &Sandbox) -> Result<f64> {
    let runtime =
        cluster.nodes()[sandbox.owner].embedded_dir().context("gVisor runs in the embedded runtime")?;
    let files = std::fs::read_dir(runtime.join(format!("sandboxes/{}-g1/memory", sandbox.id)))?;
    let bytes = files.map(|file| Ok(file?.metadata()?.len())).sum::<Result<u64>>()?;
    Ok(bytes as f64 / f64::from(1 << 20))
}

async fn latencies(
    cluster: &Cluster,
    spec: &ContainerSpec,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let mut times: BTreeMap<(&str, &str), Vec<Duration>> = BTreeMap::new();
    let mut record = |label, variant, elapsed| times.entry((label, variant)).or_default().push(elapsed);
    let has_runsc = docker::has_runsc().await?;
    let mut sizes = Vec::new();
    for round in 0..effort.samples(ROUNDS) {
        for level in [GVISOR, SHARED] {
            let (created, sandbox) = timed(create(cluster, level)).await?;
            let exec = || timed(cluster.exec(0, &sandbox.id, "true"));
            record(CREATE, level, created + exec().await?.0);
            record(EXEC, level, exec().await?.0);
            for operation in ["pause", "start"] {
                let request = cluster.api(0, Method::POST, &format!("/sandbox/{}/{operation}", sandbox.id));
                record(operation, level, timed(send_ok(request)).await?.0);
                if (operation, level) == ("pause", GVISOR) {
                    sizes.push(mebibytes_on_disk(cluster, &sandbox)?);
                }
            }
            let request = cluster.api(0, Method::POST, &format!("/v2/sandboxes/{}/snapshots", sandbox.id));
            record(
                "snapshot",
                level,
                timed(send_ok(request.json(&json!({ "name": format!("{level}-{round}") })))).await?.0,
            );
            remove(cluster, &sandbox).await?;
        }
        if has_runsc {
            let name = docker::name("gvisor");
            let result = async {
                let (created, ()) = timed(docker::run_on_runsc(&name, spec)).await?;
                record(CREATE, DOCKER, created + timed(docker::exec(&name)).await?.0);
                record(EXEC, DOCKER, timed(docker::exec(&name)).await?.0);
                anyhow::Ok(())
            };
            result.await.and(docker::remove(&name).await)?;
        }
    }
    report.figure("size on disk after a pause", &Samples::from_mebibytes(sizes)?, "–");
    if !has_runsc {
        report.note("Docker was skipped: start it with `--add-runtime runsc=PATH`.");
    }
    for ((label, variant), reference) in times.iter().filter(|((_, variant), _)| *variant != GVISOR) {
        let ours = Samples::from_latencies(times[&(*label, GVISOR)].clone())?;
        report.compare(
            &format!("on gVisor: {label}"),
            &ours,
            variant,
            &Samples::from_latencies(reference.clone())?,
        );
    }
    Ok(())
}

async fn create(cluster: &Cluster, level: &str) -> Result<Sandbox> {
    cluster.create_with(0, json!({ "labels": { "atoll/isolation": level } })).await
}
