//! Measures `ssh … true` from connect to exit, through the owner and through another node. The baseline is
//! OpenSSH's `sshd` on the host.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::Value;
use tokio::process::Command;

use crate::Effort;
use crate::baselines::background::{Background, wait_for_listener};
use crate::baselines::ports;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const ROUNDS: usize = 30;
const DOWNLOADS: usize = 7;
const WARM_UPS: usize = 2;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn measure(cluster: &Cluster, work_dir: &Path, effort: Effort, report: &mut Report) -> Result<()> {
    let sshd = Sshd::start(work_dir).await?;
    let sandbox = cluster.create(0).await?;
    let token = token_for(cluster, sandbox.owner, &sandbox).await?;
    let by_owner = Login::via_node(cluster, sandbox.owner, &token)?;
    let by_other = Login::via_node(cluster, cluster.next_node(sandbox.owner), &token)?;

    let (mut owner, mut other, mut reference) = (vec![], vec![], vec![]);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let cases = [(&by_owner, &mut owner), (&sshd.login, &mut reference), (&by_other, &mut other)];
        for (login, samples) in cases {
            let (elapsed, ()) = timed(login.run("true")).await?;
            if round >= WARM_UPS {
                samples.push(elapsed);
            }
        }
    }
    let mut downloads = [const { Vec::new() }; 3];
    for _ in 0..effort.samples(DOWNLOADS) {
        for (login, rates) in [&by_owner, &by_other, &sshd.login].into_iter().zip(&mut downloads) {
            let (elapsed, ()) = timed(login.run("head -c 200000000 /dev/zero")).await?;
            rates.push(200.0 / elapsed.as_secs_f64());
        }
    }
    remove(cluster, &sandbox).await?;

    let reference = Samples::from_latencies(reference)?;
    let name = "sshd on the host";
    report.compare(
        "ssh connect + `true`, through the owner",
        &Samples::from_latencies(owner)?,
        name,
        &reference,
    );
    report.compare(
        "ssh connect + `true`, through another node",
        &Samples::from_latencies(other)?,
        name,
        &reference,
    );
    let [owner, other, reference] = downloads.map(Samples::from_rates);
    let reference = reference?;
    report.compare("200 MB of output through the owner, in MB", &owner?, name, &reference);
    report.compare("200 MB of output through another node, in MB", &other?, name, &reference);
    report.note(
        "SSH: each sample times an OpenSSH client process from start to exit. The reference is a temporary \
         sshd with an Ed25519 key and no PAM, which runs `true` on the host, not in a container.",
    );
    Ok(())
}

/// Creates an SSH token, which replaces the previous one.
async fn token_for(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<String> {
    let issue = cluster.api(node, Method::POST, &format!("/sandbox/{}/ssh-access", sandbox.id));
    let access: Value = serde_json::from_str(&send_ok(issue).await?)?;
    Ok(access["token"].as_str().context("the response has no token")?.to_owned())
}

struct Login {
    port: String,
    destination: String,
    key: Option<String>,
}

impl Login {
    fn via_node(cluster: &Cluster, node: usize, token: &str) -> Result<Login> {
        let (host, port) = cluster.nodes()[node].ssh.rsplit_once(':').context("an SSH address has a port")?;
        Ok(Login { port: port.to_owned(), destination: format!("{token}@{host}"), key: None })
    }

    async fn run(&self, program: &str) -> Result<()> {
        let mut command = Command::new("ssh");
        command.args(["-F", "none", "-p", &self.port]);
        for option in
            ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "BatchMode=yes"]
        {
            command.args(["-o", option]);
        }
        if let Some(key) = &self.key {
            command.args(["-o", "IdentitiesOnly=yes", "-i", key]);
        }
        command
            .args([&self.destination, program])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let output =
            tokio::time::timeout(COMMAND_TIMEOUT, command.spawn().context("start ssh")?.wait_with_output())
                .await
                .context("ssh timed out")?;
        let output = output.context("run ssh")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "ssh on port {}: {}", self.port, stderr.trim());
        Ok(())
    }
}

struct Sshd {
    login: Login,
    /// Declared before `_dir`, so that `sshd` stops before its directory is deleted.
    _server: Background,
    _dir: tempfile::TempDir,
}

impl Sshd {
    async fn start(work_dir: &Path) -> Result<Sshd> {
        let dir =
            tempfile::Builder::new().prefix("sshd-").tempdir_in(work_dir).context("create a directory")?;
        let path = |name: &str| dir.path().join(name).display().to_string();
        let (host_key, user_key) = (path("host_key"), path("user_key"));
        for key in [&host_key, &user_key] {
            let keygen =
                Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", key]).status();
            ensure!(keygen.await.context("run ssh-keygen")?.success(), "ssh-keygen failed");
        }
        let [port] = ports::free()?;
        let config = path("sshd_config");
        // Debian's bash sources ~/.bashrc in top-level SSH sessions. Setting SHLVL keeps that out of the
        // measurement.
        let text = format!(
            "SetEnv SHLVL=2\nListenAddress 127.0.0.1:{port}\nHostKey {host_key}\nAuthorizedKeysFile {user_key}.pub\nPidFile none\n\
             UsePAM no\nStrictModes no\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n\
             PermitRootLogin prohibit-password\nMaxStartups 100\n"
        );
        std::fs::write(&config, text).context("write sshd's config")?;
        // sshd's privilege separation directory, which Debian normally creates when the service starts.
        std::fs::create_dir_all("/run/sshd").context("make /run/sshd")?;
        let mut command = std::process::Command::new("/usr/sbin/sshd");
        command.args(["-D", "-e", "-f", &config]);
        let server = Background::start(command, "openssh-server", &dir.path().join("sshd.log"))?;
        wait_for_listener("127.0.0.1", port).await?;
        let user = std::env::var("USER").unwrap_or_else(|_| "root".to_owned());
        let login =
            Login { port: port.to_string(), destination: format!("{user}@127.0.0.1"), key: Some(user_key) };
        Ok(Sshd { login, _server: server, _dir: dir })
    }
}
