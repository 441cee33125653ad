//! Generates a configuration file that lets the system's ssh and scp connect to a sandbox.
//!
//! The token goes in a file because command lines are visible to all users. Later calls reuse the token,
//! because creating a new one would close the sessions that use it.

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

/// The sandbox's host alias in the configuration file.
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

        let dir = login::dir().context("the user has no home directory")?.join("ssh");
        private_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        forget_old(&dir);
        let (config, known_hosts) = (dir.join(sandbox_id), dir.join(format!("{sandbox_id}.hosts")));
        // Without the lock, two concurrent commands could revoke each other's tokens.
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

    /// Replaces this process with `program`, so that it receives signals directly. Returns only on failure.
    pub fn become_program(&self, program: &str, options: &[&str], words: &[&str]) -> Result<ExitCode> {
        let mut command = Command::new(program);
        command.arg("-F").arg(&self.config).args(options).arg("--").args(words);
        Err(command.exec()).with_context(|| format!("run {program}"))
    }
}

/// Returns the token from an earlier call, if it is still valid for this sandbox.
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
