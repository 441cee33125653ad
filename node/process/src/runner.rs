//! `atoll runner`: the small root process that manages this host's sandboxes for one node.
//!
//! It takes a lock, waits for the node's identity, adopts running sandboxes, listens, and reports readiness.
//! Sandboxes keep running after it exits on SIGTERM, unless a [`shutdown`] was announced.

use std::fs::{DirBuilder, File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::NodeId;
use atoll_certs::identity::NodeIdentity;
use atoll_common::account::Ids;
use atoll_common::config::{Config, SYSTEM_CONFIG};
use atoll_runtime::Runtime;
use atoll_runtime::remote::{ServeConfig, bind, serve};
use clap::Args;
use futures_util::future::LocalBoxFuture;
use rustix::process::geteuid;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, info};

use crate::low_ports;
use crate::parent::{self, Parent};
use crate::runtimes::{self, LoadDaemon};
use crate::{service_manager, shutdown};

/// How often to check whether `cluster init` or `node join` has created this runner's node.
const IDENTITY_POLL_INTERVAL: Duration = Duration::from_millis(100);
const PREPARE_DEADLINE: Duration = Duration::from_secs(60);
const TEARDOWN_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub struct RunnerArgs {
    /// The node's configuration file.
    #[arg(long, value_name = "FILE", default_value = SYSTEM_CONFIG)]
    pub config: PathBuf,
    /// The parent cgroup (v2) of sandboxes. Default: this process's cgroup if it is delegated, or the root.
    #[arg(long, value_name = "GROUP")]
    pub cgroup_parent: Option<PathBuf>,
    /// Exit when this parent process exits.
    #[arg(long, value_name = "PID", hide = true)]
    pub parent: Option<i32>,
    /// Remove all sandboxes when the parent exits.
    #[arg(long, hide = true, requires = "parent")]
    pub remove_with_parent: bool,
    /// Do not lock the executable in memory, because another runner on this machine does.
    #[arg(long, hide = true, requires = "parent")]
    pub no_program_lock: bool,
}

pub fn run(
    args: RunnerArgs,
    daemon: LoadDaemon,
    cancel: CancellationToken,
) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let config = Config::load(&args.config)?;
        let (node, state_dir) = (node_ids(&config)?, config.state_dir());
        if !geteuid().is_root() {
            bail!("atoll runner manages sandboxes; start it as root");
        }
        ensure_owned_by_root(&args.config, node)?;
        crate::oom_score::protect();
        if !args.no_program_lock {
            crate::program_pages::lock();
        }
        // Sandboxes inherit the hard limit, and gVisor needs descriptors for every watched directory.
        crate::privileges::raise_file_limit();
        let parent_watch = parent::watch(args.parent, &cancel)?;
        create_state_dir(&state_dir, node)?;
        let _lock = lock(&state_dir)?;
        shutdown::withdraw(&config)?;
        let pid_file = state_dir.join("runner.pid");
        std::fs::write(&pid_file, std::process::id().to_string()).context("write the pid file")?;

        let served = serve_node(&config, node, &cancel, &parent_watch, &args, daemon).await;
        let _ = std::fs::remove_file(pid_file);
        served
    })
}

async fn serve_node(
    config: &Config,
    node: Ids,
    cancel: &CancellationToken,
    parent: &Parent,
    args: &RunnerArgs,
    daemon: LoadDaemon,
) -> Result<()> {
    let Some(node_id) = wait_for_identity(config, cancel).await? else { return Ok(()) };
    let runtime = runtimes::open(config, node_id, args.cgroup_parent.clone(), daemon)?;
    // Adopt running sandboxes before the node queries them. If this fails, the node reports the problem and
    // retries.
    let prepared = cancel.run_until_cancelled(tokio::time::timeout(PREPARE_DEADLINE, runtime.prepare()));
    let Some(prepared) = prepared.await else { return shut_down(config, &*runtime, parent, args).await };
    match prepared {
        Ok(Ok(())) => {}
        Ok(Err(problem)) => {
            error!(%problem, "sandboxes cannot run (`atoll doctor` says what this machine lacks)")
        }
        Err(_) => error!("preparing this machine for sandboxes takes too long"),
    }
    let socket = Socket::open(config.socket(), node)?;
    publish_memory_cgroup(&*runtime, &config.memory_cgroup_link())?;
    let listener = socket.listen()?;
    let ports_socket = Socket::open(low_ports::socket_path(config), node)?;
    let ports = AbortOnDropHandle::new(tokio::spawn(low_ports::serve(ports_socket.listen()?, node.uid)));
    info!(socket = %socket.path.display(), %node_id, node_uid = node.uid, "runner listening");
    service_manager::notify_ready();

    let serve_config = ServeConfig {
        lease_marker: Some(config.state_dir().join("leased")),
        ..ServeConfig::new(config.data_dir.clone(), node.uid)
    };
    // Accept on a worker thread, which can handle each connection directly instead of waking another thread.
    let served = tokio::spawn(serve(listener, runtime.clone(), serve_config, cancel.clone()));
    served.await.context("serve the node")?;

    drop((socket, ports_socket, ports));
    let _ = std::fs::remove_file(config.memory_cgroup_link());
    shut_down(config, &*runtime, parent, args).await
}

/// Lets the node measure the memory of sandboxes without polling the runner.
fn publish_memory_cgroup(runtime: &dyn Runtime, link: &Path) -> Result<()> {
    let _ = std::fs::remove_file(link);
    let Some(cgroup) = runtime.memory_cgroup() else { return Ok(()) };
    symlink(cgroup, link).with_context(|| format!("create {}", link.display()))
}

