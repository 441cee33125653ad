//! Tests one node with a sandbox, and deletes that sandbox afterwards.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use atoll_api::isolation::{ISOLATION, Isolation};
use atoll_api::percent;
use atoll_api::tokens::SshToken;
use atoll_api_rest::{Cluster, ClusterNode, CreateSandbox, PortPreviewUrl, SandboxState, SshAccessDto};
use futures_util::future::join_all;
use reqwest::{Method, RequestBuilder, Url};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::assess::READ_LOG;
use super::gateway::{Gateway, Gateways};
use super::report::{NodeRow, Problem, Step};
use super::{describe, is_not_found, ssh};
use crate::client::responses::{self, Execution};
use crate::client::{Client, parse};
use crate::commands::sandboxes::{for_each_sandbox, path};

/// The label whose value identifies the sandboxes of one run.
const LABEL: &str = "cluster-check";
/// If this process is killed, the cluster deletes the sandboxes after this time.
const TTL_MINUTES: i64 = 10;
/// A node's first sandbox may have to fetch and unpack the image.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
const DELETE_TIMEOUT: Duration = Duration::from_secs(8);
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);
/// After an interrupt, the time for a create in flight to return the ID that the cleanup needs.
const CREATE_GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const DIR: &str = "/tmp/cluster-check";
const FILE: &str = "run";
const PORT: u16 = 8000;
/// The parent exits once the port is open.
const SERVER: &str = "import http.server as h, os, socketserver as s; \
    server = s.TCPServer(('127.0.0.1', 8000), h.SimpleHTTPRequestHandler); os.fork() or server.serve_forever()";

pub struct NodeTests<'a> {
    client: &'a Client,
    cluster: &'a Cluster,
    gateways: &'a Gateways,
    snapshot: Option<&'a str>,
    deadline: Instant,
    cancel: &'a CancellationToken,
    run_id: String,
    problems: RefCell<Vec<Problem>>,
    /// The number of creates whose sandbox is not known to be deleted.
    undeleted: Cell<usize>,
    has_tried_preview_url: Cell<bool>,
}

/// A running test sandbox.
struct Sandbox<'a> {
    node: &'a ClusterNode,
    id: &'a str,
    toolbox_url: &'a str,
}

