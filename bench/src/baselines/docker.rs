//! The Docker baseline, driven through the CLI or the Engine API. The API avoids starting a client process,
//! so it is the lower bound for any product built on Docker.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::harness::cluster::{Sandbox, send_ok};

const SOCKET: &str = "/var/run/docker.sock";
const TIMEOUT: Duration = Duration::from_secs(60);
const SANDBOX_LABEL: &str = "atoll.sandbox";

/// Fixed limits that nodes apply to every sandbox.
const PIDS: u32 = 2048;
const SHARED_MEMORY_BYTES: u64 = 256 << 20;
const GIB: u64 = 1 << 30;

/// The image and limits of a container that is equivalent to a sandbox.
#[derive(Debug, Clone)]
pub struct ContainerSpec {
    image: String,
    limits: Limits,
}

#[derive(Debug, Clone, Copy)]
struct Limits {
    /// Also the memory-plus-swap limit, which disables swap.
    memory_bytes: u64,
    cpus: u32,
}

impl ContainerSpec {
    pub fn from_sandbox(image: &str, sandbox: &Sandbox) -> ContainerSpec {
        ContainerSpec::new(image, sandbox.cpu, sandbox.memory_gib)
    }

    pub fn new(image: &str, cpus: u32, memory_gib: u32) -> ContainerSpec {
        // Nodes cap CPUs at the host's core count, and Docker rejects higher values.
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        let limits = Limits { memory_bytes: u64::from(memory_gib) * GIB, cpus: cpus.clamp(1, cores) };
        ContainerSpec { image: image.to_owned(), limits }
    }
}

/// Returns a container name that is unique to this process.
pub fn name(suffix: &str) -> String {
    format!("atoll-bench-{}-{suffix}", std::process::id())
}

/// Finds a sandbox's container by its Atoll label.
pub async fn container_of(sandbox_id: &str) -> Result<Option<String>> {
    let filter = format!("label={SANDBOX_LABEL}={sandbox_id}");
    let names = docker(&["ps", "--all", "--filter", &filter, "--format", "{{.Names}}"]).await?;
    Ok(names.lines().next().map(str::to_owned))
}

pub async fn exists(container: &str) -> Result<bool> {
    let filter = format!("name=^/{container}$");
    Ok(!docker(&["ps", "--all", "--filter", &filter, "--format", "{{.Names}}"]).await?.trim().is_empty())
}

/// Returns the host PID of the container's init process.
pub async fn init_pid(container: &str) -> Result<i32> {
    let pid = docker(&["inspect", "--format", "{{.State.Pid}}", container]).await?;
    pid.trim().parse().context("parse a container's pid")
}

pub async fn run_detached(name: &str, spec: &ContainerSpec) -> Result<()> {
    run(name, spec, &[], &["sleep", "infinity"]).await
}

pub const RUNSC_FLAGS: [&str; 2] = ["--runtime", "runsc"];

/// Returns whether `dockerd` has the gVisor runtime configured.
pub async fn has_runsc() -> Result<bool> {
    Ok(docker(&["info", "--format", "{{json .Runtimes}}"]).await?.contains("\"runsc\""))
}

pub async fn run_on_runsc(name: &str, spec: &ContainerSpec) -> Result<()> {
    run(name, spec, &RUNSC_FLAGS, &["sleep", "infinity"]).await
}

/// Runs this binary's HTTP server in a container and returns its address on Docker's default bridge.
pub async fn run_server(name: &str, spec: &ContainerSpec, options: &[&str], port: u16) -> Result<String> {
    let program = std::env::current_exe().context("find this program")?;
    let mount = format!("type=bind,source={},target=/atoll-bench,readonly", program.display());
    let port = port.to_string();
    run(name, spec, &[&["--mount", &mount], options].concat(), &["/atoll-bench", "serve", "--port", &port])
        .await?;
    let address = docker(&["inspect", "--format", "{{.NetworkSettings.IPAddress}}", name]).await?;
    Ok(address.trim().to_owned())
}

