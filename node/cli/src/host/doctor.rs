//! `atoll doctor`: checks this machine, and reports what is missing and how to fix it, one line each.

mod installation;
mod runtime;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use atoll_common::config::{BucketConfig, Config, Listen, RuntimeConfig, RuntimeKind, base_layout};
use atoll_process::runtimes::LoadDaemon;
use atoll_runtime::Finding;
use atoll_runtime::embedded::gate;
use atoll_runtime::embedded::gvisor::included_runsc;
use atoll_store::bucket::Bucket;
use rustix::fs::StatVfsMountFlags;

use self::runtime::{Report, check_in_process, check_via_runner};
use super::host_ranges::HostRanges;
use crate::args::DoctorArgs;

/// The minimum free space for Raft logs and snapshots.
const MIN_FREE_DISK_GIB: u32 = 1;
/// Smaller UDP buffers limit mesh throughput on fast links.
const MIN_UDP_BUFFER_BYTES: u64 = 2 * 1024 * 1024;

pub async fn run(args: DoctorArgs, daemon: LoadDaemon) -> Result<ExitCode> {
    let config = match &args.config {
        Some(path) => Config::load(path)?,
        None => config_without_node(&args),
    };
    let Report { mut findings, passed } = match args.config {
        Some(_) if has_node(&config) => check_via_runner(&config, daemon).await,
        _ => check_in_process(&config, daemon, Vec::new()).await,
    };
    if args.config.is_some() && config.runtime.kind == RuntimeKind::Docker {
        findings.extend(check_docker(&config));
    }
    findings.extend(match &args.config {
        Some(path) => installation::check(&config, path),
        None => installation::check_installed(),
    });
    findings.extend(check_base_image(&config.runtime));
    if args.config.is_some() {
        findings.extend(check_exposure(&config)?);
    }
    let free_gib = config.free_disk_gib();
    if args.config.is_some() && free_gib < MIN_FREE_DISK_GIB {
        findings.push(Finding::Fault(format!(
            "{} has {free_gib} GiB free, but the Raft log needs at least {MIN_FREE_DISK_GIB} GiB",
            config.data_dir.display()
        )));
    }
    for name in ["rmem_max", "wmem_max"] {
        let bytes = std::fs::read_to_string(format!("/proc/sys/net/core/{name}")).unwrap_or_default();
        if bytes.trim().parse::<u64>().is_ok_and(|bytes| bytes < MIN_UDP_BUFFER_BYTES) {
            findings.push(Finding::Limitation(format!(
                "UDP buffers are small, which slows the mesh on fast links. atoll-node.service raises the limit when \
                 it starts; without that service, set net.core.{name}={MIN_UDP_BUFFER_BYTES} or more in /etc/sysctl.d"
            )));
        }
    }
    if let Some(bucket) = &config.bucket {
        match check_bucket(bucket).await {
            Ok(()) => println!("ok      the bucket {} can be written and read", bucket.name),
            Err(error) => findings.push(Finding::Fault(format!("the bucket {}: {error:#}", bucket.name))),
        }
    }
    if let Some(version) = gvisor_version(&config.runtime) {
        println!("found   {version}");
    }
    if let Some(mode) = image_mode(&config.runtime, &findings) {
        println!("ok      {mode}");
    }
    if tracks_writes(&config.runtime, &findings) {
        println!("ok      saves find changed blocks by write tracking");
    }
    for isolation in passed {
        println!("ok      a test sandbox ({}) started and resolved a name", isolation.name());
    }
    let mut faults = 0;
    for finding in &findings {
        match finding {
            Finding::Fault(line) => {
                faults += 1;
                println!("wrong   {line}");
            }
            Finding::Limitation(line) | Finding::NoLazyImages(line) | Finding::NoWriteTracking(line) => {
                println!("note    {line}")
            }
        }
    }
    if faults > 0 {
        return Ok(ExitCode::FAILURE);
    }
    println!("ok      this machine can run sandboxes");
    Ok(ExitCode::SUCCESS)
}

