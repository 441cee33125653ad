//! Measures preview throughput through the owner and through another node. The baseline is nginx proxying to
//! the same server in an equivalent container. `wrk` generates the load for both, so our own client does not
//! affect the result.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::json;
use tokio::process::Command;

use crate::Effort;
use crate::baselines::background::{Background, wait_for_listener};
use crate::baselines::docker::ContainerSpec;
use crate::baselines::{docker, ports};
use crate::benchmarks::sandboxes::idle::supervisors;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, Unit};
use crate::harness::process::Process;
use crate::harness::report::Report;

pub const SERVER_PORT: u16 = 8000;
const SLICES: usize = 11;
const SLICE_SECONDS: u64 = 2;
const CONNECTIONS: &str = "64";

pub async fn measure(
    cluster: &Cluster,
    image: &str,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let sandbox = cluster.create(0).await?;
    let spec = ContainerSpec::from_sandbox(image, &sandbox);
    let container = docker::name("server");
    let result = compare(cluster, &sandbox, &container, &spec, work_dir, effort, report).await;
    docker::remove(&container).await?;
    remove(cluster, &sandbox).await?;
    result
}

async fn compare(
    cluster: &Cluster,
    sandbox: &Sandbox,
    container: &str,
    spec: &ContainerSpec,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    start_server(cluster, sandbox).await?;
    let (_nginx, to_container) =
        Route::via_nginx(container, spec, &[], work_dir, preview_host(cluster, sandbox)).await?;
    let routes = [
        Route::via_node(cluster, sandbox.owner, sandbox)?,
        Route::via_node(cluster, cluster.next_node(sandbox.owner), sandbox)?,
        to_container,
    ];
    for (path, size) in [("/", "128 byte"), ("/large", "64 KiB")] {
        let result = measure_interleaved(&routes, path, effort).await?;
        let (nginx_rates, nginx_times) = &result[2];
        for (node, (rates, times)) in ["the owner", "another node"].iter().zip(&result) {
            report.compare(
                &format!("{size} responses through {node}"),
                rates,
                "nginx to a container",
                nginx_rates,
            );
            report.compare("… CPU time per request, all nodes", times, "nginx", nginx_times);
        }
    }
    report.note(format!(
        "Preview: nginx cannot reach a sandbox, so it proxies to the same server in a container with the \
         same image and limits. wrk uses 1 thread and {CONNECTIONS} keep-alive connections over plain \
         HTTP, in {SLICES} alternating runs of {SLICE_SECONDS} s. nginx has one worker per core and reuses \
         upstream connections. All processes, including wrk, share the cores."
    ));
    Ok(())
}

/// Returns the requests per second and the CPU time per request of each route.
pub async fn measure_interleaved(
    routes: &[Route],
    path: &str,
    effort: Effort,
) -> Result<Vec<(Samples, Samples)>> {
    let mut all = vec![(Vec::new(), Vec::new()); routes.len()];
    for slice in 0..=effort.samples(SLICES) {
        for (route, (rates, times)) in routes.iter().zip(&mut all) {
            let before = route.cpu_time()?;
            let rate = route.requests_per_second(path).await?;
            // The first round opens connections and is not counted.
            if slice > 0 {
                rates.push(rate);
                times.push((route.cpu_time()? - before).as_secs_f64() * 1e6 / (rate * SLICE_SECONDS as f64));
            }
        }
    }
    all.into_iter()
        .map(|(rates, times)| Ok((Samples::from_rates(rates)?, Samples::new(times, Unit::Microseconds)?)))
        .collect()
}

fn preview_host(cluster: &Cluster, sandbox: &Sandbox) -> String {
    format!("{SERVER_PORT}-{}.{}", sandbox.id, cluster.preview_domain())
}

/// Makes the sandbox public and runs this binary's HTTP server in it.
pub async fn start_server(cluster: &Cluster, sandbox: &Sandbox) -> Result<()> {
    send_ok(cluster.api(sandbox.owner, Method::POST, &format!("/sandbox/{}/public/true", sandbox.id)))
        .await?;
    let program = std::env::current_exe().context("find this program")?;
    let bytes = tokio::fs::read(&program).await.context("read this program")?;
    let upload = cluster.toolbox(
        sandbox.owner,
        &sandbox.id,
        Method::POST,
        "/files/upload-v2?path=/home/daytona/atoll-bench",
    );
    send_ok(upload.body(bytes)).await.context("upload the server")?;
    cluster.exec(sandbox.owner, &sandbox.id, "chmod +x /home/daytona/atoll-bench").await?;
    let post = |path: &str, body| {
        send_ok(cluster.toolbox(sandbox.owner, &sandbox.id, Method::POST, path).json(&body))
    };
    post("/process/session", json!({ "sessionId": "serve" })).await?;
    let command = format!("/home/daytona/atoll-bench serve --port {SERVER_PORT}");
    let start = json!({ "command": command, "runAsync": true });
    post("/process/session/serve/exec", start).await.context("start the server")?;
    let probe = format!(
        "bash -c 'for i in $(seq 100); do (exec 3<>/dev/tcp/127.0.0.1/{SERVER_PORT}) 2>/dev/null && exit 0; sleep 0.05; \
         done; exit 1'"
    );
    cluster.exec(sandbox.owner, &sandbox.id, &probe).await.context("wait for the server")?;
    Ok(())
}

