//! `atoll dev`: runs a temporary cluster on this machine, with separate processes for each node. External
//! tools rely on the exact format of the ready file.
//!
//! Startup prepares the base snapshot and the configurations, starts the runners, and bootstraps and starts
//! n1. The other nodes then join concurrently. The ready file is written once the voters have settled.
//!
//! On SIGTERM, `dev` stops every node (including manually restarted ones), removes all sandboxes, stops the
//! runners, and deletes the data directory if it is temporary. If `dev` is killed, its children exit on their
//! own and remove the sandboxes.

mod member;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::NodeId;
use atoll_api::isolation::Isolation;
use atoll_certs::identity::NodeIdentity;
use atoll_cluster::membership::bootstrap;
use atoll_common::config::{RuntimeConfig, RuntimeKind, default_image};
use atoll_process::runtimes::LoadDaemon;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::args::{ApiArgs, DevArgs};
use crate::client::Client;
use crate::commands::login;
use crate::host::host_ranges::{HostRanges, UID_RANGES};
use crate::host::{base_snapshot, isolation, readiness};
use crate::terminal;
use member::Member;

/// Each node needs its own range of sandbox UIDs.
const MAX_NODES: usize = UID_RANGES as usize;
/// Nodes join in groups of this size, so that a large cluster does not overload the machine while it starts.
const CONCURRENT_JOINS: usize = 8;
const PORTS_PER_NODE: u16 = 10;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The lifetime of the token in the ready file's join command.
const JOIN_TTL_S: u64 = 24 * 3600;
const JOIN_USES: u32 = 100;

#[derive(Debug, Serialize)]
struct Ready<'a> {
    api_key: &'a str,
    organization_id: String,
    default_snapshot: String,
    preview_domain: String,
    ca_cert: PathBuf,
    join_command: Vec<String>,
    nodes: Vec<ReadyNode>,
}

#[derive(Debug, Serialize)]
struct ReadyNode {
    id: NodeId,
    name: String,
    region: String,
    pid: u32,
    http: String,
    https: Option<String>,
    ssh: String,
    mesh: String,
    data_dir: PathBuf,
    restart_command: Vec<String>,
}

pub async fn run(args: DevArgs, daemon: LoadDaemon, cancel: CancellationToken) -> Result<()> {
    ensure!((1..=MAX_NODES).contains(&args.nodes), "--nodes must be 1 to {MAX_NODES}");
    ensure!(!args.regions.is_empty(), "--regions needs at least one name");
    let last_port = u32::from(args.base_port) + args.nodes as u32 * u32::from(PORTS_PER_NODE);
    ensure!(last_port <= u32::from(u16::MAX), "--base-port is too high for {} nodes", args.nodes);
    let kind = args.runtime.unwrap_or_default();
    if cluster_level(&args) == Isolation::Gvisor {
        isolation::require_gvisor(&RuntimeConfig { kind, ..RuntimeConfig::default() }, "--runtime embedded")?;
    }

    let (root, _temporary) = data_dir(&args)?;
    if let Some(path) = &args.ready_file {
        remove_stale_ready_file(path)?;
    }
    // Docker has its own image store, and a non-default image may come from a registry.
    if kind != RuntimeKind::Docker && args.image == default_image() {
        base_snapshot::ensure_cached(&args.cache_dir, &cancel).await?;
    }
    let mut nodes = configure(&args, &root)?;
    let mut is_ready = false;
    let outcome = serve(&args, &mut nodes, &cancel, &mut is_ready).await;
    let cleanup = tear_down(&mut nodes, args.ready_file.as_deref().filter(|_| is_ready), daemon).await;
    match (outcome, cleanup) {
        (Err(error), Err(cleanup_error)) => bail!("{error:#}; cleanup also failed: {cleanup_error:#}"),
        (outcome, cleanup) => outcome.and(cleanup),
    }
}

fn cluster_level(args: &DevArgs) -> Isolation {
    args.isolation.unwrap_or(match args.runtime {
        None | Some(RuntimeKind::Gvisor) => Isolation::Gvisor,
        Some(RuntimeKind::Embedded | RuntimeKind::Docker) => Isolation::SharedKernel,
        // These nodes run every sandbox in a virtual machine, but offer that level only once a test guest has booted.
        Some(RuntimeKind::Vm) => Isolation::SharedKernel,
    })
}

