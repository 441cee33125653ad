//! Measures delete latency and the time until cleanup finishes. The baseline is `docker rm --force`.

use anyhow::Result;

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec};
use crate::harness::cluster::Cluster;
use crate::harness::host_resources::HostResources;
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const ROUNDS: usize = 100;
const BASELINE_STRIDE: usize = 2;
const WARM_UPS: usize = 2;

pub async fn measure(cluster: &Cluster, image: &str, effort: Effort, report: &mut Report) -> Result<()> {
    let (mut latencies, mut cleanup_times, mut reference) = (vec![], vec![], vec![]);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let is_measured = round >= WARM_UPS;
        let sandbox = cluster.create(round % cluster.nodes().len()).await?;
        cluster.exec(sandbox.owner, &sandbox.id, "true").await?;
        let resources = HostResources::find(cluster, &sandbox).await?;
        let (latency, ()) = timed(cluster.delete(&sandbox)).await?;
        let cleanup_time = resources.wait_for_release().await?;
        if is_measured {
            latencies.push(latency);
            cleanup_times.push(cleanup_time);
        }
        if round % BASELINE_STRIDE == 0 {
            let name = docker::name("delete");
            docker::run_detached(&name, &ContainerSpec::from_sandbox(image, &sandbox)).await?;
            let (elapsed, ()) = timed(docker::remove(&name)).await?;
            if is_measured {
                reference.push(elapsed);
            }
        }
    }
    let latencies = Samples::from_latencies(latencies)?;
    report.figure("delete request", &latencies, "≤ 20 ms");
    report.figure("… cleanup after the response", &Samples::from_latencies(cleanup_times)?, "≤ 1 s");
    let reference = Samples::from_latencies(reference)?;
    report.compare("delete request", &latencies, "`docker rm --force`", &reference);
    report.note(
        "Delete: a running sandbox is deleted through its owner. Cleanup ends when its processes, cgroups, \
         mounts, veth pair and directories are gone; each is tracked individually and polled every 2 ms. \
         Docker responds only after it has removed the container.",
    );
    Ok(())
}
