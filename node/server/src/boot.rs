//! Starts a node in stages, each depending on the previous ones. Shutdown runs in reverse order.
//!
//! - `replicas`: the mesh, this node's Raft replicas and the cluster's keys.
//! - `sandboxes`: the runner client, the image store and builds.
//! - `control`: the control plane, connections into sandboxes and the controllers.
//! - `listeners`: SSH, REST, the registry and the edge. They open last and close first.
//!
//! In an outdated cluster, the listeners open before the controllers start, so that an administrator can end the wait
//! in `upgrade`.

mod control;
mod host;
mod listeners;
mod reconfigure;
mod removed;
mod replicas;
mod sandboxes;
mod tasks;
mod threads;
mod upgrade;

use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use atoll_cluster::membership::removal::{Removed, wait_until_removed};
use atoll_cluster::membership::startup::{RESET_HINT, detect_removal};
use atoll_common::config::{Config, Layout};
use atoll_common::files::private_dir;
use atoll_process::shutdown;
use futures_util::future::LocalBoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use control::Control;
use listeners::Listeners;
use replicas::Replicas;
use sandboxes::Sandboxes;
use tasks::Tasks;

/// How long a stopping node waits for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The files embedded in the binary.
pub struct Assets {
    /// The static executable that runs in each sandbox.
    pub daemon: &'static [u8],
    /// The routes of the dashboard and the manual.
    pub pages: axum::Router,
}

/// Passed to every stage.
struct Process {
    config: Config,
    layout: Layout,
    tasks: Tasks,
    /// Cancels all tasks.
    cancel: CancellationToken,
}

/// Runs the node until `stop` is cancelled or a replica fails permanently. Calls `on_ready` once the node is
/// serving.
pub fn run(
    config: Config,
    assets: Assets,
    on_ready: fn(),
    stop: CancellationToken,
) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let cancel = CancellationToken::new();
        // During startup, `stop` cancels everything immediately. Once serving, the node must first notify its
        // region.
        let abort_startup = tokio::spawn({
            let (stop, cancel) = (stop.clone(), cancel.clone());
            async move {
                stop.cancelled().await;
                cancel.cancel();
            }
        });
        let process = Process { layout: config.layout(), config, tasks: Tasks::default(), cancel };
        let Process { config, layout, tasks, cancel } = &process;
        private_dir(&config.data_dir).context("create the data directory private")?;
        let _lock = lock(layout)?;
        std::fs::write(layout.pid_file(), std::process::id().to_string()).context("write the pid file")?;
        config.record_own_address();

        let (replicas, sandboxes, control, listeners) = match start(&process, assets, on_ready).await {
            Ok(started) => started,
            // The stop was requested, so do not report a failure to the service manager.
            Err(error) if stop.is_cancelled() => {
                info!("shutdown requested during startup: {error:#}");
                return Ok(());
            }
            Err(error) if error.is::<Removed>() => {
                cancel.cancel();
                removed::stop_sandboxes(config).await;
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        abort_startup.abort();
        on_ready();
        info!(http = %config.listen.http, ssh = %config.listen.ssh, mesh = %config.listen.mesh, "node serves");

        let (failure, is_removed) = tokio::select! {
            _ = stop.cancelled() => (None, false),
            cause = replicas.consensus.stopped() => (Some(cause), false),
            () = wait_until_removed(&replicas.cluster, &*replicas.link, &control.region_links) => (None, true),
        };

        if is_removed {
            let stop_sandboxes = async {
                control.leave().await;
                sandboxes.runner.shutdown().await;
                removed::stop_sandboxes(config).await;
            };
            tokio::join!(
                reject_clients_until(&stop, listeners, &control),
                stop.run_until_cancelled(stop_sandboxes)
            );
        } else {
            if failure.is_none()
                && shutdown::is_announced(config)
                && let Some(mover) = replicas.streams.moves.get()
            {
                mover.evacuate(shutdown::evacuation_timeout(config)).await;
            }
            control.leave().await;
            tokio::join!(listeners.close(&control), replicas.streams.drain_tunnels());
        }
        cancel.cancel();
        sandboxes.stop().await;
        tasks.tracker.close();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, tasks.tracker.wait()).await;
        replicas.stop().await;
        let _ = std::fs::remove_file(layout.pid_file());
        match failure {
            Some(cause) => bail!("a replica has stopped permanently: {cause}"),
            None => Ok(()),
        }
    })
}

async fn start(
    process: &Process,
    assets: Assets,
    on_ready: fn(),
) -> Result<(Replicas, Sandboxes, Control, Listeners)> {
    let replicas = Replicas::start(process).await?;
    let (sandboxes, reports) = Sandboxes::start(process, &replicas, assets.daemon).await?;
    let control = Control::new(process, &replicas, &sandboxes)?;
    let open = || Listeners::open(process, &replicas, &sandboxes, &control, assets.pages.clone());
    let mut listeners = None;
    if control.plane.awaits_upgrade() {
        listeners = Some(open().await?);
        // The wait lasts until the other machines are upgraded, and the service manager would time out.
        on_ready();
        upgrade::wait_for_all_nodes(process, &replicas).await?;
    }
    let controller = tokio::select! {
        started = control.start(process, &replicas, &sandboxes, reports) => started?,
        error = detect_removal(&replicas.cluster, &*replicas.link, &[]) => return Err(error),
    };
    let listeners = match listeners {
        Some(listeners) => listeners,
        None => open().await?,
    };
    listeners.start_controllers(process, &replicas, &control)?;
    let announce = async move {
        controller.announce().await;
        controller.report_settings().await;
    };
    process.tasks.spawn(process.cancel.clone().run_until_cancelled_owned(announce));
    Ok((replicas, sandboxes, control, listeners))
}

/// A removed node's state is stale, so it must not serve. It does not exit, because a service manager would restart it
/// in a loop, and clients would get no explanation.
async fn reject_clients_until(stop: &CancellationToken, listeners: Listeners, control: &Control) {
    error!("this node was removed from the cluster, and now rejects all clients; {RESET_HINT}");
    let edge = listeners.reject_clients(control).await;
    if let Err(error) = &edge {
        warn!("the HTTP ports stay closed: {error:#}");
    }
    stop.cancelled().await;
    if let Ok(edge) = edge {
        edge.shutdown(DRAIN_TIMEOUT).await;
    }
}

/// Locks the data directory, because a second process would corrupt the Raft log.
fn lock(layout: &Layout) -> Result<std::fs::File> {
    let path = layout.lock_file();
    let file = std::fs::File::create(&path).with_context(|| format!("create {}", path.display()))?;
    rustix::fs::flock(file.as_fd(), rustix::fs::FlockOperation::NonBlockingLockExclusive)
        .with_context(|| format!("{} is in use by another node process", path.display()))?;
    Ok(file)
}
