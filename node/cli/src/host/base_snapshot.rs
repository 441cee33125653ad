//! Builds the images of the built-in snapshots. The scripts in `deploy/base` are embedded, so users do not
//! need the source tree.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use atoll_common::config::base_layout;
use rustix::process::geteuid;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::deploy_scripts::{self, Files, from_deploy, run};

/// The script in the `atoll-base` package that installs its image into a cache directory.
const ACTIVATE_PACKAGED: &str = "/usr/lib/atoll-base/activate";
/// Programs that the scripts need and that minimal installations lack, each with its package.
const REQUIRED_PROGRAMS: [(&str, &str); 2] = [("debootstrap", "debootstrap"), ("npm", "npm")];
/// The programs with which debootstrap unpacks packages on a host without dpkg.
const UNPACKERS: [(&str, &str); 3] = [("ar", "binutils"), ("xz", "xz"), ("perl", "perl")];

const FILES: Files = from_deploy![
    "cache.sh",
    "base/build.sh",
    "base/debian.sh",
    "base/desktop.txt",
    "base/docker-debian13.txt",
    "base/docker.txt",
    "base/e2b-desktop.sh",
    "base/e2b-interpreter.txt",
    "base/e2b.sh",
    "base/from-npm.sh",
    "base/layer.sh",
    "base/npm.sh",
    "base/packages.txt",
    "base/rootfs.sh",
    "base/typescript-server.sh",
];

/// Whether a build may reuse an image that lacks recent security updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    Cached,
    Current,
}

/// Ensures that the default snapshot's image is cached, by installing the packaged image or building a new
/// one.
pub async fn ensure_cached(cache_dir: &Path, cancel: &CancellationToken) -> Result<()> {
    let layout = base_layout(cache_dir);
    if layout.join("index.json").exists() {
        return Ok(());
    }
    let result = if Path::new(ACTIVATE_PACKAGED).exists() {
        run(&mut Command::new(ACTIVATE_PACKAGED), cache_dir, cancel).await
    } else {
        build("base", Freshness::Cached, cache_dir, cancel).await
    };
    result.with_context(|| format!("the base snapshot is not at {}", layout.display()))
}

/// Returns whether this process has the privileges and the programs that [`build`] needs.
pub fn can_build() -> bool {
    geteuid().is_root() && install_command(is_in_path).is_none()
}

/// Builds a snapshot's image. `name` is passed to `deploy/base/build.sh`.
pub async fn build(
    name: &str,
    freshness: Freshness,
    cache_dir: &Path,
    cancel: &CancellationToken,
) -> Result<()> {
    ensure!(geteuid().is_root(), "building a snapshot's image requires root; run this command with sudo");
    if let Some(command) = install_command(is_in_path) {
        bail!(
            "building it needs more programs: {command}. Alternatively, install the prebuilt atoll-base package or tarball"
        );
    }
    // Avoid /tmp, which is often mounted `noexec`.
    fs::create_dir_all(cache_dir).with_context(|| format!("create {}", cache_dir.display()))?;
    let scripts = tempfile::Builder::new().prefix("scripts.").tempdir_in(cache_dir)?;
    deploy_scripts::write(FILES, scripts.path()).context("write the build scripts")?;
    eprintln!(
        "building the {name} snapshot in {}; the first build takes several minutes",
        cache_dir.display()
    );
    // Use a new mount namespace, so that debootstrap's mounts are released however it exits.
    let mut command = Command::new("unshare");
    command.arg("--mount").arg(scripts.path().join("base/build.sh"));
    command.args((freshness == Freshness::Current).then_some("--update")).arg(name);
    run(&mut command, cache_dir, cancel).await
}

/// Returns the command that installs the programs that the build needs and the host lacks.
fn install_command(has: impl Fn(&str) -> bool) -> Option<String> {
    let unpackers = UNPACKERS.into_iter().filter(|_| !has("dpkg-deb"));
    let required = REQUIRED_PROGRAMS.into_iter().chain(unpackers);
    let missing: Vec<&str> =
        required.filter(|(program, _)| !has(program)).map(|(_, package)| package).collect();
    let installer = if has("dnf") { "dnf" } else { "apt-get" };
    (!missing.is_empty()).then(|| format!("{installer} install {}", missing.join(" ")))
}

fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_programs_are_named_for_the_hosts_package_manager() {
        let command = |programs: &[&str]| install_command(|program| programs.contains(&program));

        assert_eq!(command(&["dpkg-deb", "npm"]).unwrap(), "apt-get install debootstrap");
        assert_eq!(command(&["dnf", "xz", "perl"]).unwrap(), "dnf install debootstrap npm binutils");
        assert_eq!(command(&["dnf", "debootstrap", "npm", "ar", "xz", "perl"]), None);
    }

    #[test]
    fn an_update_replaces_an_old_image_and_keeps_its_blobs() {
        let dir = tempfile::tempdir().unwrap();
        deploy_scripts::write(FILES, dir.path()).unwrap();
        // Each root file system is a tar that differs from the others, which takes no time to build.
        fs::write(dir.path().join("base/rootfs.sh"), "#!/bin/sh\necho \"$2\" >\"$2\"\n").unwrap();
        let cache = dir.path().join("cache");
        let blobs_after = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-ec", script]).current_dir(dir.path());
            let output =
                shell.env("ATOLL_CACHE_DIR", &cache).env("ATOLL_BASE_DOCKER", "skip").output().unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
            fs::read_dir(base_layout(&cache).join("blobs/sha256")).unwrap().count()
        };

        assert_eq!(blobs_after("base/build.sh; base/build.sh --update"), 3);
        assert_eq!(blobs_after("touch -d '2 days ago' cache/base/*.tar; base/build.sh"), 3);
        assert_eq!(blobs_after("touch cache/base/atoll-base.hold; base/build.sh --update"), 3);
        assert_eq!(blobs_after("rm cache/base/atoll-base.hold; base/build.sh"), 6);
    }

    #[test]
    fn all_deploy_base_files_are_embedded() {
        assert_eq!(deploy_scripts::missing_from(FILES, "base"), [""; 0]);
    }
}
