//! A soak test that compresses a busy day of agent activity into an hour. Measures node memory after that
//! hour, and whether it keeps growing.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use reqwest::Method;
use tokio::time::{Instant, sleep_until};

use crate::Effort;
use crate::benchmarks::control_plane::commit::{put_labels, unique_value};
use crate::benchmarks::data_path::preview::{preview_host, start_server};
use crate::benchmarks::data_path::ssh::{Login, token_for};
use crate::harness::cluster::{Cluster, Sandbox, http_client, remove, send_ok};
use crate::harness::measure::Samples;
use crate::harness::process::Process;
use crate::harness::report::{Breakdown, Report};

/// The first six periods make up the hour.
const PERIODS: u32 = 8;
const PERIOD_S: usize = 600;
const AGENTS: u32 = 12;
/// Long enough for a checkpoint to be taken.
const SANDBOX_LIFETIME: Duration = Duration::from_secs(9);
const EXECS: u32 = 5;
const PREVIEWS_PER_EXEC: usize = 20;
const FILE_BYTES: usize = 1 << 20;
const RESTARTED_ONE_IN: usize = 5;

struct Workload<'a> {
    cluster: &'a Cluster,
    /// Serves the previews.
    site: Sandbox,
    browser: reqwest::Client,
    sandboxes: AtomicUsize,
}

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let mut rows = vec![("0".to_owned(), memory(cluster)?)];
    let site = cluster.create(0).await?;
    start_server(cluster, &site).await?;
    let work = &Workload { cluster, site, browser: http_client()?, sandboxes: AtomicUsize::new(0) };
    let (start, period) = (Instant::now(), Duration::from_secs(effort.samples(PERIOD_S) as u64));

    let agents = (0..AGENTS).map(|agent| async move {
        sleep_until(start + SANDBOX_LIFETIME / AGENTS * agent).await;
        while start.elapsed() < period * PERIODS {
            work.run_session().await?;
        }
        anyhow::Ok(())
    });
    let sampler = async {
        for number in 1..=PERIODS {
            sleep_until(start + period * number).await;
            let (minutes, usage) = ((period * number).as_secs() / 60, memory(cluster)?);
            eprintln!("   after {minutes} min: {:.1} MiB", usage[0].median());
            rows.push((minutes.to_string(), usage));
        }
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all(agents), sampler)?;

    let columns = vec!["a node's resident memory".to_owned(), "anonymous memory".to_owned()];
    report.add_breakdown(Breakdown { label: "minutes".to_owned(), columns, rows });
    report.note(format!(
        "Mixed: {AGENTS} clients created {} sandboxes, round-robin across the nodes. Each sandbox lived \
         for {SANDBOX_LIFETIME:?}, with {EXECS} commands, a 1 MiB upload and download, SSH, a label \
         update, a list request, and {PREVIEWS_PER_EXEC} preview requests to another sandbox after each \
         command. One in {RESTARTED_ONE_IN} was restarted. Memory was sampled under load.",
        work.sandboxes.load(Ordering::Relaxed)
    ));
    remove(cluster, &work.site).await
}

fn memory(cluster: &Cluster) -> Result<Vec<Samples>> {
    let nodes = cluster
        .nodes()
        .iter()
        .map(|node| Process::from_pid(node.pid)?.memory())
        .collect::<Result<Vec<_>>>()?;
    Ok(vec![
        Samples::from_mebibytes(nodes.iter().map(|memory| memory.resident).collect())?,
        Samples::from_mebibytes(nodes.iter().map(|memory| memory.anonymous).collect())?,
    ])
}

impl Workload<'_> {
    async fn run_session(&self) -> Result<()> {
        let (cluster, start) = (self.cluster, Instant::now());
        let number = self.sandboxes.fetch_add(1, Ordering::Relaxed);
        let sandbox = cluster.create(number % cluster.nodes().len()).await?;
        let node = cluster.next_node(sandbox.owner);
        self.round_trip_file(node, &sandbox).await?;
        Login::via_node(cluster, node, &token_for(cluster, node, &sandbox).await?)?.run("ls -l").await?;
        put_labels(cluster, node, &sandbox, &unique_value(0, number)).await?;
        send_ok(cluster.api(node, Method::GET, "/sandbox")).await?;
        for step in 1..=EXECS {
            cluster.exec(node, &sandbox.id, "seq 1000 | tee -a numbers").await?;
            self.browse(node).await?;
            sleep_until(start + SANDBOX_LIFETIME / EXECS * step).await;
        }
        if number.is_multiple_of(RESTARTED_ONE_IN) {
            for operation in ["stop", "start"] {
                send_ok(cluster.api(node, Method::POST, &format!("/sandbox/{}/{operation}", sandbox.id)))
                    .await?;
            }
        }
        cluster.delete(&sandbox).await
    }

    async fn round_trip_file(&self, node: usize, sandbox: &Sandbox) -> Result<()> {
        let call = |method, path| self.cluster.toolbox(node, &sandbox.id, method, path);
        let bytes: Vec<u8> = sandbox.id.bytes().cycle().take(FILE_BYTES).collect();
        send_ok(call(Method::POST, "/files/upload-v2?path=file").body(bytes)).await?;
        let downloaded = send_ok(call(Method::GET, "/files/download?path=file")).await?;
        ensure!(downloaded.len() == FILE_BYTES, "received {} bytes", downloaded.len());
        Ok(())
    }

    async fn browse(&self, node: usize) -> Result<()> {
        let (url, host) = (&self.cluster.nodes()[node].http, preview_host(self.cluster, &self.site));
        for path in std::iter::repeat_n("/", PREVIEWS_PER_EXEC - 1).chain(["/large"]) {
            send_ok(self.browser.get(format!("{url}{path}")).header("host", &host)).await?;
        }
        Ok(())
    }
}
