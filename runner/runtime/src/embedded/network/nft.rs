//! Runs the program `nft` with whole scripts. The kernel applies each as one transaction, or not at all.

use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::runtime::RuntimeError;

const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Services often start with a path that lacks sbin.
pub(super) const PROGRAM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(super) async fn apply(script: &str) -> Result<(), RuntimeError> {
    let output = call(&["-f", "-"], script).await?;
    output.status.success().then_some(()).ok_or_else(|| rules_error(&output))
}

/// Whether the kernel would accept the script. Changes nothing.
pub(super) async fn probe(script: &str) -> Result<(), RuntimeError> {
    let output = call(&["-c", "-f", "-"], script).await?;
    output.status.success().then_some(()).ok_or_else(|| rules_error(&output))
}

/// The output of `nft list`; `None` if there is no such object.
pub(super) async fn list(object: &[&str]) -> Result<Option<Value>, RuntimeError> {
    let arguments: Vec<&str> = ["-j", "list"].iter().chain(object).copied().collect();
    let output = call(&arguments, "").await?;
    if !output.status.success() {
        return match String::from_utf8_lossy(&output.stderr).contains("No such file or directory") {
            true => Ok(None),
            false => Err(rules_error(&output)),
        };
    }
    let parsed = serde_json::from_slice(&output.stdout);
    parsed.map(Some).map_err(|error| RuntimeError::Host(format!("nft returned invalid JSON: {error}")))
}

async fn call(arguments: &[&str], script: &str) -> Result<Output, RuntimeError> {
    let run = async {
        let mut child = Command::new("nft")
            .args(arguments)
            .env("PATH", PROGRAM_PATH)
            // We parse the error messages.
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let stdin = child.stdin.take();
        let written = async {
            match stdin {
                Some(mut stdin) => stdin.write_all(script.as_bytes()).await,
                None => Ok(()),
            }
        };
        // `nft` may exit before reading all input. Its error is more useful than our EPIPE.
        let (_, output) = tokio::join!(written, child.wait_with_output());
        output
    };
    tokio::time::timeout(CALL_TIMEOUT, run).await.map_err(|_| RuntimeError::TimedOut("nft".into()))?.map_err(
        |error: std::io::Error| {
            RuntimeError::Host(format!(
                "cannot run nft, which isolates sandboxes from the host and each other: {error}; install \
                 the package nftables"
            ))
        },
    )
}

fn rules_error(output: &Output) -> RuntimeError {
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The first line is the error; the others repeat the script.
    let first = stderr.lines().next().unwrap_or_default().trim();
    RuntimeError::Host(format!(
        "nft rejected the sandbox isolation rules: {first}; run as root on a kernel with nf_tables and its \
         fib, ct, nat and reject expressions"
    ))
}