/// Describes how images are loaded, unless a finding already does or the check has failed.
fn image_mode(config: &RuntimeConfig, findings: &[Finding]) -> Option<&'static str> {
    let is_capable = findings
        .iter()
        .all(|finding| matches!(finding, Finding::Limitation(_) | Finding::NoWriteTracking(_)));
    let mode = if config.has_lazy_images() {
        "images are deduplicated and loaded lazily"
    } else {
        gate::UNSUPPORTED
    };
    is_capable.then_some(mode)
}

/// Returns false if a finding says otherwise, or the check has failed.
fn tracks_writes(config: &RuntimeConfig, findings: &[Finding]) -> bool {
    config.kind != RuntimeKind::Docker
        && !findings.iter().any(|finding| matches!(finding, Finding::Fault(_) | Finding::NoWriteTracking(_)))
}

/// Returns whether the machine has created or joined a cluster. Until then, no runner is expected to respond.
fn has_node(config: &Config) -> bool {
    config.layout().ca_certificate().try_exists().unwrap_or(true)
}

/// Warns about settings that expose the operator's network or credentials.
fn check_exposure(config: &Config) -> Result<Vec<Finding>> {
    let mut warnings = Vec::new();
    // The default is only recorded when the node creates or joins a cluster.
    let is_open_by_default =
        has_node(config) && config.runtime.denied_networks.is_none() && config.denied()?.networks.is_empty();
    if config.runtime.kind == RuntimeKind::Docker {
        warnings.push("Docker sandboxes can reach private networks: add DROP rules to the DOCKER-USER chain");
    } else if is_open_by_default {
        warnings.push("sandboxes can reach private networks: set runtime.denied_networks = [\"private\"]");
    }
    if !config.listen.http.ip().is_loopback() {
        warnings.push(
            "listen.http accepts unencrypted API keys from other machines: remove it and use listen.https",
        );
    }
    Ok(warnings.into_iter().map(|warning| Finding::Limitation(warning.to_owned())).collect())
}

/// Describes the `runsc` that new sandboxes use. The runner's check reports any problems with it.
fn gvisor_version(config: &RuntimeConfig) -> Option<String> {
    let runsc = config.gvisor()?.runsc;
    let stdout = std::process::Command::new(&runsc).arg("--version").output().ok()?.stdout;
    let version = String::from_utf8_lossy(&stdout).lines().next()?.to_owned();
    let origin = runsc_origin(config, &runsc, included_runsc().as_deref());
    Some(format!("gVisor at {}: {version} ({origin})", runsc.display()))
}

fn runsc_origin(config: &RuntimeConfig, runsc: &Path, included: Option<&Path>) -> String {
    let source = if config.runsc.is_some() { "set by runtime.runsc" } else { "found in PATH" };
    match included {
        Some(included) if included == runsc => "included with Atoll".to_owned(),
        Some(included) => format!("{source}, and used instead of {}", included.display()),
        None => source.to_owned(),
    }
}

async fn check_bucket(config: &BucketConfig) -> Result<()> {
    let prefix = format!("doctor-{:08x}", rand::random::<u32>());
    Ok(Bucket::open(config, &prefix)?.check().await?)
}

fn config_without_node(args: &DoctorArgs) -> Config {
    let unused_addr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    let mut runtime = RuntimeConfig {
        kind: args.runtime,
        image: args.image.clone(),
        state_dir: Some(std::env::temp_dir()),
        layers_dir: Some(std::env::temp_dir()),
        seeds: vec![base_layout(&args.cache_dir)],
        ..RuntimeConfig::default()
    };
    // A node on this machine may be using the default network.
    if let Ok(free) = HostRanges::find_free(0) {
        runtime.network = free.network().to_string();
    }
    let region = "none".parse().expect("valid region name");
    let listen = Listen { http: unused_addr, https: None, ssh: unused_addr, mesh: unused_addr };
    Config { runtime, ..Config::new("doctor".into(), region, std::env::temp_dir(), listen) }
}

