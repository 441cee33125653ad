//! Locates the sandbox daemon, and builds it if it must be embedded.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{profile_dir, shared_dir};

/// Sets `ATOLL_DAEMON_BINARY` to the daemon's path, and sets `cfg(embedded_daemon)` if the daemon is
/// embedded.
pub fn configure(workspace: &Path) {
    println!("cargo::rustc-check-cfg=cfg(embedded_daemon)");
    let embedded = binary_to_embed(workspace);
    if embedded.is_some() {
        println!("cargo::rustc-cfg=embedded_daemon");
    }
    let path = embedded.unwrap_or_else(|| profile_dir().join("atoll-daemon"));
    println!("cargo::rustc-env=ATOLL_DAEMON_BINARY={}", path.display());
}

/// Returns `None` for a debug build, which reads the workspace's own build of the daemon at run time.
fn binary_to_embed(workspace: &Path) -> Option<PathBuf> {
    println!("cargo::rerun-if-env-changed=ATOLL_DAEMON_PREBUILT");
    println!("cargo::rerun-if-env-changed=ATOLL_DAEMON_PROFILE");
    if let Some(path) = env::var_os("ATOLL_DAEMON_PREBUILT") {
        return Some(path.into());
    }
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let profile =
        env::var("ATOLL_DAEMON_PROFILE").ok().or_else(|| is_release.then(|| "daemon".to_owned()))?;
    for input in ["daemon/src", "daemon/Cargo.toml", "api/src", "api/Cargo.toml", "edge/linger", "Cargo.lock"]
    {
        println!("cargo::rerun-if-changed={}", workspace.join(input).display());
    }
    Some(build(workspace, &profile))
}

/// Uses a separate target directory, because the calling cargo holds the lock on its own.
fn build(workspace: &Path, profile: &str) -> PathBuf {
    let target_dir = shared_dir("daemon-static");
    let arch = env::var("CARGO_CFG_TARGET_ARCH").expect("set by cargo");
    let triple = format!("{arch}-unknown-linux-gnu");
    let mut flags = "-C target-feature=+crt-static".to_owned();
    if supports_packed_relocations(&triple) {
        // Every daemon reads its relocation table at startup, so a smaller table saves resident memory.
        flags.push_str(" -C link-arg=-Wl,-z,pack-relative-relocs");
    }
    let status = Command::new(env::var("CARGO").expect("set by cargo"))
        .current_dir(workspace)
        .args(["build", "--locked", "-p", "atoll-daemon", "--profile", profile, "--target", &triple])
        .arg("--target-dir")
        .arg(&target_dir)
        .env("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS", &flags)
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS", &flags)
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        // Under clippy, these wrappers would lint the daemon instead of building it.
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .env_remove("RUSTC_WRAPPER")
        .status()
        .expect("cargo can be run");
    assert!(status.success(), "the sandbox daemon did not build");
    target_dir.join(&triple).join(profile).join("atoll-daemon")
}

/// A static executable relocates itself with code from glibc, which ignores packed relocations before 2.36.
/// The version is only known for native builds. On arm64, the daemon is not position-independent.
fn supports_packed_relocations(triple: &str) -> bool {
    triple.starts_with("x86_64-")
        && env::var("HOST").is_ok_and(|host| host == triple)
        && host_glibc_version().is_some_and(|version| version >= (2, 36))
}

fn host_glibc_version() -> Option<(u32, u32)> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut parts = text.trim().strip_prefix("glibc ")?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
