//! Builds the in-sandbox daemon as a static binary and tells the compiler where it is, so that one `cargo build`
//! makes the whole product. It has a target folder of its own: cargo would wait for itself in a shared one.
//! Takes the dashboard as `deploy/dashboard.sh` has made it, or else makes it, and makes the manual's pages of `docs/`.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

#[path = "build/dashboard.rs"]
mod dashboard;
#[path = "build/manual.rs"]
mod manual;

/// What a node serves below one address.
struct File {
    path: String,
    media_type: &'static str,
    content: Vec<u8>,
}

fn main() {
    println!("cargo::rerun-if-env-changed=ATOLL_DAEMON_PREBUILT");
    println!("cargo::rerun-if-env-changed=ATOLL_DAEMON_PROFILE");
    let manifest_dir = PathBuf::from(env::var("CARGO_MANIFEST_DIR").expect("cargo sets it"));
    let workspace = manifest_dir.ancestors().nth(2).expect("node/assets is in the workspace").to_owned();
    for input in ["daemon/src", "daemon/Cargo.toml", "api/src", "api/Cargo.toml", "Cargo.lock"] {
        println!("cargo::rerun-if-changed={}", workspace.join(input).display());
    }
    let binary = match env::var_os("ATOLL_DAEMON_PREBUILT") {
        Some(path) => PathBuf::from(path),
        None => build_daemon(&workspace),
    };
    println!("cargo::rustc-env=ATOLL_DAEMON_BINARY={}", binary.display());
    embed("dashboard", dashboard::files(&workspace.join("dashboard")));
    println!("cargo::rerun-if-changed={}", manifest_dir.join("build").display());
    let docs = workspace.join("docs");
    println!("cargo::rerun-if-changed={}", docs.display());
    embed("manual", manual::pages(&docs));
}

/// Writes `NAME.rs`, which has a list of the files, and the files, compressed.
fn embed(name: &str, files: Vec<File>) {
    let out_dir = PathBuf::from(env::var("OUT_DIR").expect("cargo sets it"));
    let mut source = "static FILES: &[File] = &[\n".to_owned();
    for (index, File { path, media_type, content }) in files.into_iter().enumerate() {
        let compressed = out_dir.join(format!("{name}-{index}.gz"));
        let file = fs::File::create(&compressed).expect("write a compressed file");
        let mut encoder = GzEncoder::new(file, Compression::best());
        encoder.write_all(&content).expect("compress");
        encoder.finish().expect("compress");
        writeln!(
            source,
            "File {{ path: {path:?}, media_type: {media_type:?}, gzipped: include_bytes!({compressed:?}) }},"
        )
        .expect("a string takes it");
    }
    source.push_str("];\n");
    fs::write(out_dir.join(format!("{name}.rs")), source).expect("write the list of files");
}

/// A folder beside cargo's own that all profiles share. OUT_DIR is <target>/<profile>/build/<crate>/out.
fn shared_dir(name: &str) -> PathBuf {
    let out_dir = PathBuf::from(env::var("OUT_DIR").expect("cargo sets it"));
    out_dir.ancestors().nth(4).expect("OUT_DIR is four deep").join(name)
}

fn build_daemon(workspace: &Path) -> PathBuf {
    let profile = env::var("ATOLL_DAEMON_PROFILE").unwrap_or_else(|_| {
        let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
        if is_release { "daemon" } else { "daemon-dev" }.to_owned()
    });
    let target_dir = shared_dir("daemon-static");
    let arch = env::var("CARGO_CFG_TARGET_ARCH").expect("cargo sets it");
    let triple = format!("{arch}-unknown-linux-gnu");
    let status = Command::new(env::var("CARGO").expect("cargo sets it"))
        .current_dir(workspace)
        .args([
            "build",
            "--locked",
            "-p",
            "atoll-daemon",
            "--profile",
            &profile,
            "--target",
            &triple,
            "--target-dir",
        ])
        .arg(&target_dir)
        .env("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS", "-C target-feature=+crt-static")
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS", "-C target-feature=+crt-static")
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        // Under clippy these would have the daemon linted instead of built.
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .env_remove("RUSTC_WRAPPER")
        .status()
        .expect("cargo can be run");
    assert!(status.success(), "the in-sandbox daemon did not build");
    target_dir.join(&triple).join(profile).join("atoll-daemon")
}
