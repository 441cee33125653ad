//! Runs scripts from `deploy/` that are embedded in the binary, so that users do not need the source tree.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

/// The paths of files below `deploy/`, with their contents.
pub(super) type Files = &'static [(&'static str, &'static str)];

macro_rules! from_deploy {
    ($($path:literal),* $(,)?) => { &[$(($path, include_str!(concat!("../../../../deploy/", $path)))),*] };
}
pub(super) use from_deploy;

pub(super) fn write(files: Files, dir: &Path) -> std::io::Result<()> {
    for (path, text) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap_or(dir))?;
        fs::write(&path, text)?;
        fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Runs a script with its output redirected to stderr, because stdout is reserved for this command's results.
pub(super) async fn run(command: &mut Command, cache_dir: &Path, cancel: &CancellationToken) -> Result<()> {
    command.env("ATOLL_CACHE_DIR", std::path::absolute(cache_dir)?);
    command.stdin(Stdio::null()).stdout(std::io::stderr()).process_group(0);
    let mut child = command.spawn().context("start the build script")?;
    let group = child.id().and_then(|id| Pid::from_raw(id as i32)).context("the build script has no PID")?;
    let Some(status) = cancel.run_until_cancelled(child.wait()).await else {
        let _ = kill_process_group(group, Signal::TERM);
        child.wait().await?;
        bail!("the build was interrupted");
    };
    let status = status?;
    ensure!(status.success(), "the build script failed with {status}; see its output above");
    Ok(())
}

/// Returns the files of a directory below `deploy/` that `files` lacks.
#[cfg(test)]
pub(super) fn missing_from(files: Files, dir: &str) -> Vec<String> {
    let entries = fs::read_dir(format!("{}/../../deploy/{dir}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let paths = entries.map(|entry| format!("{dir}/{}", entry.unwrap().file_name().display()));
    paths.filter(|path| files.iter().all(|(embedded, _)| embedded != path)).collect()
}
