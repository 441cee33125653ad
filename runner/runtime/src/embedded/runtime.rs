//! The embedded implementation of [`Runtime`]. The larger optional capabilities have their own submodules.

mod adoption;
mod background;
mod bucket_uploads;
mod checkpoints;
mod cleanup;
mod egress;
mod flush;
mod halt;
mod lazy;
mod lifecycle;
mod memory_images;
mod self_test;
mod table;

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::buckets::BucketMount;
use atoll_api::ids::SandboxId;
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::{RecordKind, Resources, VolumeMount};
use futures_util::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::background::{spawn_periodic_tasks, watch_disk_pressure};
use self::lifecycle::{discard_memory, lock_volumes, terminate, thaw_volume_users, wait_for_boot, watch};
use self::table::{SandboxList, SandboxTable};
use super::config::EmbeddedConfig;
use super::context::HostContext;
use super::sandbox::live::Live;
use super::sandbox::record::{LastExit, Record, StartMode, StoredMountDir};
use super::sandbox::timings::StartTimings;
use super::sandbox::{Sandbox, VolumeFreeze};
use super::saved_memory;
use super::standby::Standby;
use crate::blocking::blocking;
use crate::capabilities::{
    BucketMounts, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, IndexedLayers, MemoryImages,
    PendingUploads, RunnerConnection, SelfTest, UploadScope,
};
use crate::daemon_sample::DaemonSample;
use crate::image::{Digest, Image};
use crate::keyed_mutex::AsyncKeyedMutex;
use crate::mount_dir::MountDir;
use crate::runtime::{
    Exit, Finding, Found, FoundState, HaltMode, Incarnation, LayerTar, Runtime, RuntimeError, host,
};

/// Timeout for a volume's quiesce lock. A volume read waits for its users' operations, and a stop waits for
/// the read.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The kernel removes network devices one at a time, so hundreds of concurrent removals would time out.
const TEARDOWN_CONCURRENCY: usize = 32;

/// Cheap to clone.
#[derive(Clone)]
pub struct EmbeddedRuntime {
    shared: Arc<Shared>,
}

struct Shared {
    context: Arc<HostContext>,
    standby: Arc<Standby>,
    /// Set once the records of earlier processes have been read. `NotFound` is never returned before that.
    loaded: tokio::sync::OnceCell<()>,
    /// Serializes [`Runtime::prepare`]. True once the one-time initialization is done.
    initialized: tokio::sync::Mutex<bool>,
    /// Whether the last [`Runtime::prepare`] put the network's rules in place. No sandbox starts without them.
    firewall_ready: AtomicBool,
    /// See [`DiskPressure::frozen_for_disk`].
    frozen_for_disk: tokio::sync::watch::Sender<Vec<Incarnation>>,
    sandboxes: Mutex<SandboxTable>,
    /// Held until a create has finished, even if its caller was cancelled. A retry or a removal waits for it.
    create_locks: AsyncKeyedMutex<Incarnation>,
    /// Keeps an older list of sandboxes from replacing the layer claims of a newer one.
    collect_lock: Mutex<()>,
    /// Held while a [`cleanup`] runs.
    cleanup_lock: Arc<tokio::sync::Mutex<()>>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl Shared {
    fn sandboxes(&self) -> MutexGuard<'_, SandboxTable> {
        self.sandboxes.lock()
    }

    fn all(&self) -> SandboxList {
        self.sandboxes().all()
    }

    /// Includes every sandbox that runs or has a mounted disk.
    fn active(&self) -> SandboxList {
        self.sandboxes().active()
    }

    /// Returns the volumes that a sandbox mounts, in the order of its spec.
    fn volumes_of(&self, sandbox: &Sandbox) -> Result<Vec<Arc<Sandbox>>, RuntimeError> {
        let (spec, all) = (sandbox.record().spec, self.sandboxes());
        let find = |mount: &VolumeMount| {
            let local = all.iter().filter(|(found, _)| found.sandbox_id == mount.volume);
            let newest = local.max_by_key(|(found, _)| found.generation).map(|(_, volume)| volume.clone());
            newest.ok_or_else(|| RuntimeError::Host(format!("the volume {} is not on this node", mount.name)))
        };
        spec.kind.mounts().iter().map(find).collect()
    }
}