/// Starts the cluster and runs it until cancelled. The caller tears down `nodes`.
async fn serve(
    args: &DevArgs,
    nodes: &mut [Member],
    cancel: &CancellationToken,
    is_ready: &mut bool,
) -> Result<()> {
    let start = Instant::now();
    for node in nodes.iter_mut() {
        node.start_runner()?;
    }
    let bootstrapped =
        bootstrap::init_cluster(&nodes[0].config, bootstrap::PrivateNetworks::Open, cluster_level(args))
            .context("bootstrap the cluster")?;
    let api = |node: &Member| ApiArgs {
        api_url: Some(format!("http://{}/api", node.config.listen.http)),
        api_key: Some(bootstrapped.api_key.reveal().to_owned()),
        ca_cert: None,
        profile: None,
    };
    nodes[0].start_node(&[], None)?;
    let first = Client::new(&api(&nodes[0]))?;
    wait_until_ready(&mut nodes[..1], cancel).await?;
    let token = first.join_token(JOIN_TTL_S, JOIN_USES).await.context("create a join token")?;
    let peer = nodes[0].config.addresses().mesh;
    for group in nodes[1..].chunks_mut(CONCURRENT_JOINS) {
        for node in group.iter_mut() {
            let region = node.config.region.to_string();
            node.start_node(&["--peer", &peer, "--region", &region], Some(&token))?;
        }
        wait_until_ready(group, cancel).await?;
    }
    wait_until_ready(nodes, cancel).await?;
    wait_for_voters(&first, nodes, cancel).await?;

    let ready = Ready {
        api_key: bootstrapped.api_key.reveal(),
        organization_id: bootstrapped.organization_id.to_string(),
        default_snapshot: nodes[0].config.default_snapshot.clone(),
        preview_domain: nodes[0].config.preview_domain.clone(),
        ca_cert: nodes[0].config.layout().ca_certificate(),
        join_command: vec![
            current_exe()?.display().to_string(),
            "node".into(),
            "join".into(),
            "--peer".into(),
            peer,
            "--token".into(),
            token,
            "--region".into(),
            nodes[0].config.region.to_string(),
            "--runtime".into(),
            nodes[0].config.runtime.kind.to_string(),
            "--image".into(),
            args.image.clone(),
            "--cache-dir".into(),
            std::path::absolute(&args.cache_dir)?.display().to_string(),
            // `dev` starts no runner for a node that joins later.
            "--with-runner".into(),
        ],
        nodes: nodes.iter().map(ready_node).collect::<Result<_>>()?,
    };
    login::save_dev_login(format!("{}/api", ready.nodes[0].http), ready.api_key.to_owned());
    if let Some(path) = &args.ready_file {
        write_ready(path, &ready)?;
        *is_ready = true;
    }
    eprintln!(
        "Started {} in {:.1} s. Stop the cluster with Ctrl-C.",
        terminal::count(nodes.len() as u64, "node"),
        start.elapsed().as_secs_f64()
    );
    for node in &ready.nodes {
        eprintln!(
            "  {} ({}): {}/api   ssh {}   pid {}",
            node.name, node.region, node.http, node.ssh, node.pid
        );
    }
    print_trust_command(&ready.ca_cert);
    print_access(args, &ready)?;
    loop {
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            () = tokio::time::sleep(EXIT_CHECK_INTERVAL) => {}
        }
        nodes.iter_mut().for_each(Member::report_exits);
    }
}

/// Prints how to use the cluster. With a ready file, the key stays out of redirected output, such as CI logs.
fn print_access(args: &DevArgs, ready: &Ready<'_>) -> Result<()> {
    let (url, key) = (&ready.nodes[0].http, ready.api_key);
    if terminal::is_attached() {
        eprintln!("\nDashboard:\n  {url}/dashboard/#key={key}");
        eprintln!(
            "\nIn another terminal:\n  export DAYTONA_API_URL={url}/api\n  export DAYTONA_API_KEY={key}"
        );
        eprintln!("  atoll run -- echo hello");
    } else if args.ready_file.is_some() {
        eprintln!("Dashboard: {url}/dashboard/");
    } else {
        eprintln!("Dashboard: {url}/dashboard/#key={key}");
        println!("{}", serde_json::to_string_pretty(ready)?);
    }
    Ok(())
}

/// A variable alone is not enough, because the Python SDK clears the environment to upload a build context.
fn print_trust_command(ca_cert: &Path) {
    const INSTALLED: &str = "/usr/local/share/ca-certificates/atoll-dev.crt";
    let ca_cert = ca_cert.display().to_string().replace('\'', r"'\''");
    eprintln!(
        "To use local files in SDK builds, trust the cluster's CA (Debian and Ubuntu):\n  \
         export NODE_EXTRA_CA_CERTS={INSTALLED} && sudo install -m 644 '{ca_cert}' $NODE_EXTRA_CA_CERTS \
         && sudo update-ca-certificates"
    );
}

fn data_dir(args: &DevArgs) -> Result<(PathBuf, Option<tempfile::TempDir>)> {
    match &args.data_dir {
        Some(dir) => {
            let dir = std::path::absolute(dir).context("make --data-dir absolute")?;
            std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
            Ok((dir, None))
        }
        None => {
            // On Debian 13, /tmp is in memory.
            let parent = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
            let dir = tempfile::Builder::new()
                .prefix("atoll-dev-")
                .tempdir_in(&parent)
                .with_context(|| format!("create a directory in {}; pass --data-dir", parent.display()))?;
            // Each node runs as a separate user, who must be able to traverse this directory.
            std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o711))?;
            Ok((dir.path().to_owned(), Some(dir)))
        }
    }
}

