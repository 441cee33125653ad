//! `atoll cluster check`: tests every node of a live cluster, and reports each problem with a remedy.

mod assess;
mod gateway;
mod node_tests;
mod report;
mod ssh;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use atoll_api_rest::{Cluster, ClusterDiagnostics, ClusterDomain, ClusterNode, ReplicationStatus};
use atoll_common::clock::now_ms;
use futures_util::{StreamExt, stream};
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use self::gateway::Gateways;
use self::node_tests::NodeTests;
use self::report::{Problem, Report};
use crate::args::CheckArgs;
use crate::client::responses::GatewayConfig;
use crate::client::{Client, error_status, parse};
use crate::interrupt;
use crate::progress::with_spinner;

/// No test runs after this time. Together with the cleanup, the command then takes less than two minutes.
const TESTS_TIMEOUT: Duration = Duration::from_secs(90);
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of test sandboxes that exist at a time.
const CONCURRENT_TESTS: usize = 16;

pub async fn run(args: CheckArgs) -> Result<ExitCode> {
    let client = Client::new(&args.show.api)?;
    let report = interrupt::with_cleanup(async |cancel| {
        with_spinner("checking the cluster", Box::pin(check(&client, &args, cancel))).await
    })
    .await?;
    report.print(args.show.output)?;
    Ok(if report.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn check(client: &Client, args: &CheckArgs, cancel: &CancellationToken) -> Result<Report> {
    let started = Instant::now();
    let survey = cancel.run_until_cancelled(Survey::take(client, &args.nodes)).await;
    let Survey { cluster, gateways, mut problems } = survey.context("interrupted")??;

    let tests = NodeTests::new(
        client,
        &cluster,
        &gateways,
        args.snapshot.as_deref(),
        started + TESTS_TIMEOUT,
        cancel,
    );
    let selected = cluster
        .nodes
        .iter()
        .filter(|node| args.nodes.is_empty() || args.nodes.iter().any(|name| is_named(node, name)));
    let rows = stream::iter(selected).map(|node| tests.run(node)).buffer_unordered(CONCURRENT_TESTS);
    let (rows, diagnostics) =
        tokio::join!(rows.collect::<Vec<_>>(), cancel.run_until_cancelled(diagnose(client)));
    problems.extend(tests.finish().await);

    let mut report = Report::new(rows, problems);
    match diagnostics.context("interrupted")? {
        Ok((diagnostics, client_offset_ms)) => {
            assess::diagnostics(&mut report, &cluster, &diagnostics, client_offset_ms);
        }
        Err(error) => report.add(unavailable("The nodes' measurements", &error)),
    }
    Ok(report.finish(started.elapsed()))
}

/// The state of the cluster before any test sandbox affects it.
struct Survey {
    cluster: Cluster,
    gateways: Gateways,
    problems: Vec<Problem>,
}

impl Survey {
    async fn take(client: &Client, selected: &[String]) -> Result<Survey> {
        let (mut cluster, config) = tokio::try_join!(
            get::<Cluster>(client, "/cluster", STATUS_TIMEOUT),
            get::<GatewayConfig>(client, "/config", STATUS_TIMEOUT)
        )?;
        cluster.nodes.sort_by(|a, b| (&a.region, &a.name).cmp(&(&b.region, &b.name)));
        for name in selected {
            let exists = cluster.nodes.iter().any(|node| is_named(node, name));
            ensure!(exists, "there is no node {name}; see `atoll node list`");
        }
        let (replication, domain, gateways) = tokio::join!(
            get::<ReplicationStatus>(client, "/cluster/replication", STATUS_TIMEOUT),
            get::<ClusterDomain>(client, "/cluster/domain", STATUS_TIMEOUT),
            Gateways::find(client, &cluster, &config)
        );
        let mut problems = assess::status(&cluster);
        match replication {
            Ok(replication) => problems.extend(assess::replication(&replication)),
            Err(error) if error_status(&error) == Some(StatusCode::FORBIDDEN) => {
                bail!(client.error("the check needs an administrator's API key; see `atoll whoami`"))
            }
            Err(error) => problems.push(unavailable("The replication status", &error)),
        }
        match domain {
            Ok(domain) => problems.extend(assess::domain(&domain)),
            Err(error) if is_not_found(&error) => {}
            Err(error) => problems.push(unavailable("The status of the cluster's domain", &error)),
        }
        let (gateways, unreachable) = gateways?;
        problems.extend(unreachable);
        Ok(Survey { cluster, gateways, problems })
    }
}

/// Also returns how far this machine's clock is ahead of the responding node's.
async fn diagnose(client: &Client) -> Result<(ClusterDiagnostics, i64)> {
    let diagnostics: ClusterDiagnostics = get(client, "/cluster/diagnostics", DIAGNOSTICS_TIMEOUT).await?;
    let client_offset_ms = now_ms().wrapping_sub(diagnostics.now.0) as i64;
    Ok((diagnostics, client_offset_ms))
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str, limit: Duration) -> Result<T> {
    match timeout(limit, client.send(Method::GET, path, None)).await {
        Ok(response) => parse(response?),
        Err(_) => Err(client.error(format!("no response to GET {path} within {} s", limit.as_secs()))),
    }
}

fn is_named(node: &ClusterNode, name: &str) -> bool {
    node.name == name || node.id.to_string() == name
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error_status(error) == Some(StatusCode::NOT_FOUND)
}

fn unavailable(subject: &str, error: &anyhow::Error) -> Problem {
    Problem::failure(
        format!("{subject} could not be read: {}", describe(error)),
        "Fix the other failures first, then run the check again.",
    )
}

/// Omits the hints on an API error's further lines, because a problem has its own remedy.
fn describe(error: &anyhow::Error) -> String {
    format!("{error:#}").lines().next().unwrap_or_default().to_owned()
}