impl EmbeddedRuntime {
    /// Opens the runtime, blocking for a few milliseconds. Running sandboxes are adopted lazily.
    ///
    /// Fails with [`RuntimeError::Host`] if the host lacks a requirement.
    pub fn open(config: EmbeddedConfig) -> Result<EmbeddedRuntime, RuntimeError> {
        let context = HostContext::open(config)
            .map_err(|error| RuntimeError::Host(format!("cannot run sandboxes on this host: {error}")))?;
        let context = Arc::new(context);
        let standby = Standby::open(context.clone()).map_err(host("remove old standby instances"))?;
        Ok(EmbeddedRuntime {
            shared: Arc::new(Shared {
                context,
                standby: Arc::new(standby),
                loaded: tokio::sync::OnceCell::new(),
                initialized: tokio::sync::Mutex::default(),
                firewall_ready: AtomicBool::new(false),
                frozen_for_disk: Default::default(),
                sandboxes: Mutex::default(),
                create_locks: AsyncKeyedMutex::default(),
                collect_lock: Mutex::default(),
                cleanup_lock: Arc::default(),
                shutdown: CancellationToken::new(),
                tasks: TaskTracker::new(),
            }),
        })
    }

    /// Timings of the most recent starts, oldest first.
    pub fn start_timings(&self) -> Vec<StartTimings> {
        self.shared.context.timings.all()
    }

    fn sandboxes(&self) -> MutexGuard<'_, SandboxTable> {
        self.shared.sandboxes()
    }

    /// Freezes the running sandboxes that mount a volume, until the volume is resumed.
    async fn freeze_volume_users(&self, volume: SandboxId, sandbox: &Sandbox) -> Result<(), RuntimeError> {
        if sandbox.volume_freeze().is_some() {
            return Ok(());
        }
        let (guard, users) = self.lock_volume_users(volume, sandbox).await?;
        let freeze = move || users.into_iter().map(Live::freeze_for_volume).collect::<io::Result<Vec<_>>>();
        let users =
            blocking(move || freeze().map_err(host("freeze the sandboxes that mount a volume"))).await?;
        *sandbox.volume_freeze() = Some(VolumeFreeze { _users: users, _guard: guard });
        Ok(())
    }

    /// Returns the running sandboxes that mount a volume. None starts or stops until the guard is dropped.
    async fn lock_volume_users(
        &self,
        volume: SandboxId,
        sandbox: &Sandbox,
    ) -> Result<(OwnedRwLockWriteGuard<()>, Vec<Arc<Live>>), RuntimeError> {
        let guard = tokio::time::timeout(QUIESCE_TIMEOUT, sandbox.quiesce_lock.clone().write_owned());
        let guard = guard.await.map_err(|_| {
            RuntimeError::TimedOut("sandboxes that mount the volume are still starting or stopping".into())
        })?;
        let mounts = |sandbox: &&Arc<Sandbox>| {
            sandbox.record().spec.kind.mounts().iter().any(|mounted| mounted.volume == volume)
        };
        Ok((guard, self.sandboxes().values().filter(mounts).filter_map(|user| user.live()).collect()))
    }

    async fn sandbox(&self, incarnation: Incarnation) -> Result<Arc<Sandbox>, RuntimeError> {
        self.ensure_loaded().await?;
        self.sandboxes().activate(incarnation).ok_or(RuntimeError::NotFound)
    }

    async fn running(&self, incarnation: Incarnation) -> Result<Arc<Live>, RuntimeError> {
        self.sandbox(incarnation).await?.live().ok_or(RuntimeError::NotRunning)
    }

    /// Returns the sandbox, or fails unless it is stopped or paused.
    async fn quiesced_sandbox(&self, incarnation: Incarnation) -> Result<Arc<Sandbox>, RuntimeError> {
        let sandbox = self.sandbox(incarnation).await?;
        let is_quiesced = match sandbox.live() {
            None => true,
            Some(live) => live.is_quiesced().map_err(host("read a sandbox's cgroup state"))?,
        };
        if !is_quiesced {
            return Err(RuntimeError::Spec("stop or pause the sandbox first".into()));
        }
        Ok(sandbox)
    }

    /// Loads the sandboxes that an earlier process left, and watches those that run. Does not need the network.
    async fn ensure_loaded(&self) -> Result<(), RuntimeError> {
        let load = || async {
            let context = self.shared.context.clone();
            let found = blocking(move || {
                adoption::find_sandboxes(&context).map_err(host("read the records of sandboxes"))
            });
            for (incarnation, sandbox) in found.await? {
                let sandbox = Arc::new(sandbox);
                if let Some(live) = sandbox.live() {
                    tokio::spawn(watch(self.shared.context.clone(), sandbox.clone(), live));
                }
                self.sandboxes().insert(incarnation, sandbox);
            }
            Ok(())
        };
        self.shared.loaded.get_or_try_init(load).await.map(drop)
    }

    /// Registers adopted sandboxes with the network, so that reloading the rules preserves their links and
    /// intercepted ports.
    fn register_running(&self) -> Result<(), RuntimeError> {
        for (incarnation, sandbox) in self.sandboxes().iter() {
            if let Some(live) = sandbox.live() {
                let RunnerSpec { link, egress, .. } = sandbox.record().spec;
                self.shared.context.network.register(live.run.slot, incarnation.sandbox_id, link.as_ref())?;
                self.shared.context.network.expect_interception(live.run.slot, &egress)?;
            }
        }
        Ok(())
    }

    /// Restores the egress of running sandboxes, releases slots that an earlier process left unused, and starts the
    /// tasks that keep the pools full and follow the host's routes and firewall.
    async fn initialize(&self) -> Result<(), RuntimeError> {
        let running = self
            .sandboxes()
            .values()
            .filter_map(|sandbox| Some((sandbox.live()?.run.slot, sandbox.record().spec.egress)))
            .collect::<Vec<_>>();
        for (slot, egress) in running {
            self.shared.context.network.set_egress(slot, &egress).await?;
        }
        self.limit_adopted_disks();
        self.shared.context.pool.release_unused().await?;
        let (context, shutdown) = (&self.shared.context, &self.shared.shutdown);
        self.shared.tasks.spawn(context.pool.clone().keep_full(shutdown.clone()));
        self.shared.tasks.spawn(context.disk_pool.clone().keep_full(shutdown.clone()));
        let (network, stop) = (context.network.clone(), shutdown.clone());
        self.shared.tasks.spawn(async move { stop.run_until_cancelled(network.watch_routes()).await });
        let (network, stop) = (context.network.clone(), shutdown.clone());
        self.shared.tasks.spawn(async move { stop.run_until_cancelled(network.watch_table()).await });
        let (standby, stop) = (self.shared.standby.clone(), shutdown.clone());
        self.shared.tasks.spawn(async move { stop.run_until_cancelled(standby.maintain()).await });
        spawn_periodic_tasks(&self.shared);
        // Without disk images, sandboxes write directly to the host's disk and get ENOSPC themselves.
        if context.disks.unbounded().is_none() {
            let (shared, stop) = (Arc::downgrade(&self.shared), shutdown.clone());
            self.shared
                .tasks
                .spawn(async move { stop.run_until_cancelled(watch_disk_pressure(shared)).await });
        }
        Ok(())
    }

    /// The setting may be new, or an earlier process may have exited while it had lifted a limit.
    fn limit_adopted_disks(&self) {
        for (incarnation, sandbox) in self.shared.all().iter() {
            let Some(live) = sandbox.live() else { continue };
            let volumes = self.shared.volumes_of(sandbox).unwrap_or_default();
            if let Err(error) = self.shared.context.limit_disks(&live.cgroup, sandbox, &volumes) {
                tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "a sandbox has no disk limit until it restarts");
            }
        }
    }
}

