//! A local three-member etcd cluster, used as the commit baseline. Requests go through its HTTP/JSON gateway,
//! so that both systems use the same client. Dropping the cluster stops the members and deletes their data.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::baselines::background::Background;
use crate::baselines::ports;
use crate::harness::cluster::{http_client, send_ok};
use crate::harness::process::Process;

const MEMBERS: usize = 3;
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct Etcd {
    http: reqwest::Client,
    urls: Vec<String>,
    pub leader: usize,
    /// Declared before `_dir`, so that the members stop before their data is deleted.
    members: Vec<Background>,
    _dir: tempfile::TempDir,
}

impl Etcd {
    pub async fn start(work_dir: &Path) -> Result<Etcd> {
        let dir =
            tempfile::Builder::new().prefix("etcd-").tempdir_in(work_dir).context("create a directory")?;
        let ports: [u16; MEMBERS * 2] = ports::free()?;
        let (client_ports, peer_ports) = ports.split_at(MEMBERS);
        let peer_url = |member: usize| format!("http://127.0.0.1:{}", peer_ports[member]);
        let urls: Vec<String> = client_ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let initial_cluster: Vec<String> =
            (0..MEMBERS).map(|member| format!("m{member}={}", peer_url(member))).collect();
        let mut members = Vec::new();
        for (member, url) in urls.iter().enumerate() {
            let mut command = Command::new("etcd");
            command.arg("--name").arg(format!("m{member}"));
            command.arg("--data-dir").arg(dir.path().join(format!("m{member}")));
            command.args(["--listen-client-urls", url, "--advertise-client-urls", url]);
            command.args(["--listen-peer-urls", &peer_url(member)]);
            command.args(["--initial-advertise-peer-urls", &peer_url(member)]);
            command.args(["--initial-cluster", &initial_cluster.join(","), "--initial-cluster-state", "new"]);
            command.args(["--initial-cluster-token", "atoll-bench", "--logger", "zap"]);
            let log = dir.path().join(format!("m{member}.log"));
            members.push(Background::start(command, "etcd-server", &log)?);
        }
        let mut etcd = Etcd { http: http_client()?, urls, leader: 0, members, _dir: dir };
        etcd.leader = etcd.wait_for_leader().await?;
        Ok(etcd)
    }

    pub fn processes(&self) -> Result<Vec<Process>> {
        self.members.iter().map(Background::process).collect()
    }

    pub fn members(&self) -> usize {
        MEMBERS
    }

    pub fn follower(&self) -> usize {
        (self.leader + 1) % MEMBERS
    }

    pub async fn put(&self, member: usize, key: &str, value: &str) -> Result<()> {
        let encoded = |text: &str| BASE64_STANDARD.encode(text);
        let body = json!({ "key": encoded(key), "value": encoded(value) });
        let url = format!("{}/v3/kv/put", self.urls[member]);
        send_ok(self.http.post(url).json(&body)).await.map(drop)
    }

    /// Waits until all members agree on a leader and returns its index.
    async fn wait_for_leader(&self) -> Result<usize> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let mut ids = Vec::new();
            let mut leaders = Vec::new();
            for url in &self.urls {
                let request = self.http.post(format!("{url}/v3/maintenance/status")).body("{}");
                let Ok(status) = send_ok(request).await else { break };
                let status: Value = serde_json::from_str(&status)?;
                ids.push(status["header"]["member_id"].as_str().unwrap_or_default().to_owned());
                leaders.push(status["leader"].as_str().unwrap_or_default().to_owned());
            }
            let agreed = leaders.len() == MEMBERS && leaders.iter().all(|leader| *leader == leaders[0]);
            if let Some(leader) = ids.iter().position(|id| agreed && *id == leaders[0]) {
                return Ok(leader);
            }
            ensure!(Instant::now() < deadline, "etcd has no leader within {READY_TIMEOUT:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
