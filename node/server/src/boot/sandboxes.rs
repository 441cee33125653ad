//! Second stage: the runner client and the image store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use atoll_certs::system_roots::SystemRoots;
use atoll_cluster::membership::heartbeat::Heartbeats;
use atoll_cluster::membership::peers::Load;
use atoll_cluster::routing::activity::Activity;
use atoll_common::config::{Config, RuntimeKind};
use atoll_consensus::ClusterGroup;
use atoll_images::store::Store;
use atoll_process::runner;
use atoll_reconciler::{Report, Runner, RunnerConfig, RunnerHandle};
use atoll_runtime::embedded::buckets;
use atoll_store::ImageBuilds;
use atoll_store::blobs::{self, BlobAccess, PeerStores};
use atoll_store::bucket::{Bucket, RemoteSources};
use atoll_store::credentials::RegistryPasswords;
use atoll_store::layers::{Dependencies, LayerCache};
use bytes::Bytes;
use tokio::sync::mpsc;
use tracing::warn;

use super::replicas::Replicas;
use super::{Process, host};

/// How long to wait for the runner process, which starts concurrently. After that, the node serves requests
/// that need no local sandbox.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(10);
/// The capacity of the queue of runner reports waiting to be proposed.
const REPORTS_QUEUED_MAX: usize = 1024;

pub(super) struct Sandboxes {
    pub(super) runner: RunnerHandle,
    pub(super) store: Store,
    pub(super) layers: Arc<LayerCache>,
    pub(super) passwords: RegistryPasswords,
    /// `None` with the Docker runtime, which keeps its own images.
    pub(super) builds: Option<ImageBuilds>,
    pub(super) peer_stores: PeerStores,
    /// `None` if no bucket is configured.
    pub(super) bucket: Option<Bucket>,
    pub(super) blob_access: Arc<BlobAccess>,
    pub(super) activity: Arc<Activity>,
    pub(super) roots: SystemRoots,
}

impl Sandboxes {
    /// Also returns the channel of the runner's reports.
    pub(super) async fn start(
        process: &Process,
        replicas: &Replicas,
        daemon: &'static [u8],
    ) -> Result<(Sandboxes, mpsc::Receiver<Report>)> {
        let Process { config, tasks, cancel, .. } = process;
        let Replicas { me, secrets, link, cluster, peers, grants, .. } = replicas;
        let runtime = runner::remote(config);
        let (reports_out, reports) = mpsc::channel(REPORTS_QUEUED_MAX);
        let store = atoll_store::open_store(config)?;
        let passwords = RegistryPasswords { cluster: cluster.clone(), secrets: secrets.clone() };
        store.set_known_credentials(Arc::new(passwords.clone()));
        let daemon = Bytes::from_static(daemon);
        let builds = ImageBuilds::open(config, runtime.clone(), &store, daemon.clone()).await?;
        let source = atoll_store::source(config, &store);
        let others = blobs::peer_lister(cluster.clone(), config.region.clone(), *me);
        let peer_stores = PeerStores::new(link.clone(), others);
        let dependencies = Dependencies {
            me: *me,
            store: store.clone(),
            source: source.clone(),
            runtime: runtime.clone(),
            peers: peer_stores.clone(),
            cluster: cluster.clone(),
            region: replicas.region.clone(),
            tasks: tasks.tracker.clone(),
            cancel: cancel.clone(),
        };
        let layers = LayerCache::new(dependencies, config.runtime.has_lazy_images());
        let roots = tokio::task::spawn_blocking(SystemRoots::load)
            .await
            .context("read the system's root certificates")?;
        let runner = Runner::start(runner_config(config, &roots, daemon), runtime, source, reports_out)
            .await
            .context("open the directory of this node's sandboxes")?;
        let first_check = cancel.run_until_cancelled(runner.wait_until_scanned());
        if tokio::time::timeout(RUNNER_TIMEOUT, first_check).await.is_err() {
            warn!("no sandbox can run here yet; everything else is served");
        }
        let bucket = region_bucket(process, cluster).await?;
        peer_stores.set_cluster(cluster.clone());
        store.set_peers(Arc::new(RemoteSources { nodes: peer_stores.clone(), bucket: bucket.clone() }));
        layers.start();
        let (base, stop) = (unpack_base(config, &store, &runner, layers.clone()), cancel.clone());
        tasks.spawn(async move { stop.run_until_cancelled(base).await });

        let activity = Arc::new(Activity::default());
        let heartbeats = Heartbeats {
            home: config.region.clone(),
            cluster: cluster.clone(),
            region: replicas.region.clone(),
            drivers: replicas.streams.drivers.clone(),
            peers: peers.clone(),
            link: link.clone(),
            settings: replicas.settings.clone(),
            load: load_reporter(runner.clone(), config),
            activity: activity.clone(),
            grants: grants.clone(),
        };
        tasks.spawn(heartbeats.run(cancel.clone()));
        let blob_access = Arc::new(BlobAccess::new(store.clone()));
        let sandboxes = Sandboxes {
            runner,
            store,
            layers,
            passwords,
            builds,
            peer_stores,
            bucket,
            blob_access,
            activity,
            roots,
        };
        Ok((sandboxes, reports))
    }

