//! A way into a sandbox for the system's own ssh and scp. They read it from a file, as everybody on a machine sees a command's words. The sandbox's
//! token stays there for the next call: another one would end the sessions that use it.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_common::files::{private_dir, write_private};
use atoll_common::percent::escaped;
use reqwest::Method;
use serde_json::Value;

use super::login;
use crate::client::{Client, text};

/// What the sandbox is called in the file.
pub const HOST: &str = "sandbox";
const TOKEN_MINUTES: u32 = 24 * 60;
const KEPT: Duration = Duration::from_secs(TOKEN_MINUTES as u64 * 60);
const USER: &str = "User ";

pub struct Way {
    config: PathBuf,
}

impl Way {
    pub async fn into(client: &Client, sandbox: &str) -> Result<Way> {
        let path = format!("/sandbox/{}", escaped(sandbox.as_bytes()));
        let found = client.send(Method::GET, &path, None).await?;
        let sandbox_id = text(&found, "id")?;
        let service = client.send(Method::GET, "/config", None).await?;
        let keys = service["sshGatewayHostKeys"].as_array().context("response has no sshGatewayHostKeys")?;
        let keys: String =
            keys.iter().filter_map(Value::as_str).map(|key| format!("{HOST} {key}\n")).collect();
        ensure!(!keys.is_empty(), "the cluster did not provide an SSH host key");

        let dir = login::dir().context("this user has no home")?.join("ssh");
        private_dir(&dir).with_context(|| format!("make {}", dir.display()))?;
        forget_old(&dir);
        let (config, known_hosts) = (dir.join(sandbox_id), dir.join(format!("{sandbox_id}.hosts")));
        // Two commands that both make a token would end each other's session.
        let alone = File::create(dir.join(format!("{sandbox_id}.lock")))?;
        alone.lock().context("wait for another command")?;
        let token = match valid(client, &config, sandbox_id).await {
            Some(token) => token,
            None => {
                let path = format!("{path}/ssh-access?expiresInMinutes={TOKEN_MINUTES}");
                text(&client.send(Method::POST, &path, None).await?, "token")?.to_owned()
            }
        };
        let lines = format!(
            "Host {HOST}\nHostName {}\nPort {}\n{USER}{token}\nHostKeyAlias {HOST}\nUserKnownHostsFile \"{}\"\nStrictHostKeyChecking yes\n",
            text(&service, "sshGatewayHost")?,
            service["sshGatewayPort"],
            known_hosts.display()
        );
        write_private(&known_hosts, keys.as_bytes())
            .and_then(|()| write_private(&config, lines.as_bytes()))
            .with_context(|| format!("write {}", config.display()))?;
        Ok(Way { config })
    }

    /// Becomes that program, so that signals reach it. Returns only if it cannot be started.
    pub fn become_program(&self, program: &str, options: &[&str], words: &[&str]) -> Result<ExitCode> {
        let mut command = Command::new(program);
        command.arg("-F").arg(&self.config).args(options).arg("--").args(words);
        Err(command.exec()).with_context(|| format!("run {program}"))
    }
}

/// The token of an earlier call, if it still opens this sandbox.
async fn valid(client: &Client, config: &Path, sandbox_id: &str) -> Option<String> {
    let kept = std::fs::read_to_string(config).ok()?;
    let token = kept.lines().find_map(|line| line.strip_prefix(USER))?;
    let path = format!("/sandbox/ssh-access/validate?token={}", escaped(token.as_bytes()));
    let judged = client.send(Method::GET, &path, None).await.ok()?;
    (judged["valid"] == true && judged["sandboxId"] == sandbox_id).then(|| token.to_owned())
}

fn forget_old(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let written = entry.metadata().and_then(|metadata| metadata.modified()).ok();
        if written.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > KEPT) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}