#[async_trait]
impl Runtime for EmbeddedRuntime {
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }

    fn memory_images(&self) -> Option<&dyn MemoryImages> {
        Some(self)
    }

    fn indexed_layers(&self) -> Option<&dyn IndexedLayers> {
        Some(self)
    }

    fn egress_traffic(&self) -> Option<&dyn EgressTraffic> {
        Some(self)
    }

    fn bucket_mounts(&self) -> Option<&dyn BucketMounts> {
        Some(self)
    }

    fn disk_pressure(&self) -> Option<&dyn DiskPressure> {
        Some(self)
    }

    fn engine_commits(&self) -> Option<&dyn EngineCommits> {
        None
    }

    fn self_test(&self) -> Option<&dyn SelfTest> {
        Some(self)
    }

    fn connection(&self) -> Option<&dyn RunnerConnection> {
        None
    }

    fn memory_cgroup(&self) -> Option<&Path> {
        Some(self.shared.context.cgroups.memory_dir())
    }

    async fn prepare(&self) -> Result<(), RuntimeError> {
        self.ensure_loaded().await?;
        let mut initialized = self.shared.initialized.lock().await;
        if !*initialized {
            self.register_running()?;
        }
        let firewall = self.shared.context.network.prepare().await;
        self.shared.firewall_ready.store(firewall.is_ok(), Ordering::Release);
        firewall?;
        if !*initialized {
            self.initialize().await?;
            *initialized = true;
            if let Err(error) = self_test::remove_leftovers(self).await {
                tracing::warn!(%error, "cannot remove the sandbox of an interrupted self-test");
            }
        }
        drop(initialized);
        cleanup::start(&self.shared).await;
        Ok(())
    }

    async fn missing_blobs(&self, image: &Image) -> Result<Vec<Digest>, RuntimeError> {
        let (context, image) = (self.shared.context.clone(), image.clone());
        blocking(move || Ok(context.layers.blobs_to_import(&image))).await
    }

    async fn import(&self, image: &Image, blobs: Vec<(Digest, File)>) -> Result<(), RuntimeError> {
        let (context, image) = (self.shared.context.clone(), image.clone());
        blocking(move || {
            for (blob, _) in &blobs {
                if !image.layers.iter().any(|layer| layer.blob == *blob) {
                    return Err(RuntimeError::Spec(format!("{blob} is not a layer of the image")));
                }
            }
            Ok(context.layers.import_image(&image, &blobs.into_iter().collect())?)
        })
        .await
    }

    async fn discard_layers(&self, blobs: Vec<Digest>) -> Result<(), RuntimeError> {
        self.ensure_loaded().await?;
        self.shared.standby.release_blobs(&blobs).await;
        let shared = self.shared.clone();
        blocking(move || {
            shared.context.layers.mark_orphaned(&blobs.into_iter().collect())?;
            cleanup::collect_layers(&shared)
        })
        .await
    }

    async fn release_standby(&self) -> Result<(), RuntimeError> {
        self.shared.standby.release_all().await;
        Ok(())
    }

    async fn refusal(&self) -> Result<Option<String>, RuntimeError> {
        let context = self.shared.context.clone();
        blocking(move || Ok(context.admit().err().map(|error| error.to_string()))).await
    }

    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        image: &Image,
        volume_images: &[Image],
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError> {
        let guard = self.shared.create_locks.lock(incarnation).await;
        match self.sandbox(incarnation).await {
            Err(RuntimeError::NotFound) => {}
            found => return found.map(drop),
        }
        if volume_images.len() != spec.volume_versions.len() {
            return Err(RuntimeError::Spec("each volume version needs one image".into()));
        }
        let record = Record {
            spec: spec.clone(),
            image: image.clone(),
            volume_images: volume_images.to_vec(),
            mount_dir: StoredMountDir::from_dir(mount_dir).map_err(host("find the node's directory"))?,
            run: None,
            last_exit: None,
            programs: None,
            is_suspended: false,
        };
        // Registered in the blocking task, so that it can be found and removed even if the caller is dropped.
        let runtime = self.clone();
        blocking(move || {
            let _guard = guard;
            let sandbox = runtime.shared.context.create_sandbox(incarnation, record)?;
            runtime.sandboxes().insert(incarnation, Arc::new(sandbox));
            Ok(())
        })
        .await
    }

    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let (shared, sandbox) = (self.shared.clone(), self.sandbox(incarnation).await?);
        let starting = sandbox.run_operation("a start", |sandbox, guard| async move {
            if sandbox.live().is_some() {
                return Ok(());
            }
            discard_memory(&sandbox).await?;
            let (live, _) = shared.start_run(&sandbox, incarnation, StartMode::Fresh).await?;
            drop(guard);
            wait_for_boot(&sandbox, live, incarnation).await
        });
        starting.await
    }

    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let (runtime, sandbox) = (self.clone(), self.sandbox(incarnation).await?);
        let pausing = sandbox.run_operation("a pause", |sandbox, guard| async move {
            let _guard = guard;
            if sandbox.record().is_suspended {
                return Ok(());
            }
            let live = sandbox.live().ok_or(RuntimeError::NotRunning)?;
            blocking(move || live.pause().map_err(host("freeze a sandbox"))).await?;
            match sandbox.record().spec.kind {
                RecordKind::Volume => runtime.freeze_volume_users(incarnation.sandbox_id, &sandbox).await,
                RecordKind::Sandbox { .. } => Ok(()),
            }
        });
        pausing.await
    }

    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let (shared, sandbox) = (self.shared.clone(), self.sandbox(incarnation).await?);
        let resuming = sandbox.run_operation("a resume", |sandbox, guard| async move {
            let _guard = guard;
            thaw_volume_users(&sandbox).await?;
            if sandbox.record().is_suspended {
                return shared.restore(&sandbox, incarnation).await;
            }
            let live = sandbox.live().ok_or(RuntimeError::NotRunning)?;
            let task_sandbox = sandbox.clone();
            blocking(move || {
                live.resume().map_err(host("thaw a sandbox"))?;
                saved_memory::resume_guest(&task_sandbox, &live).map_err(host("resume a sandbox's processes"))
            })
            .await
        });
        resuming.await
    }

    async fn commit(&self, incarnation: Incarnation) -> Result<LayerTar, RuntimeError> {
        let sandbox = self.quiesced_sandbox(incarnation).await?;
        let context = self.shared.context.clone();
        blocking(move || context.write_layer(&sandbox)).await
    }

    async fn base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError> {
        Ok(self.sandbox(incarnation).await?.record().image)
    }

    async fn set_egress(&self, incarnation: Incarnation, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        let sandbox = self.sandbox(incarnation).await?;
        let _guard = sandbox.operation_lock.lock().await;
        if let Some(live) = sandbox.live() {
            self.shared.context.network.set_egress(live.run.slot, egress).await?;
        }
        let (task_sandbox, egress) = (sandbox.clone(), egress.clone());
        blocking(move || {
            task_sandbox
                .update_record(|record| record.spec.egress = egress)
                .map_err(host("record a sandbox's egress policy"))
        })
        .await
    }

    async fn resize(&self, incarnation: Incarnation, resources: &Resources) -> Result<(), RuntimeError> {
        let sandbox = self.sandbox(incarnation).await?;
        let _guard = sandbox.operation_lock.lock().await;
        let (context, task_sandbox, resources) = (self.shared.context.clone(), sandbox.clone(), *resources);
        blocking(move || {
            context.resize(&task_sandbox, resources)?;
            context.update_colocation(&task_sandbox);
            Ok(())
        })
        .await
    }

    async fn stop(&self, incarnation: Incarnation, grace_ms: u64) -> Result<(), RuntimeError> {
        let sandbox = self.sandbox(incarnation).await?;
        let _guard = sandbox.lock_for_stop().await;
        if grace_ms > 0
            && let Some(live) = sandbox.live().filter(|live| live.is_guest_paused())
            && !sandbox.record().is_suspended
        {
            // The guest was paused for a memory copy. Resume it so that it can shut down gracefully.
            let task_sandbox = sandbox.clone();
            let resume =
                move || live.cgroup.thaw().and_then(|()| saved_memory::resume_guest(&task_sandbox, &live));
            if let Err(error) =
                blocking(move || resume().map_err(host("resume the sandbox's processes"))).await
            {
                tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot stop the processes gracefully; killing them");
            }
        }
        // Processes may write to volumes while they exit. A missing volume needs no lock.
        let volumes = self.shared.volumes_of(&sandbox).unwrap_or_default();
        let _volume_guards = tokio::time::timeout(QUIESCE_TIMEOUT, lock_volumes(&volumes)).await;
        terminate(&sandbox, Duration::from_millis(grace_ms)).await?;
        discard_memory(&sandbox).await
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        drop(self.shared.create_locks.lock(incarnation).await);
        let sandbox = match self.sandbox(incarnation).await {
            Err(RuntimeError::NotFound) => return Ok(()),
            sandbox => sandbox?,
        };
        let _guard = sandbox.lock_for_stop().await;
        sandbox.begin_removal();
        terminate(&sandbox, Duration::ZERO).await?;
        discard_memory(&sandbox).await?;
        thaw_volume_users(&sandbox).await?;
        let (context, task_sandbox) = (self.shared.context.clone(), sandbox.clone());
        blocking(move || {
            context.discard(&task_sandbox).map_err(host("remove a sandbox's disk"))?;
            context.release_layers(incarnation);
            Ok(())
        })
        .await?;
        self.sandboxes().remove(incarnation);
        self.shared.context.network.remove_egress_log(incarnation.sandbox_id);
        Ok(())
    }

    async fn list(&self) -> Result<Vec<Found>, RuntimeError> {
        self.ensure_loaded().await?;
        let state = |sandbox: &Sandbox| match sandbox.live() {
            Some(live) if live.is_paused().unwrap_or(false) => FoundState::Paused,
            Some(_) => FoundState::Running,
            None if sandbox.record().is_suspended => FoundState::Paused,
            None => FoundState::Stopped { exit_code: sandbox.last_exit().and_then(|exit| exit.code) },
        };
        let found =
            |(i, sandbox): (&Incarnation, &Arc<Sandbox>)| Found { incarnation: *i, state: state(sandbox) };
        Ok(self.sandboxes().iter().map(found).collect())
    }

    async fn wait(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError> {
        let sandbox = self.sandbox(incarnation).await?;
        let mut changes = sandbox.subscribe();
        loop {
            if let Some(live) = sandbox.live() {
                let mut ended = live.exit.subscribe();
                if let Ok(exit) = ended.wait_for(Option::is_some).await
                    && !sandbox.record().is_suspended
                {
                    return Ok(exit.clone().expect("wait_for only returns once the exit is set"));
                }
            }
            // A suspended sandbox has not exited, because it may be restored.
            if !sandbox.record().is_suspended || changes.changed().await.is_err() {
                break;
            }
        }
        let last =
            sandbox.last_exit().unwrap_or(LastExit { code: None, out_of_memory: false, kernel_panic: false });
        Ok(Exit { code: last.code, out_of_memory: last.out_of_memory, kernel_panic: last.kernel_panic })
    }

    async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError> {
        let live = self.running(incarnation).await?;
        blocking(move || live.sample_daemon().map_err(host("sample a sandbox's daemon"))).await
    }

    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError> {
        let live = self.running(incarnation).await?;
        if live.is_waiting_for_disk() {
            // Report this like an expired lease: the sandbox is frozen and will resume later.
            return Err(RuntimeError::Unleased);
        }
        match live.connect(&self.shared.context.namespaces, port).await {
            // gVisor's network stack is frozen with the sandbox, for example during a long capture.
            Err(RuntimeError::TimedOut(_))
                if live.run.own_network_stack && live.is_quiesced().unwrap_or(false) =>
            {
                Err(RuntimeError::Unleased)
            }
            Ok(stream) if live.run.kernel.properties().colocates_threads && live.colocation.mark_booted() => {
                let (context, sandbox) = (self.shared.context.clone(), self.sandbox(incarnation).await?);
                blocking(move || {
                    context.update_colocation(&sandbox);
                    Ok(stream)
                })
                .await
            }
            connected => connected,
        }
    }

    async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        let mut findings = self.shared.context.check();
        findings.extend(self.shared.context.network.check().await?);
        Ok(findings)
    }

    async fn halt(&self, mode: HaltMode, timeout: Duration) -> Result<(), RuntimeError> {
        self.halt_all(mode, timeout).await
    }

    async fn teardown(&self) -> Result<(), RuntimeError> {
        self.shared.shutdown.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
        self.shared.standby.close().await;
        self.ensure_loaded().await?;
        self.shared.context.pool.release_unused().await?;
        let all: Vec<Incarnation> = self.sandboxes().keys().copied().collect();
        let removals = futures_util::stream::iter(all).map(|incarnation| self.remove(incarnation));
        let removed: Vec<Result<(), RuntimeError>> =
            removals.buffer_unordered(TEARDOWN_CONCURRENCY).collect().await;
        // A sandbox that could not be removed may still be running, so keep its firewall rules and mounts for
        // the next attempt.
        removed.into_iter().collect::<Result<(), _>>()?;
        let context = self.shared.context.clone();
        context.pool.drain().await;
        // No sandboxes remain, so attempt both steps even if one fails.
        let network = context.network.teardown().await;
        let rest = blocking(move || {
            context.teardown().map_err(host("remove the runtime's resources from this host"))
        })
        .await;
        network.and(rest)
    }
}

#[async_trait]
impl BucketMounts for EmbeddedRuntime {
    async fn open_buckets(
        &self,
        _incarnation: Incarnation,
        buckets: &[BucketMount],
    ) -> Result<(), RuntimeError> {
        self.shared.context.buckets.update_credentials(buckets);
        Ok(())
    }

    async fn wait_for_uploads(
        &self,
        scope: UploadScope,
        timeout: Duration,
    ) -> Result<Vec<PendingUploads>, RuntimeError> {
        self.wait_for_buckets(&scope, timeout).await
    }
}

#[async_trait]
impl DiskPressure for EmbeddedRuntime {
    async fn frozen_for_disk(&self, known: Vec<Incarnation>) -> Result<Vec<Incarnation>, RuntimeError> {
        let mut frozen = self.shared.frozen_for_disk.subscribe();
        let changed = frozen.wait_for(|frozen| *frozen != known).await;
        Ok(changed.expect("the runtime owns the sender").clone())
    }
}