async fn run(name: &str, spec: &ContainerSpec, options: &[&str], command: &[&str]) -> Result<()> {
    let limits = spec.limits.as_arguments();
    let mut arguments = vec!["run", "--detach", "--name", name];
    arguments.extend(limits.iter().map(String::as_str));
    arguments.extend(options);
    arguments.push(&spec.image);
    arguments.extend(command);
    docker(&arguments).await.map(drop)
}

pub async fn exec(name: &str) -> Result<()> {
    docker(&["exec", name, "true"]).await.map(drop)
}

pub async fn remove(name: &str) -> Result<()> {
    docker(&["rm", "--force", "--volumes", name]).await.map(drop)
}

pub async fn docker(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("docker");
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output());
    let output = output.await.with_context(|| format!("docker {} timed out", arguments[0]))?;
    let output = output.context("run docker")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "docker {}: {}", arguments.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Limits {
    fn as_arguments(self) -> [String; 5] {
        [
            format!("--memory={}", self.memory_bytes),
            format!("--memory-swap={}", self.memory_bytes),
            format!("--shm-size={SHARED_MEMORY_BYTES}"),
            format!("--pids-limit={PIDS}"),
            format!("--cpus={}", self.cpus),
        ]
    }

    fn as_host_config(self) -> Value {
        json!({
            "Memory": self.memory_bytes,
            "MemorySwap": self.memory_bytes,
            "NanoCpus": u64::from(self.cpus) * 1_000_000_000,
            "PidsLimit": PIDS,
            "ShmSize": SHARED_MEMORY_BYTES,
        })
    }
}

/// A direct client for the Docker Engine API.
pub struct Engine {
    http: reqwest::Client,
}

impl Engine {
    pub fn open() -> Result<Engine> {
        let http = reqwest::Client::builder().unix_socket(SOCKET).timeout(TIMEOUT).no_proxy();
        Ok(Engine { http: http.build().context("build an HTTP client")? })
    }

    pub async fn run_detached(&self, name: &str, spec: &ContainerSpec) -> Result<()> {
        let body = json!({
            "Image": spec.image,
            "Cmd": ["sleep", "infinity"],
            "HostConfig": spec.limits.as_host_config(),
        });
        let path = format!("/containers/create?name={name}");
        self.send(Method::POST, &path, Some(body)).await?;
        self.send(Method::POST, &format!("/containers/{name}/start"), None).await.map(drop)
    }

    /// Runs `true` to completion and checks its exit code, which takes three API calls.
    pub async fn exec(&self, name: &str) -> Result<()> {
        let body = json!({ "AttachStdout": true, "AttachStderr": true, "Cmd": ["true"] });
        let created = self.send(Method::POST, &format!("/containers/{name}/exec"), Some(body)).await?;
        let created: Value = serde_json::from_str(&created)?;
        let exec_id = created["Id"].as_str().context("the response has no exec ID")?;
        let body = json!({ "Detach": false, "Tty": false });
        self.send(Method::POST, &format!("/exec/{exec_id}/start"), Some(body)).await?;
        let status: Value =
            serde_json::from_str(&self.send(Method::GET, &format!("/exec/{exec_id}/json"), None).await?)?;
        ensure!(status["ExitCode"] == 0, "true did not succeed: {status}");
        Ok(())
    }

    async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Result<String> {
        let mut request = self.http.request(method, format!("http://docker{path}"));
        if let Some(body) = body {
            request = request.json(&body);
        }
        send_ok(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_limits_match_the_sandbox() {
        let sandbox = Sandbox { id: String::new(), owner: 0, cpu: 1, memory_gib: 2 };
        let limits = ContainerSpec::from_sandbox("image", &sandbox).limits;

        let arguments = limits.as_arguments();
        let host_config = limits.as_host_config();

        assert_eq!(arguments[..2], ["--memory=2147483648", "--memory-swap=2147483648"]);
        assert_eq!(arguments[3..], ["--pids-limit=2048", "--cpus=1"]);
        assert_eq!(host_config["Memory"], 2_u64 << 30);
        assert_eq!(host_config["NanoCpus"], 1_000_000_000);
    }
}
