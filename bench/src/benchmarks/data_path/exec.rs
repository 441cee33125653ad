//! Measures exec latency directly at the daemon, through the owner and through another node. The baseline is
//! an equivalent Docker container.

use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec, Engine};
use crate::harness::cluster::{Cluster, Sandbox, remove};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;
use crate::harness::standalone::{Standalone, StandaloneConfig};

const ROUNDS: usize = 60;
/// Atoll samples per Docker sample. Atoll's execs are much faster, so each round runs several.
const PER_ROUND: usize = 4;
const WARM_UPS: usize = 3;

pub async fn measure(
    cluster: &Cluster,
    config: &StandaloneConfig,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let sandbox = cluster.create(0).await?;
    let container = docker::name("exec");
    let mut standalone = Standalone::start(config, 0, 0).await?;
    let result = async {
        docker::run_detached(&container, &ContainerSpec::from_sandbox(&config.image, &sandbox)).await?;
        let mut daemon = Daemon::start(&mut standalone).await?;
        compare(cluster, &sandbox, &container, &mut daemon, effort, report).await
    };
    let result = result.await;
    standalone.shutdown().await?;
    docker::remove(&container).await?;
    remove(cluster, &sandbox).await?;
    result
}

/// A client for a standalone sandbox's daemon. Like a node, it keeps its connection open.
struct Daemon {
    requests: SendRequest<Full<Bytes>>,
}

impl Daemon {
    async fn start(standalone: &mut Standalone) -> Result<Daemon> {
        let sandbox = standalone.start_sandbox(0).await?;
        let stream = TokioIo::new(standalone.dial(&sandbox).await?);
        let (requests, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Daemon { requests })
    }

    async fn exec(&mut self, command: &str) -> Result<()> {
        let body = serde_json::to_vec(&json!({ "command": command }))?;
        let request = Request::post("/process/execute")
            .header("host", "sandbox")
            .header("content-type", "application/json")
            .body(Full::new(body.into()))?;
        let response = self.requests.send_request(request).await?;
        ensure!(response.status() == 200, "the daemon returned {}", response.status());
        let response: Value = serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?;
        ensure!(response["exitCode"] == 0, "the command failed: {response}");
        Ok(())
    }
}

async fn compare(
    cluster: &Cluster,
    sandbox: &Sandbox,
    container: &str,
    daemon: &mut Daemon,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let engine = Engine::open()?;
    let other_node = cluster.next_node(sandbox.owner);
    let (mut direct, mut owner, mut other) = (vec![], vec![], vec![]);
    let (mut via_cli, mut via_api) = (vec![], vec![]);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let is_measured = round >= WARM_UPS;
        for _ in 0..PER_ROUND {
            let (by_daemon, ()) = timed(daemon.exec("true")).await?;
            let (through_owner, _) = timed(cluster.exec(sandbox.owner, &sandbox.id, "true")).await?;
            let (through_other, _) = timed(cluster.exec(other_node, &sandbox.id, "true")).await?;
            if is_measured {
                direct.push(by_daemon);
                owner.push(through_owner);
                other.push(through_other);
            }
        }
        let (command, ()) = timed(docker::exec(container)).await?;
        let (api, ()) = timed(engine.exec(container)).await?;
        if is_measured {
            via_cli.push(command);
            via_api.push(api);
        }
    }
    let direct = Samples::from_latencies(direct)?;
    let (owner, other) = (Samples::from_latencies(owner)?, Samples::from_latencies(other)?);
    let (via_cli, via_api) = (Samples::from_latencies(via_cli)?, Samples::from_latencies(via_api)?);
    report.compare("exec `true`, directly to the daemon", &direct, "`docker exec`", &via_cli);
    report.compare("exec `true`, through the owner", &owner, "directly to the daemon", &direct);
    report.compare("exec `true`, through the owner", &owner, "`docker exec`", &via_cli);
    report.compare("exec `true`, through another node", &other, "`docker exec`", &via_cli);
    report.compare("exec `true`, through the owner", &owner, "Docker's API, three calls", &via_api);
    report.compare("exec `true`, through another node", &other, "through the owner", &owner);
    report.note(format!(
        "Exec: the sandbox and the container have the same image and limits. Atoll runs the command in a \
         login shell, and Docker runs it directly. Direct requests to the daemon bypass the edge, API key \
         check and node. Forwarding through another node adds {:.2} ms to the median.",
        other.median() - owner.median()
    ));
    Ok(())
}
