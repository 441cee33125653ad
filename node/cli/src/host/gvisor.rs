//! `atoll node install-gvisor`: builds and installs the included gVisor.

use std::path::Path;

use anyhow::{Context, Result};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::deploy_scripts::{self, Files, from_deploy};

const FILES: Files = from_deploy![
    "cache.sh",
    "lib.sh",
    "gvisor.sh",
    "gvisor-seccomp.go",
    "gvisor-stub-filters.go",
    "gvisor-patches/01-compatible-checkpoints.patch",
    "gvisor-patches/02-inode-numbers.patch",
    "gvisor-patches/03-renamed-files.patch",
    "gvisor-patches/04-line-discipline.patch",
    "gvisor-patches/05-job-control.patch",
    "gvisor-patches/06-killable-allocations.patch",
    "gvisor-patches/07-copy-on-write.patch",
    "gvisor-patches/08-overlapping-listeners.patch",
    "gvisor-patches/09-deleted-fifos.patch",
    "gvisor-patches/10-proc-files.patch",
    "gvisor-patches/11-debug-registers.patch",
    "gvisor-patches/12-time-wait.patch",
    "gvisor-patches/13-volume-appends.patch",
    "gvisor-patches/14-volume-locks.patch",
    "gvisor-patches/15-overlay-layers.patch",
];

/// Installs gVisor in `dir`, or by default where a node finds it.
pub async fn install(dir: Option<&Path>, cache_dir: &Path, cancel: &CancellationToken) -> Result<()> {
    let root = tempfile::tempdir().context("create a temporary directory")?;
    // The scripts find each other through the root of a checkout.
    let scripts = root.path().join("deploy");
    deploy_scripts::write(FILES, &scripts).context("write the build scripts")?;
    // The temporary directory may be mounted `noexec`.
    let mut command = Command::new("bash");
    command.arg(scripts.join("gvisor.sh")).args(dir.map(std::path::absolute).transpose()?);
    deploy_scripts::run(&mut command, cache_dir, cancel).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_patches_are_embedded() {
        assert_eq!(deploy_scripts::missing_from(FILES, "gvisor-patches"), [""; 0]);
    }
}
