//! Measures the time from a create request to the first exec response, for both local and remote placement.
//! The baseline is Docker with the same image and limits.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec, Engine};
use crate::harness::cluster::{Cluster, Sandbox, remove};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const ROUNDS: usize = 200;
/// Docker is much slower, so it runs only in every second round.
const BASELINE_STRIDE: usize = 2;
/// Unmeasured rounds that open connections and warm caches.
const WARM_UPS: usize = 4;
/// The node that is filled to force remote placement.
const FULL_NODE: usize = 0;

/// Latencies for one kind of placement: in total, and for the create request alone.
#[derive(Default)]
struct Latencies {
    total: Vec<Duration>,
    create: Vec<Duration>,
}

pub async fn measure(cluster: &Cluster, image: &str, effort: Effort, report: &mut Report) -> Result<()> {
    let filler = cluster.fill(FULL_NODE).await?;
    let result = compare(cluster, image, &filler, effort, report).await;
    remove(cluster, &filler).await?;
    result
}

async fn compare(
    cluster: &Cluster,
    image: &str,
    filler: &Sandbox,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let engine = Engine::open()?;
    let model = cluster.create(FULL_NODE).await?;
    let spec = ContainerSpec::from_sandbox(image, &model);
    remove(cluster, &model).await?;

    let (mut remote, mut local) = (Latencies::default(), Latencies::default());
    let (mut via_cli, mut via_api) = (vec![], vec![]);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let is_measured = round >= WARM_UPS;
        for entry_node in [FULL_NODE, cluster.next_node(filler.owner)] {
            let (elapsed, (sandbox, created)) = timed(create_and_exec(cluster, entry_node)).await?;
            remove(cluster, &sandbox).await?;
            let creates = if sandbox.owner == entry_node { &mut local } else { &mut remote };
            // The second node may also place a sandbox remotely when it is busy.
            if is_measured {
                creates.total.push(elapsed);
                creates.create.push(created);
            }
        }
        if round % BASELINE_STRIDE == 0 {
            let (command, api) = docker_rounds(&engine, &spec).await?;
            if is_measured {
                via_cli.push(command);
                via_api.push(api);
            }
        }
    }
    ensure!(!local.total.is_empty(), "no sandbox was placed locally");
    let (remote, remote_create) = remote.samples()?;
    let (local, local_create) = local.samples()?;
    let (via_cli, via_api) = (Samples::from_latencies(via_cli)?, Samples::from_latencies(via_api)?);

    let (through_other, through_owner) =
        ("create → first exec response, through another node", "… through the owner");
    report.figure(through_other, &remote, "≤ 50 ms / ≤ 150 ms, and ≤ 1/20 (0.05) of `docker run` + `exec`");
    let docker_command = "`docker run -d` + `docker exec … true`";
    let docker_api = "the same through Docker's API on its Unix socket";
    report.compare(through_other, &remote, docker_command, &via_cli);
    report.compare(through_other, &remote, docker_api, &via_api);
    report.compare("create → first exec response, through the owner", &local, docker_command, &via_cli);
    report.compare("create only, through another node", &remote_create, through_owner, &local_create);
    report.note(
        "Create: `POST /api/sandbox`, then `true` with `process/execute` through the same node. To force \
         remote placement, an idle sandbox reserves all of the receiving node's memory. Docker runs `sleep \
         infinity` on the default bridge, with the same image and the same memory, swap, CPU, pids and shm \
         limits. Cleanup finishes between samples and is not timed.",
    );
    Ok(())
}

async fn create_and_exec(cluster: &Cluster, node: usize) -> Result<(Sandbox, Duration)> {
    let (created, sandbox) = timed(cluster.create(node)).await?;
    cluster.exec(node, &sandbox.id, "true").await?;
    Ok((sandbox, created))
}

async fn docker_rounds(engine: &Engine, spec: &ContainerSpec) -> Result<(Duration, Duration)> {
    let name = docker::name("create");
    let command = timed(async {
        docker::run_detached(&name, spec).await?;
        docker::exec(&name).await
    })
    .await;
    docker::remove(&name).await?;
    let api = timed(async {
        engine.run_detached(&name, spec).await?;
        engine.exec(&name).await
    })
    .await;
    docker::remove(&name).await?;
    Ok((command?.0, api?.0))
}

impl Latencies {
    fn samples(self) -> Result<(Samples, Samples)> {
        Ok((Samples::from_latencies(self.total)?, Samples::from_latencies(self.create)?))
    }
}
