//! Measures the time from a create request to the first exec response on gVisor, and the memory that standby
//! instances hold. The reference is Docker on the same `runsc`.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec};
use crate::harness::cluster::{Cluster, Sandbox, remove};
use crate::harness::host_resources::standby_mebibytes;
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const CONSECUTIVE: usize = 50;
const CONSECUTIVE_ROUNDS: usize = 3;
const SINGLE_ROUNDS: usize = 20;
/// Lets the background work of one series end before the next.
const SETTLE: Duration = Duration::from_secs(1);
const DOCKER: &str = "`docker run --runtime runsc`";

enum Subject<'a> {
    Atoll(&'a Cluster),
    Docker(ContainerSpec),
}

pub async fn measure(cluster: &Cluster, image: &str, effort: Effort, report: &mut Report) -> Result<()> {
    let spec = warm_up(cluster, image).await?;
    let mut subjects = vec![("Atoll", Subject::Atoll(cluster))];
    match docker::has_runsc().await? {
        true => subjects.push((DOCKER, Subject::Docker(spec))),
        false => report.note("Docker was skipped: start it with `--add-runtime runsc=PATH`."),
    }
    let count = effort.samples(CONSECUTIVE);
    let series = [
        (format!("{count} consecutive creates"), count, effort.samples(CONSECUTIVE_ROUNDS)),
        ("one create per second".to_owned(), 1, effort.samples(SINGLE_ROUNDS)),
    ];
    for (name, count, rounds) in series {
        let mut times: Vec<Vec<Duration>> = vec![Vec::new(); subjects.len()];
        for _ in 0..rounds {
            for ((_, subject), times) in subjects.iter().zip(&mut times) {
                tokio::time::sleep(SETTLE).await;
                times.extend(subject.run_series(count).await?);
            }
        }
        let samples = times.into_iter().map(Samples::from_latencies).collect::<Result<Vec<_>>>()?;
        let label = format!("create → first exec response, {name}");
        for ((reference, _), theirs) in subjects.iter().zip(&samples).skip(1) {
            report.compare(&label, &samples[0], reference, theirs);
        }
        report.figure(&label, &samples[0], "≤ 0.2 × Docker");
    }
    tokio::time::sleep(SETTLE).await;
    let nodes = cluster.nodes().iter().map(standby_mebibytes).collect::<Result<Vec<_>>>()?;
    let fullest = nodes.iter().map(|instances| instances.iter().sum::<f64>()).fold(0.0, f64::max);
    report.figure("memory on standby on the fullest node", &Samples::from_mebibytes(vec![fullest])?, "–");
    if fullest > 0.0 {
        report.figure("memory of each standby instance", &Samples::from_mebibytes(nodes.concat())?, "–");
    }
    report.note(
        "Create on gVisor: no warm pool is configured, and each node has received one create before. A consecutive \
         create begins when the previous command has returned, and the sandboxes are deleted after the series. \
         Standby memory is the charge of the instances' cgroups.",
    );
    Ok(())
}

/// Creates and removes a sandbox through each node. Returns the specification of an equivalent container.
async fn warm_up(cluster: &Cluster, image: &str) -> Result<ContainerSpec> {
    let mut model = create(cluster, 0).await?;
    for node in 1..cluster.nodes().len() {
        remove(cluster, &model).await?;
        model = create(cluster, node).await?;
    }
    remove(cluster, &model).await?;
    Ok(ContainerSpec::from_sandbox(image, &model))
}

async fn create(cluster: &Cluster, node: usize) -> Result<Sandbox> {
    cluster.create_with(node, json!({ "labels": { "atoll/isolation": "gvisor" } })).await
}

impl Subject<'_> {
    /// Times `count` creates with their first commands, and then removes the sandboxes or containers.
    async fn run_series(&self, count: usize) -> Result<Vec<Duration>> {
        match self {
            Subject::Atoll(cluster) => run_sandboxes(cluster, count).await,
            Subject::Docker(spec) => run_containers(spec, count).await,
        }
    }
}

async fn run_sandboxes(cluster: &Cluster, count: usize) -> Result<Vec<Duration>> {
    let (mut times, mut sandboxes) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let (created, sandbox) = timed(create(cluster, 0)).await?;
        times.push(created + timed(cluster.exec(0, &sandbox.id, "true")).await?.0);
        sandboxes.push(sandbox);
    }
    for sandbox in &sandboxes {
        remove(cluster, sandbox).await?;
    }
    Ok(times)
}

async fn run_containers(spec: &ContainerSpec, count: usize) -> Result<Vec<Duration>> {
    let names: Vec<String> = (0..count).map(|number| docker::name(&format!("create-{number}"))).collect();
    let run = async {
        let mut times = Vec::new();
        for name in &names {
            let (created, ()) = timed(docker::run_on_runsc(name, spec)).await?;
            times.push(created + timed(docker::exec(name)).await?.0);
        }
        anyhow::Ok(times)
    };
    let times = run.await;
    for name in &names {
        if docker::exists(name).await? {
            docker::remove(name).await?;
        }
    }
    times
}