    /// Shuts down builds and the runner client. Sandboxes keep running.
    pub(super) async fn stop(&self) {
        if let Some(images) = &self.builds {
            images.shutdown().await;
        }
        self.runner.shutdown().await;
    }
}

/// Opens the region's bucket. Its prefix depends on the region's record, which may not have replicated yet if
/// this node just joined.
async fn region_bucket(process: &Process, cluster: &ClusterGroup) -> Result<Option<Bucket>> {
    let Process { config, cancel, .. } = process;
    let mut changes = cluster.changes();
    let is_known = || cluster.read(|state| state.regions.contains_key(&config.region));
    while config.bucket.is_some() && !is_known() {
        tokio::select! {
            _ = cancel.cancelled() => bail!("stopped while waiting for the region"),
            changed = changes.changed() => changed.context("the cluster's replica has stopped")?,
        }
    }
    cluster.read(|state| Bucket::for_region(config, state))
}

fn runner_config(config: &Config, roots: &SystemRoots, daemon: Bytes) -> RunnerConfig {
    RunnerConfig {
        operations_max: config.concurrency().operations as usize,
        captures_max: config.concurrency().saves as usize,
        after_restart: config.runtime.after_restart,
        roots_pem: roots.pem.clone(),
        probe_image: config.runtime.image.clone(),
        ..RunnerConfig::new(config.layout().runner_dir(), daemon)
    }
}

fn unpack_base(
    config: &Config,
    store: &Store,
    runner: &RunnerHandle,
    layers: Arc<LayerCache>,
) -> impl Future<Output = ()> + Send + 'static {
    let (config, store, runner) = (config.clone(), store.clone(), runner.clone());
    async move { atoll_store::unpack_base(&config, &store, &runner, &layers).await }
}

fn load_reporter(runner: RunnerHandle, config: &Config) -> Box<dyn Fn() -> Load + Send + Sync> {
    let (runtime, sampler) = (config.runtime.kind, host::HostSampler::new(config.memory_cgroup_link()));
    let memory_format = host::memory_format(&config.runtime.gvisor_cpu_features);
    Box::new(move || {
        let status = runner.status();
        let counts = status.counts;
        let sample = sampler.sample();
        Load {
            creates_in_flight: counts.operations_waiting as u32 + counts.operations_running as u32,
            cpu_busy_permille: sample.cpu_busy_permille,
            pressure: sample.pressure,
            cannot_run: status.unready_reason().is_some(),
            uses_docker: runtime == RuntimeKind::Docker,
            mounts_buckets: runtime != RuntimeKind::Docker && buckets::is_client_installed(),
            memory_format,
            is_failing: runner.is_failing(),
            host: sample.resources,
            clock_ms: None,
            shutdown: None,
        }
    })
}