async fn shut_down(config: &Config, runtime: &dyn Runtime, parent: &Parent, args: &RunnerArgs) -> Result<()> {
    if parent.has_exited() && args.remove_with_parent {
        info!("removing every sandbox");
        return teardown(runtime).await;
    }
    if shutdown::is_announced(config) {
        info!("the machine is shutting down; saving and stopping its sandboxes");
        let halting = runtime.halt(config.runtime.halt_mode(), shutdown::halt_timeout(config));
        return halting.await.context("stop this node's sandboxes");
    }
    info!("runner exiting; sandboxes keep running");
    Ok(())
}

pub async fn teardown(runtime: &dyn Runtime) -> Result<()> {
    let removed = tokio::time::timeout(TEARDOWN_DEADLINE, runtime.teardown()).await;
    Ok(removed.context("removing this node's sandboxes takes too long")??)
}

/// Returns the IDs of the node's user, which may connect to the runner.
fn node_ids(config: &Config) -> Result<Ids> {
    match &config.runtime.node_user {
        Some(account) => account.ids(),
        None => Ok(Ids { uid: 0, gid: 0 }),
    }
}

/// Root must own the configuration, or the node's user could choose where root writes.
fn ensure_owned_by_root(config: &Path, node: Ids) -> Result<()> {
    if config == Path::new(SYSTEM_CONFIG) && !config.exists() {
        // All settings come from the environment.
        return Ok(());
    }
    let metadata = std::fs::metadata(config).with_context(|| format!("stat {}", config.display()))?;
    ensure!(
        node.uid == 0 || metadata.uid() == 0 && metadata.mode() & 0o022 == 0,
        "{} must be owned by root and writable by root only, because it controls a root process (`chown root`, `chmod go-w`)",
        config.display()
    );
    Ok(())
}

/// Creates the state directory, owned by root. The node's group may only traverse it to reach the socket.
pub fn create_state_dir(state_dir: &Path, node: Ids) -> Result<()> {
    let create = || -> Result<()> {
        DirBuilder::new().recursive(true).mode(0o710).create(state_dir)?;
        let metadata = std::fs::symlink_metadata(state_dir)?;
        ensure!(metadata.is_dir() && metadata.uid() == 0, "it is not a directory owned by root");
        chown(state_dir, Some(0), Some(node.gid))?;
        std::fs::set_permissions(state_dir, Permissions::from_mode(0o710))?;
        Ok(())
    };
    create().with_context(|| format!("create the runner's directory {}", state_dir.display()))
}

/// Takes an exclusive lock, because a second runner would create everything twice.
pub fn lock(state_dir: &Path) -> Result<File> {
    let path = state_dir.join("runner.lock");
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    rustix::fs::flock(file.as_fd(), rustix::fs::FlockOperation::NonBlockingLockExclusive)
        .with_context(|| format!("{} is in use by another runner process", path.display()))?;
    Ok(file)
}

/// Waits until the node's identity exists. Returns `None` if cancelled.
async fn wait_for_identity(config: &Config, cancel: &CancellationToken) -> Result<Option<NodeId>> {
    let dir = config.layout().identity_dir();
    let mut logged = false;
    loop {
        if let Some(identity) = NodeIdentity::load(&dir)? {
            return Ok(Some(identity.node_id()));
        }
        if !logged {
            info!(folder = %dir.display(), "waiting for `atoll cluster init` or `atoll node join` to make the node");
            logged = true;
        }
        tokio::select! {
            () = cancel.cancelled() => return Ok(None),
            () = tokio::time::sleep(IDENTITY_POLL_INTERVAL) => {}
        }
    }
}

/// A socket for the node. It is removed when this value is dropped.
struct Socket {
    path: PathBuf,
    node: Ids,
}

impl Socket {
    /// Removes any stale socket. This is safe because the runner holds the lock.
    fn open(path: PathBuf, node: Ids) -> Result<Socket> {
        let dir = path.parent().context("runtime.socket has no directory")?;
        DirBuilder::new()
            .recursive(true)
            .mode(0o710)
            .create(dir)
            .with_context(|| format!("create {}", dir.display()))?;
        let metadata = std::fs::metadata(dir).with_context(|| format!("stat {}", dir.display()))?;
        ensure!(
            metadata.uid() == 0 && metadata.mode() & 0o022 == 0,
            "{} must be owned by root and writable by root only, or another user could impersonate the runner",
            dir.display()
        );
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("remove the old {}", path.display()))
            }
            _ => Ok(Socket { path, node }),
        }
    }

    fn listen(&self) -> Result<tokio::net::UnixListener> {
        let listener = bind(&self.path).with_context(|| format!("listen on {}", self.path.display()))?;
        chown(&self.path, Some(0), Some(self.node.gid)).context("give the socket to the node's group")?;
        std::fs::set_permissions(&self.path, Permissions::from_mode(0o660))
            .context("close the socket to others")?;
        Ok(listener)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Spawns a runner that shares this process's log and exits with it, leaving sandboxes running.
pub fn spawn_child(config: &Path) -> Result<()> {
    let program = std::env::current_exe().context("find this program")?;
    std::process::Command::new(program)
        .args(["runner", "--config"])
        .arg(config)
        .args(["--parent", &std::process::id().to_string()])
        .stdin(std::process::Stdio::null())
        .spawn()
        .context("start the runner")?;
    Ok(())
}

/// Returns a client for the runtime behind the runner's socket.
pub fn remote(config: &Config) -> Arc<atoll_runtime::remote::RemoteRuntime> {
    Arc::new(atoll_runtime::remote::RemoteRuntime::new(atoll_runtime::remote::RemoteConfig {
        socket: config.socket(),
        data_dir: config.data_dir.clone(),
    }))
}