pub struct Route {
    url: String,
    host: String,
    /// The proxy's processes, for CPU accounting.
    processes: Vec<Process>,
}

impl Route {
    pub fn via_node(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<Route> {
        Ok(Route {
            url: cluster.nodes()[node].http.clone(),
            host: preview_host(cluster, sandbox),
            processes: supervisors(cluster)?,
        })
    }

    /// Starts the server in a new container behind nginx. The caller must remove the container, and keep the
    /// returned `Nginx` alive while using the route.
    pub async fn via_nginx(
        container: &str,
        spec: &ContainerSpec,
        options: &[&str],
        work_dir: &Path,
        host: String,
    ) -> Result<(Nginx, Route)> {
        let address = docker::run_server(container, spec, options, SERVER_PORT).await?;
        wait_for_listener(&address, SERVER_PORT).await?;
        let nginx = Nginx::start(work_dir, &format!("{address}:{SERVER_PORT}")).await?;
        let processes = nginx.server.process()?.children_with("nginx: worker process")?;
        let route = Route { url: nginx.url.clone(), host, processes };
        Ok((nginx, route))
    }

    fn cpu_time(&self) -> Result<Duration> {
        self.processes.iter().map(|process| process.cpu_time()).sum()
    }

    async fn requests_per_second(&self, path: &str) -> Result<f64> {
        let mut command = Command::new("wrk");
        command.args(["--threads", "1", "--connections", CONNECTIONS]);
        command.args(["--duration", &format!("{SLICE_SECONDS}s")]);
        command.args(["--header", &format!("Host: {}", self.host)]).arg(format!("{}{path}", self.url));
        command.stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.context("run wrk (Debian: wrk)")?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "wrk: {}", String::from_utf8_lossy(&output.stderr));
        parse_wrk(&stdout).with_context(|| format!("{}: {stdout}", self.url))
    }
}

/// Parses the request rate. `wrk` includes failed responses in it, so any reported failure is an error.
fn parse_wrk(stdout: &str) -> Result<f64> {
    ensure!(!stdout.contains("Non-2xx") && !stdout.contains("Socket errors"), "some requests failed");
    let rate = stdout.lines().find_map(|line| line.trim().strip_prefix("Requests/sec:"));
    let rate: f64 = rate.context("wrk reported no rate")?.trim().parse().context("parse wrk's rate")?;
    ensure!(rate > 0.0, "no request completed");
    Ok(rate)
}

pub struct Nginx {
    url: String,
    /// Declared before `_dir`, so that nginx stops before its directory is deleted.
    server: Background,
    _dir: tempfile::TempDir,
}

impl Nginx {
    async fn start(work_dir: &Path, upstream: &str) -> Result<Nginx> {
        let dir =
            tempfile::Builder::new().prefix("nginx-").tempdir_in(work_dir).context("create a directory")?;
        let [port] = ports::free()?;
        let config = dir.path().join("nginx.conf");
        std::fs::write(&config, nginx_config(dir.path(), port, upstream)).context("write nginx's config")?;
        let mut command = std::process::Command::new("nginx");
        command.arg("-c").arg(&config).arg("-p").arg(dir.path());
        let server = Background::start(command, "nginx-light", &dir.path().join("nginx.log"))?;
        wait_for_listener("127.0.0.1", port).await?;
        Ok(Nginx { url: format!("http://127.0.0.1:{port}"), server, _dir: dir })
    }
}

fn nginx_config(dir: &Path, port: u16, upstream: &str) -> String {
    let dir = dir.display();
    format!(
        "daemon off;
worker_processes auto;
pid {dir}/nginx.pid;
error_log {dir}/error.log warn;
events {{ worker_connections 1024; }}
http {{
  access_log off;
  client_body_temp_path {dir}/body;
  proxy_temp_path {dir}/proxy;
  fastcgi_temp_path {dir}/fastcgi;
  uwsgi_temp_path {dir}/uwsgi;
  scgi_temp_path {dir}/scgi;
  keepalive_requests 100000000;
  upstream sandbox {{ server {upstream}; keepalive 128; keepalive_requests 100000000; }}
  server {{
    listen 127.0.0.1:{port};
    location / {{
      proxy_pass http://sandbox;
      proxy_http_version 1.1;
      proxy_set_header Connection \"\";
      proxy_set_header Host $host;
    }}
  }}
}}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrk_output_with_failures_is_rejected() {
        let good = "  1200 requests in 1.00s, 150KB read\nRequests/sec:   1199.05\nTransfer/sec: 1KB\n";
        let bad = format!("  Non-2xx or 3xx responses: 7\n{good}");

        assert_eq!(parse_wrk(good).unwrap(), 1199.05);
        assert!(parse_wrk(&bad).is_err() && parse_wrk("").is_err());
    }
}
