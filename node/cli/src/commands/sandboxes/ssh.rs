//! Generates a configuration file that lets the system's ssh and scp connect to a sandbox.
//!
//! The token goes in a file because command lines are visible to all users. Later calls reuse the token,
//! because a sandbox's tokens are limited.

use std::fs::File;
#[cfg(unix)]
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api::percent;
use atoll_api_rest::SshAccessValidationDto;
use atoll_portable::files::{private_dir, write_private};
use reqwest::StatusCode;

use super::ssh_tokens::{self, Kind};
use crate::args::StdioArgs;
use crate::client::responses::GatewayConfig;
use crate::client::{Client, error_status};
use crate::commands::{login, sandboxes};
use crate::terminal;

/// The sandbox's host alias in the configuration file.
pub const HOST: &str = "sandbox";
const TOKEN_TTL_MINUTES: u32 = 24 * 60;
const MAX_FILE_AGE: Duration = Duration::from_secs(TOKEN_TTL_MINUTES as u64 * 60);
/// After this time, OpenSSH tries the host's next address, which under the cluster's domain is another node.
const CONNECT_TIMEOUT_S: u32 = 10;
const USER_PREFIX: &str = "User ";

pub struct SshConfig {
    config: PathBuf,
}

impl SshConfig {
    pub async fn prepare(client: &Client, sandbox: &str) -> Result<SshConfig> {
        let info = sandboxes::find_running(client, sandbox).await?;
        let sandbox_id = info.id.as_str();
        let service: GatewayConfig = client.get("/config").await?;
        let keys: String =
            service.ssh_gateway_host_keys.iter().map(|key| format!("{HOST} {key}\n")).collect();
        ensure!(!keys.is_empty(), "the cluster did not provide an SSH host key");

        let dir = login::config_dir().context("the user has no home directory")?.join("ssh");
        private_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        remove_expired(&dir);
        let (config, known_hosts) = (dir.join(sandbox_id), dir.join(format!("{sandbox_id}.hosts")));
        // Without the lock, two commands could each create a token.
        let lock_file = File::create(dir.join(format!("{sandbox_id}.lock")))?;
        lock_file.lock().context("wait for another command")?;
        let token = match cached_token(client, &config, sandbox_id).await {
            Some(token) => token,
            None => new_token(client, sandbox_id).await?,
        };
        let lines = format!(
            "Host {HOST}\nHostName {}\nPort {}\n{USER_PREFIX}{token}\nHostKeyAlias {HOST}\nUserKnownHostsFile \"{}\"\nStrictHostKeyChecking yes\nConnectTimeout {CONNECT_TIMEOUT_S}\n",
            service.region_ssh_hosts.get(&info.target).unwrap_or(&service.ssh_gateway_host),
            service.ssh_gateway_port,
            known_hosts.display()
        );
        write_private(&known_hosts, keys.as_bytes())
            .and_then(|()| write_private(&config, lines.as_bytes()))
            .with_context(|| format!("write {}", config.display()))?;
        Ok(SshConfig { config })
    }

    /// Replaces this process with `program`, so that it receives signals directly. Returns only on failure.
    #[cfg(unix)]
    pub fn exec(&self, program: &str, options: &[&str], args: &[&str]) -> Result<ExitCode> {
        Err(self.command(program, options, args).exec()).with_context(|| spawn_error(program))
    }

    /// Runs `program` and returns its exit status, because Windows cannot replace a process.
    #[cfg(windows)]
    pub fn exec(&self, program: &str, options: &[&str], args: &[&str]) -> Result<ExitCode> {
        // Ctrl-C reaches every process of the console, and only `program` should act on it.
        let _ignored = tokio::signal::windows::ctrl_c().context("listen for Ctrl-C")?;
        let status = self.command(program, options, args).status().with_context(|| spawn_error(program))?;
        Ok(super::exec::exit_code(status.code().map(i64::from)))
    }

    pub fn command(&self, program: &str, options: &[&str], args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.arg("-F").arg(&self.config).args(options).arg("--").args(args);
        command
    }
}

pub fn spawn_error(program: &str) -> String {
    format!("run {program} (this command needs the OpenSSH client)")
}

/// Returns the ssh options for a remote command, or `None` if the command does not need ssh.
pub fn options(stdio: StdioArgs) -> Option<&'static [&'static str]> {
    if stdio.tty { Some(&["-tt"]) } else { stdio.interactive.then_some(&[]) }
}

/// Creates a concurrent token. At the limit, which jobs with fresh home directories can reach, falls back to an
/// exclusive token.
async fn new_token(client: &Client, sandbox_id: &str) -> Result<String> {
    let create = |kind| ssh_tokens::create(client, sandbox_id, TOKEN_TTL_MINUTES, kind);
    let access = match create(Kind::Concurrent).await {
        Err(error) if error_status(&error) == Some(StatusCode::CONFLICT) => {
            let access = create(Kind::Exclusive).await?;
            terminal::warn(format_args!(
                "the sandbox has too many SSH tokens, so another client may disconnect this one; see `atoll sandbox ssh-token list {sandbox_id}`"
            ));
            access
        }
        created => created?,
    };
    Ok(access.token)
}

/// Returns the token from an earlier call, if it is still valid for this sandbox.
async fn cached_token(client: &Client, config: &Path, sandbox_id: &str) -> Option<String> {
    let contents = std::fs::read_to_string(config).ok()?;
    let token = contents.lines().find_map(|line| line.strip_prefix(USER_PREFIX))?;
    let path = format!("/sandbox/ssh-access/validate?token={}", percent::encode(token));
    let validation: SshAccessValidationDto = client.get(&path).await.ok()?;
    (validation.valid && validation.sandbox_id == sandbox_id).then(|| token.to_owned())
}

fn remove_expired(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified()).ok();
        if modified.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > MAX_FILE_AGE) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}
