//! Compares create and exec latency through the E2B API with the Daytona API, on the same snapshot.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::{Client, Method};
use serde_json::{Value, json};

use crate::Effort;
use crate::harness::cluster::{Cluster, http_client, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const ROUNDS: usize = 100;
const WARM_UPS: usize = 3;
const STEPS: [&str; 4] = ["create", "first exec", "second exec", "exec without a login shell"];
/// The arguments of Bash that E2B's clients send.
const LOGIN_SHELL: &[&str] = &["-l", "-c", "true"];
/// The arguments that the Daytona API uses.
const PLAIN_SHELL: &[&str] = &["-c", "true"];
/// Lets the node finish the previous deletion.
const SETTLE_TIME: Duration = Duration::from_millis(200);

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let http = http_client()?;
    let (mut e2b, mut daytona) = (Vec::new(), Vec::new());
    for _ in 0..WARM_UPS + effort.samples(ROUNDS) {
        e2b.push(e2b_round(cluster, &http).await?);
        daytona.push(daytona_round(cluster).await?);
    }
    for (index, step) in STEPS.iter().enumerate() {
        let samples = |rounds: &[[Duration; 4]]| {
            Samples::from_latencies(rounds[WARM_UPS..].iter().map(|round| round[index]))
        };
        report.compare(&format!("{step}, E2B API"), &samples(&e2b)?, "Daytona API", &samples(&daytona)?);
    }
    report.note(
        "E2B: the APIs alternate on one node. Each exec runs `true`. E2B's clients wrap it in `bash -l -c`, which \
         reads the login profiles. The last row runs the same process through both APIs.",
    );
    Ok(())
}

async fn daytona_round(cluster: &Cluster) -> Result<[Duration; 4]> {
    let (create, sandbox) = timed(cluster.create(0)).await?;
    let (first, _) = timed(cluster.exec(0, &sandbox.id, "true")).await?;
    let (second, _) = timed(cluster.exec(0, &sandbox.id, "true")).await?;
    let (third, _) = timed(cluster.exec(0, &sandbox.id, "true")).await?;
    delete(cluster, &sandbox.id).await?;
    Ok([create, first, second, third])
}

async fn e2b_round(cluster: &Cluster, http: &Client) -> Result<[Duration; 4]> {
    let (base, (_, key)) = (&cluster.nodes()[0].http, cluster.endpoint(0)?);
    let request = http.post(format!("{base}/e2b/v2/sandboxes")).header("x-api-key", key);
    let (create, body) =
        timed(send_ok(request.json(&json!({ "templateID": cluster.default_snapshot() })))).await?;
    let sandbox: Value = serde_json::from_str(&body)?;
    let id = sandbox["sandboxID"].as_str().context("the sandbox's ID")?;
    let token = sandbox["envdAccessToken"].as_str().context("the access token")?;
    let (first, ()) = timed(exec(http, base, id, token, LOGIN_SHELL)).await?;
    let (second, ()) = timed(exec(http, base, id, token, LOGIN_SHELL)).await?;
    let (third, ()) = timed(exec(http, base, id, token, PLAIN_SHELL)).await?;
    delete(cluster, id).await?;
    Ok([create, first, second, third])
}

async fn exec(http: &Client, base: &str, id: &str, token: &str, args: &[&str]) -> Result<()> {
    let message =
        serde_json::to_vec(&json!({ "process": { "cmd": "/bin/bash", "args": args }, "stdin": false }))?;
    let request = http
        .post(format!("{base}/e2b/sandbox/process.Process/Start"))
        .header("e2b-sandbox-id", id)
        .header("x-access-token", token)
        .header("content-type", "application/connect+json")
        .body([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
    let events = send_ok(request).await?;
    ensure!(events.contains("exit status 0"), "the command failed: {events}");
    Ok(())
}

async fn delete(cluster: &Cluster, id: &str) -> Result<()> {
    send_ok(cluster.api(0, Method::DELETE, &format!("/sandbox/{id}"))).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    Ok(())
}