fn configure(args: &DevArgs, root: &Path) -> Result<Vec<Member>> {
    let ranges = HostRanges::find_free(args.base_port)?;
    (0..args.nodes).map(|index| Member::configure(args, root, ranges, index)).collect()
}

async fn wait_until_ready(nodes: &mut [Member], cancel: &CancellationToken) -> Result<()> {
    let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(1)).build()?;
    let deadline = Instant::now() + READY_TIMEOUT;
    for node in nodes {
        loop {
            if let Some(message) = node.early_exit_error() {
                bail!("{message}");
            }
            // Check the child first, because an unrelated node may be listening on this port.
            let Err(reason) = readiness::check(&http, node.config.listen.http).await else { break };
            if Instant::now() > deadline {
                bail!(
                    "node {} is not ready after {} s ({reason}):\n{}",
                    node.config.name,
                    READY_TIMEOUT.as_secs(),
                    node.log_tail()
                );
            }
            pause(cancel).await?;
        }
    }
    Ok(())
}

/// Waits for the documented number of voters, for tests that kill a leader right after the start.
async fn wait_for_voters(first: &Client, nodes: &[Member], cancel: &CancellationToken) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let groups = first.groups().await.unwrap_or_default();
        let settled = |group: &(String, usize)| {
            let members = match group.0.strip_prefix("region/") {
                Some(region) => nodes.iter().filter(|node| node.config.region.as_str() == region).count(),
                None => nodes.len(),
            };
            group.1 == expected_voters(members)
        };
        let expected =
            1 + nodes.iter().map(|node| &node.config.region).collect::<std::collections::BTreeSet<_>>().len();
        if groups.len() == expected && groups.iter().all(settled) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "voters did not settle: {groups:?}");
        pause(cancel).await?;
    }
}

fn expected_voters(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

async fn pause(cancel: &CancellationToken) -> Result<()> {
    tokio::select! {
        _ = cancel.cancelled() => bail!("stopped while starting"),
        _ = tokio::time::sleep(POLL_INTERVAL) => Ok(()),
    }
}

fn ready_node(node: &Member) -> Result<ReadyNode> {
    let layout = node.config.layout();
    let addresses = node.config.addresses();
    Ok(ReadyNode {
        id: NodeIdentity::load(&layout.identity_dir())?.context("node has no identity")?.node_id(),
        name: node.config.name.clone(),
        region: node.config.region.to_string(),
        pid: node.node_pid().context("the node has exited")?,
        http: addresses.http,
        https: addresses.https,
        ssh: addresses.ssh,
        mesh: addresses.mesh,
        data_dir: node.config.data_dir.clone(),
        restart_command: vec![
            current_exe()?.display().to_string(),
            "node".into(),
            "start".into(),
            "--config".into(),
            node.config_path.display().to_string(),
        ],
    })
}

/// Removes the ready file of a killed cluster, which a waiting tool would mistake for this cluster's.
fn remove_stale_ready_file(path: &Path) -> Result<()> {
    let Ok(contents) = std::fs::read(path) else { return Ok(()) };
    let contents: serde_json::Value = serde_json::from_slice(&contents).unwrap_or_default();
    let is_running = |node: &serde_json::Value| {
        let comm = std::fs::read_to_string(format!("/proc/{}/comm", node["pid"])).unwrap_or_default();
        comm.trim_end() == "atoll"
    };
    let is_in_use = contents["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(is_running));
    ensure!(!is_in_use, "{} belongs to a running cluster; stop it, or choose another file", path.display());
    std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))
}

/// Writes the ready file atomically, because readers poll for it.
fn write_ready(path: &Path, ready: &Ready<'_>) -> Result<()> {
    let path = std::path::absolute(path).context("make --ready-file absolute")?;
    atoll_common::files::write_private(&path, &serde_json::to_vec_pretty(ready)?)
        .with_context(|| format!("write {}", path.display()))
}

async fn tear_down(nodes: &mut [Member], ready_file: Option<&Path>, daemon: LoadDaemon) -> Result<()> {
    eprintln!("Stopping {}.", terminal::count(nodes.len() as u64, "node"));
    login::remove_dev_login();
    if let Some(path) = ready_file {
        let _ = std::fs::remove_file(path);
    }
    member::stop(nodes, Member::node_pids).await;
    let mut removed = Ok(());
    for node in nodes.iter_mut() {
        // If one node fails here, the sandboxes of the others must still be removed.
        let result = node.remove_sandboxes(daemon).await;
        removed =
            removed.and(result.with_context(|| format!("remove the sandboxes of {}", node.config.name)));
    }
    member::stop(nodes, Member::runner_pids).await;
    removed
}

fn current_exe() -> Result<PathBuf> {
    std::env::current_exe().context("locate the current executable")
}