/// Docker executes the daemon from the data directory, and cannot start a test sandbox that would show this.
fn check_docker(config: &Config) -> Vec<Finding> {
    let mut findings =
        vec![Finding::Limitation("the Docker runtime is checked without a test sandbox".to_owned())];
    let file_system = config.data_dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok());
    if file_system.is_some_and(|stat| stat.f_flag.contains(StatVfsMountFlags::NOEXEC)) {
        findings.push(Finding::Fault(format!(
            "{} is mounted noexec, so Docker cannot start the sandbox daemon from it; move data_dir",
            config.data_dir.display()
        )));
    }
    findings
}

/// Reports a missing base image. The Docker runtime has its own image store and its own check.
fn check_base_image(config: &RuntimeConfig) -> Option<Finding> {
    let exists = config.kind == RuntimeKind::Docker
        || config.seeds.iter().any(|seed| seed.join("index.json").exists());
    (!exists).then(|| {
        let seeds: Vec<String> = config.seeds.iter().map(|seed| seed.display().to_string()).collect();
        Finding::Fault(format!(
            "the default snapshot is missing from {}: install the atoll-base package, run `atoll image make`, or add its directory to runtime.seeds",
            seeds.join(" or ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_active_image_mode_is_reported_once() {
        let lazy = RuntimeConfig { kind: RuntimeKind::Embedded, ..RuntimeConfig::default() };
        let disabled = RuntimeConfig { lazy_images: Some(false), ..RuntimeConfig::default() };
        let fallback = Finding::NoLazyImages("no FUSE".to_owned());

        assert_eq!(image_mode(&lazy, &[]), Some("images are deduplicated and loaded lazily"));
        assert_eq!(image_mode(&disabled, &[]), Some(gate::UNSUPPORTED));
        assert_eq!(image_mode(&lazy, &[fallback]), None);
    }

    #[test]
    fn write_tracking_is_reported_independently_of_the_image_mode() {
        let config = RuntimeConfig { kind: RuntimeKind::Embedded, ..RuntimeConfig::default() };
        let hashing = [Finding::NoWriteTracking("no tracefs".to_owned())];

        assert!(tracks_writes(&config, &[Finding::NoLazyImages("no FUSE".to_owned())]));
        assert!(!tracks_writes(&config, &hashing) && image_mode(&config, &hashing).is_some());
    }

    #[test]
    fn the_origin_of_runsc_is_named() {
        let (own, included) = (Path::new("/opt/runsc"), Path::new("/included/runsc"));
        let unset = RuntimeConfig::default();
        let set = RuntimeConfig { runsc: Some(own.into()), ..RuntimeConfig::default() };

        assert_eq!(runsc_origin(&unset, included, Some(included)), "included with Atoll");
        assert_eq!(
            runsc_origin(&unset, own, Some(included)),
            "found in PATH, and used instead of /included/runsc"
        );
        assert_eq!(runsc_origin(&set, own, None), "set by runtime.runsc");
    }

    #[test]
    fn open_private_networks_and_public_plain_http_cause_warnings() {
        let dir = tempfile::tempdir().unwrap();
        let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd/node.toml");
        let mut config = Config::load(example.as_ref()).unwrap();
        config.data_dir = dir.path().into();
        std::fs::write(config.layout().ca_certificate(), "").unwrap();
        let warnings = |config: &Config| format!("{:?}", check_exposure(config).unwrap());

        assert!(warnings(&config).contains("runtime.denied_networks"));
        config.deny_private_networks_by_default().unwrap();
        assert_eq!(warnings(&config), "[]");
        config.listen.http = "0.0.0.0:9100".parse().unwrap();
        assert!(warnings(&config).contains("listen.http"));
    }
}
