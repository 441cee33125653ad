//! Runs the operator's DNS hook as `HOOK add|remove NAME VALUE`, without a shell. The hook exits once the
//! record is publicly visible.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tracing::warn;

const HOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum amount of the hook's stderr to include in an error.
const MAX_STDERR_BYTES: u64 = 2048;

pub struct DnsHook {
    program: PathBuf,
    /// The name and value of each record added so far.
    records: Vec<(String, String)>,
}

impl DnsHook {
    pub fn new(program: &Path) -> DnsHook {
        DnsHook { program: program.to_owned(), records: Vec::new() }
    }

    /// Adds the challenge record for `name`. A domain and its wildcard (`*.`) use two records with the same
    /// name.
    pub async fn add(&mut self, name: &str, value: &str) -> Result<()> {
        let record = (format!("_acme-challenge.{}", name.trim_start_matches("*.")), value.to_owned());
        // Track the record first, because a failed hook may still have created it.
        self.records.push(record.clone());
        self.run("add", &record).await
    }

    pub async fn remove_all(self) {
        for record in &self.records {
            if let Err(error) = self.run("remove", record).await {
                warn!(error = format!("{error:#}"), "cannot remove an ACME challenge record from DNS");
            }
        }
    }

    async fn run(&self, action: &str, (name, value): &(String, String)) -> Result<()> {
        let program = self.program.display();
        let mut hook = Command::new(&self.program)
            .args([action, name, value])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("run {program}"))?;
        let stderr = hook.stderr.take().context("the hook's stderr is not piped")?;
        let finished = async { tokio::join!(hook.wait(), read_stderr(stderr)) };
        let (status, output) = tokio::time::timeout(HOOK_TIMEOUT, finished).await.with_context(|| {
            format!("{program} {action} {name} has not returned in {} s", HOOK_TIMEOUT.as_secs())
        })?;
        let status = status.with_context(|| format!("wait for {program}"))?;
        if !status.success() {
            bail!("{program} {action} {name} failed ({status}): {}", output.trim());
        }
        Ok(())
    }
}

/// Returns the start of `stderr`. Drains the rest so that the hook never blocks on a full pipe.
async fn read_stderr(mut stderr: impl AsyncRead + Unpin) -> String {
    let mut output = Vec::new();
    let _ = (&mut stderr).take(MAX_STDERR_BYTES).read_to_end(&mut output).await;
    let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&output).into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn hook(dir: &Path, script: &str) -> DnsHook {
        let path = dir.join("hook");
        // Write under a temporary name, because a file that is open for writing cannot be executed.
        std::fs::write(dir.join("new"), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(dir.join("new"), std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::rename(dir.join("new"), &path).unwrap();
        DnsHook::new(&path)
    }

    #[tokio::test]
    async fn wildcard_shares_record_name_and_all_records_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let mut hook = hook(dir.path(), &format!("echo \"$@\" >> {}", log.display()));

        hook.add("a.example", "v1").await.unwrap();
        hook.add("*.a.example", "v2; rm -rf $HOME").await.unwrap();
        hook.remove_all().await;

        let record = "_acme-challenge.a.example";
        let expected = [format!("{record} v1"), format!("{record} v2; rm -rf $HOME")];
        let lines = ["add", "remove"]
            .map(|action| expected.each_ref().map(|line| format!("{action} {line}\n")).concat());
        assert_eq!(std::fs::read_to_string(log).unwrap(), lines.concat());
    }

    #[tokio::test]
    async fn hook_failure_includes_truncated_stderr() {
        let dir = tempfile::tempdir().unwrap();
        let mut hook =
            hook(dir.path(), "echo no such zone >&2; head -c 300000 /dev/zero | tr '\\0' x >&2; exit 3");

        let error = hook.add("a.example", "v").await.unwrap_err().to_string();

        assert!(error.contains("no such zone") && error.contains("exit status: 3"), "{error}");
        assert!(error.len() < 3000);
        assert!(DnsHook::new(Path::new("/no/such")).add("a.example", "v").await.is_err());
    }
}