impl<'a> NodeTests<'a> {
    pub fn new(
        client: &'a Client,
        cluster: &'a Cluster,
        gateways: &'a Gateways,
        snapshot: Option<&'a str>,
        deadline: Instant,
        cancel: &'a CancellationToken,
    ) -> NodeTests<'a> {
        NodeTests {
            client,
            cluster,
            gateways,
            snapshot,
            deadline,
            cancel,
            run_id: hex::encode(rand::random::<[u8; 8]>()),
            problems: RefCell::default(),
            undeleted: Cell::new(0),
            has_tried_preview_url: Cell::new(false),
        }
    }

    pub async fn run(&self, node: &ClusterNode) -> NodeRow {
        let mut row = NodeRow::new(node);
        if !node.is_ready() || self.cancel.is_cancelled() {
            return row;
        }
        if Instant::now() >= self.deadline {
            self.report(Problem::failure(
                "The time ran out before all nodes were tested",
                "Test the remaining nodes with `atoll cluster check --node NODE`.",
            ));
            return row;
        }
        let id = RefCell::new(None);
        let interrupted = async {
            self.cancel.cancelled().await;
            let created = async {
                while id.borrow().is_none() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let _ = timeout(CREATE_GRACE, created).await;
        };
        self.undeleted.set(self.undeleted.get() + 1);
        tokio::select! {
            () = Box::pin(self.test(node, &mut row, &id)) => {}
            () = interrupted => {}
        }
        if let Some(id) = id.take()
            && timeout(DELETE_TIMEOUT, self.delete(&id)).await.is_ok_and(|deleted| deleted.is_ok())
        {
            self.undeleted.set(self.undeleted.get() - 1);
        }
        row
    }

    /// Deletes the sandboxes whose create or delete had no clear result, and returns all problems.
    pub async fn finish(self) -> Vec<Problem> {
        if self.undeleted.get() > 0
            && let Err(error) = within(Instant::now() + SWEEP_TIMEOUT, self.sweep()).await
        {
            let problem = Problem::failure(
                format!("Test sandboxes may remain: {}", describe(&error)),
                format!(
                    "They expire in {TTL_MINUTES} minutes, or run `atoll sandbox delete --label {LABEL}={}`.",
                    self.run_id
                ),
            );
            // An interrupted check prints no report.
            if self.cancel.is_cancelled() {
                crate::terminal::warn(format_args!("{}. {}", problem.message, problem.remedy));
            }
            self.report(problem);
        }
        self.problems.into_inner()
    }

    async fn test(&self, node: &ClusterNode, row: &mut NodeRow, id: &RefCell<Option<String>>) {
        let name = &node.name;
        let subject = format!("No sandbox starts on {name}");
        let remedy = format!("If the message names no limit or snapshot, the node is at fault. {READ_LOG}");
        let create = async { self.create(node, id).await.map(Some) };
        let Some(info) = self.step(&mut row.create, CREATE_TIMEOUT, &subject, &remedy, create).await else {
            return;
        };
        let sandbox = Sandbox { node, id: &info.id, toolbox_url: &info.toolbox_proxy_url };

        let subject = format!("A command failed in the sandbox on {name}");
        if self
            .step(&mut row.exec, STEP_TIMEOUT, &subject, READ_LOG, self.write_file(&sandbox))
            .await
            .is_none()
        {
            return;
        }
        let gateway = self.gateways.for_sandbox_on(node);
        row.via.clone_from(&gateway.node);
        tokio::join!(
            self.test_preview(&sandbox, gateway, &mut row.preview),
            self.test_ssh(&sandbox, gateway, &mut row.ssh),
            self.test_replica(&sandbox, &mut row.replica)
        );
    }

    /// Times `work` and records its result. `work` returns `None` if the step does not apply.
    async fn step<T>(
        &self,
        step: &mut Step,
        limit: Duration,
        subject: &str,
        remedy: &str,
        work: impl Future<Output = Result<Option<T>>>,
    ) -> Option<T> {
        let started = Instant::now();
        match within(self.deadline.min(started + limit), Box::pin(work)).await {
            Ok(None) => None,
            Ok(Some(value)) => {
                *step = Step::Passed { ms: started.elapsed().as_millis() as u64 };
                Some(value)
            }
            Err(error) => {
                *step = Step::Failed;
                self.report(Problem::failure(format!("{subject}: {}", describe(&error)), remedy));
                None
            }
        }
    }

    fn report(&self, problem: Problem) {
        self.problems.borrow_mut().push(problem);
    }

    async fn create(&self, node: &ClusterNode, id: &RefCell<Option<String>>) -> Result<responses::Sandbox> {
        // The cluster's warnings report a node without the default level. Test the level that it has, if allowed.
        let is_allowed =
            |level: &Isolation| self.cluster.min_isolation.is_some_and(|minimum| minimum <= *level);
        let level = node.isolation.filter(|_| node.lacks(self.cluster.default_isolation)).filter(is_allowed);
        let level = level.map(|level| (ISOLATION.to_owned(), level.name().to_owned()));
        let body = serde_json::to_value(CreateSandbox {
            snapshot: self.snapshot.map(str::to_owned),
            target: Some(node.region.clone()),
            node_id: Some(node.id.to_string()),
            labels: Some([(LABEL.to_owned(), self.run_id.clone())].into_iter().chain(level).collect()),
            ttl_minutes: Some(TTL_MINUTES),
            ..CreateSandbox::default()
        })?;
        let mut info: responses::Sandbox = self.client.post("/sandbox", body).await?;
        let path = path(&info.id, "");
        id.replace(Some(info.id.clone()));
        while !info.state.is(SandboxState::Started) {
            if let Some(reason) = &info.error_reason {
                bail!("{reason}");
            }
            sleep(POLL_INTERVAL).await;
            info = self.client.get(&path).await?;
        }
        Ok(info)
    }

    async fn exec(&self, sandbox: &Sandbox<'_>, command: &str) -> Result<String> {
        let url = format!("{}/{}/process/execute", sandbox.toolbox_url, sandbox.id);
        let result = self.client.send_to(Method::POST, &url, Some(json!({ "command": command }))).await?;
        let Execution { exit_code, result, .. } = parse(result)?;
        let output = result.trim();
        ensure!(exit_code == 0, "exit status {exit_code}: {output}");
        Ok(output.to_owned())
    }

    async fn write_file(&self, sandbox: &Sandbox<'_>) -> Result<Option<()>> {
        let command = format!("mkdir -p {DIR} && cd {DIR} && echo {} > {FILE} && cat {FILE}", self.run_id);
        self.verify(&self.exec(sandbox, &command).await?).map(Some)
    }

    fn verify(&self, contents: &str) -> Result<()> {
        ensure!(contents.contains(&self.run_id), "the response is not the file that the check wrote");
        Ok(())
    }

    async fn test_preview(&self, sandbox: &Sandbox<'_>, gateway: &Gateway, step: &mut Step) {
        let subject = format!("The preview on {} is unreachable through {}", sandbox.node.name, gateway.root);
        let remedy =
            format!("Allow UDP from the other nodes to {}, and read both nodes' logs.", sandbox.node.mesh);
        let (mut setup, prepare) = (Step::Skipped, self.prepare_preview(sandbox));
        let Some(link) = self.step(&mut setup, STEP_TIMEOUT, &subject, &remedy, prepare).await else {
            *step = setup;
            return;
        };
        let url = format!("{}/preview/{}/{PORT}/", gateway.root, sandbox.id);
        let fetch = self.fetch_preview(&gateway.http, &url, &link.token);
        if self.step(step, STEP_TIMEOUT, &subject, &remedy, fetch).await.is_none() {
            return;
        }
        // One sandbox is enough to test the DNS record and the certificate. Only browsers resolve `*.localhost`.
        let host = Url::parse(&link.url).ok().and_then(|url| url.domain().map(str::to_owned));
        if host.is_some_and(|host| !host.ends_with(".localhost")) && !self.has_tried_preview_url.replace(true)
        {
            let subject = format!("The preview URL {} does not work", link.url);
            let remedy =
                "Point the wildcard DNS record at the nodes, and cover it with a certificate. See /docs/tls.";
            let fetch = self.fetch_preview(&self.gateways.http, &link.url, &link.token);
            self.step(&mut setup, STEP_TIMEOUT, &subject, remedy, fetch).await;
        }
    }

    /// Starts a web server. Returns `None` if the image has no Python to run it.
    async fn prepare_preview(&self, sandbox: &Sandbox<'_>) -> Result<Option<PortPreviewUrl>> {
        if self.exec(sandbox, "command -v python3 || true").await?.is_empty() {
            self.report(Problem::warning("Previews were not tested", "Pass a --snapshot that has python3."));
            return Ok(None);
        }
        self.exec(sandbox, &format!("cd {DIR} && python3 -c \"{SERVER}\" </dev/null >/dev/null 2>&1"))
            .await?;
        let path = path(sandbox.id, &format!("/ports/{PORT}/preview-url"));
        parse(self.client.send(Method::GET, &path, None).await?).map(Some)
    }

    async fn fetch_preview(&self, http: &reqwest::Client, url: &str, token: &str) -> Result<Option<()>> {
        let request = http.get(format!("{}/{FILE}", url.trim_end_matches('/')));
        self.verify(&read(request.header("x-daytona-preview-token", token)).await?).map(Some)
    }

    async fn test_ssh(&self, sandbox: &Sandbox<'_>, gateway: &Gateway, step: &mut Step) {
        let subject = format!("SSH to the sandbox on {} failed through {}", sandbox.node.name, gateway.ssh);
        let remedy = format!("Open TCP to {} for clients, and check that node's advertise.ssh.", gateway.ssh);
        let connect = async {
            let path = path(sandbox.id, &format!("/ssh-access?expiresInMinutes={TTL_MINUTES}"));
            let access = self.client.send(Method::POST, &path, None).await?;
            let token: SshToken = parse::<SshAccessDto>(access)?.token.parse()?;
            let command = format!("cat {DIR}/{FILE}");
            let Some(output) = ssh::run(&gateway.ssh, &self.gateways.ssh_host_keys, &token, &command).await?
            else {
                self.report(Problem::warning(
                    "SSH was not tested",
                    "Install the OpenSSH client on this machine.",
                ));
                return Ok(None);
            };
            self.verify(&output).map(Some)
        };
        self.step(step, STEP_TIMEOUT, &subject, &remedy, connect).await;
    }

    /// Takes a checkpoint, and waits until another node has it.
    async fn test_replica(&self, sandbox: &Sandbox<'_>, step: &mut Step) {
        let node = sandbox.node;
        let is_peer =
            |other: &ClusterNode| other.id != node.id && other.region == node.region && other.is_ready();
        if !self.cluster.nodes.iter().any(is_peer) {
            return;
        }
        let replicate = async {
            let mut info: responses::Sandbox =
                parse(self.client.send(Method::POST, &path(sandbox.id, "/backup"), None).await?)?;
            while info.backup_copies.is_none_or(|copies| copies < 2) {
                if let Some(reason) = &info.backup_error_reason {
                    bail!("{reason}");
                }
                if info.backup_state.as_deref() == Some("None") {
                    self.report(Problem::warning(
                        format!(
                            "Node {} takes no restore points, so its sandboxes cannot fail over",
                            node.name
                        ),
                        "Use the embedded or gVisor runtime instead of Docker.",
                    ));
                    return Ok(None);
                }
                sleep(POLL_INTERVAL).await;
                info = self.client.get(&path(sandbox.id, "")).await?;
            }
            Ok(Some(()))
        };
        let subject = format!("A restore point on {} was not replicated", node.name);
        let remedy = "Check the free disk space and the links of the region's nodes. See /docs/durability.";
        self.step(step, STEP_TIMEOUT, &subject, remedy, replicate).await;
    }

    async fn delete(&self, id: &str) -> Result<()> {
        match self.client.send(Method::DELETE, &path(id, ""), None).await {
            Err(error) if !is_not_found(&error) => Err(error),
            _ => Ok(()),
        }
    }

    async fn sweep(&self) -> Result<()> {
        let filter = format!("&labels={}", percent::encode(&json!({ LABEL: self.run_id }).to_string()));
        let mut ids = Vec::new();
        let unreachable = for_each_sandbox(self.client, &filter, |item| {
            ids.push(item.typed.id);
            Ok(())
        })
        .await?;
        join_all(ids.iter().map(|id| self.delete(id))).await.into_iter().collect::<Result<()>>()?;
        unreachable.first().map_or(Ok(()), |region| Err(anyhow!("the region {region} is unreachable")))
    }
}

async fn within<T>(deadline: Instant, work: impl Future<Output = Result<T>>) -> Result<T> {
    let seconds = deadline.saturating_duration_since(Instant::now()).as_secs_f64();
    timeout_at(deadline, work).await.map_err(|_| anyhow!("no result within {seconds:.0} s"))?
}

async fn read(request: RequestBuilder) -> Result<String> {
    let response = request.send().await.map_err(|error| anyhow!("{}", anyhow!(error).root_cause()))?;
    let status = response.status();
    ensure!(status.is_success(), "status {status}");
    response.text().await.context("read the response")
}
