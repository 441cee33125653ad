//! Runs builds on a node, using its blob store and one sandbox per RUN. Each build supplies its own
//! [`BaseAccess`], so this module is independent of organizations and credential sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::egress::{EgressPolicy, Ruleset};
use atoll_api::ids::OrganizationId;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Resources;
use atoll_images::ImageSource;
use atoll_images::build::{
    AuthorizedBase, BaseAccess, BaseImage, BuildError, BuildHost, BuildLog, Downloads, RunOutput, RunStep,
    StepOutput, read_config,
};
use atoll_images::store::{Progress, Store, StoreError};
use atoll_runtime::{AsyncKeyedMutex, Digest, Image, Incarnation, Layer, Runtime, RuntimeError, blocking};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::mount::Mounts;

mod cache;
mod exec;
mod step;
mod text;

pub use cache::CacheLimits;
use cache::StepCache;
use step::{Step, StepContext};
use text::Utf8Decoder;

/// Number of output chunks (at most 64 KiB each) buffered for the log before backpressure blocks the program.
const OUTPUT_BUFFER_CHUNKS: usize = 8;
/// Interval between cleanup attempts while the runner process is unavailable.
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between download progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const MB: f64 = 1e6;

#[derive(Debug, Clone)]
pub struct SandboxBuildConfig {
    /// A dedicated absolute path under the node's data directory, for the step cache and the directories
    /// mounted into steps. Must not be on a `noexec` file system.
    pub dir: PathBuf,
    /// The static binary that runs inside every sandbox as its first process.
    pub daemon_binary: Bytes,
    /// Resources per step. They do not count against the node's sandbox capacity, so builds may use up to
    /// `BuildLimits::parallel_max` times this amount in addition.
    pub resources: Resources,
    pub cache: CacheLimits,
}

impl SandboxBuildConfig {
    pub fn new(dir: PathBuf, daemon_binary: Bytes) -> SandboxBuildConfig {
        SandboxBuildConfig {
            dir,
            daemon_binary,
            resources: Resources { cpu: 2, memory_gib: 4, disk_gib: 20 },
            cache: CacheLimits::default(),
        }
    }
}

/// A handle. Open only one per node, because it removes the sandboxes of all steps that it did not start.
#[derive(Clone)]
pub struct SandboxBuildHost(Arc<Inner>);

struct Inner {
    steps: Arc<StepContext>,
    cache: Arc<StepCache>,
    downloads: Downloads,
    cache_locks: AsyncKeyedMutex<Digest>,
    closing: CancellationToken,
    tasks: TaskTracker,
}

impl SandboxBuildHost {
    /// Opens the host. Leftover steps of an earlier process are removed in the background once the runner
    /// process is available.
    pub async fn open(
        runtime: Arc<dyn Runtime>,
        store: Store,
        config: SandboxBuildConfig,
    ) -> Result<SandboxBuildHost, RuntimeError> {
        let SandboxBuildConfig { dir, daemon_binary, resources, cache: cache_limits } = config;
        let (mounts, cache) = blocking(move || {
            let mounts = Mounts::open(&dir, &daemon_binary)?;
            let cache = StepCache::open(dir.join("cache"), cache_limits).map_err(|error| {
                RuntimeError::Host(format!("open the builds' cache in {}: {error}", dir.display()))
            })?;
            Ok((mounts, cache))
        })
        .await?;
        let downloads = Downloads::new(store.host_policy().clone()).map_err(RuntimeError::Host)?;
        let steps = Arc::new(StepContext::new(runtime, store, mounts, resources));
        let (closing, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (cleanup_steps, stop) = (steps.clone(), closing.clone());
        tasks.spawn(async move {
            let cleanup = async {
                while let Err(error) = cleanup_steps.clean_up().await {
                    tracing::debug!(%error, "cannot remove leftover build sandboxes yet");
                    tokio::time::sleep(CLEANUP_RETRY_INTERVAL).await;
                }
            };
            stop.run_until_cancelled(cleanup).await
        });
        let (cache, cache_locks) = (Arc::new(cache), AsyncKeyedMutex::default());
        Ok(SandboxBuildHost(Arc::new(Inner { steps, cache, downloads, cache_locks, closing, tasks })))
    }

    /// Returns the blobs that the store should retain for the step cache if space allows. Losing a blob only
    /// causes its step to run again.
    pub fn cached_blobs(&self) -> BTreeSet<Digest> {
        self.0.cache.blobs()
    }

    /// Returns the egress rules of a running step. The channel closes when the step ends.
    pub fn egress_rules(&self, incarnation: Incarnation) -> Option<watch::Receiver<Arc<Ruleset>>> {
        self.0.steps.egress_rules.lock().get(&incarnation).map(watch::Sender::subscribe)
    }

    /// Cancels running steps and waits until their sandboxes are removed. Call it after
    /// [`atoll_images::build::Builds::shutdown`].
    pub async fn close(&self) {
        self.0.closing.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    fn store(&self) -> &Store {
        &self.0.steps.store
    }
}

#[async_trait]
impl BuildHost for SandboxBuildHost {
    async fn base(
        &self,
        reference: &str,
        access: &dyn BaseAccess,
        log: &BuildLog,
    ) -> Result<BaseImage, BuildError> {
        let AuthorizedBase { reference, identities } =
            access.authorize(reference).await.map_err(BuildError::Host)?;
        let download = Arc::new(PullProgress::default());
        let recorder = download.clone();
        let progress = Progress::new(move |blob, written, bytes| recorder.update(blob, written, bytes));
        let on_retry = |reason: &str| log.line(&format!(" ---> Retrying, because {reason}"));
        let mut pulling =
            std::pin::pin!(self.store().pull_with_retry(&reference, identities, progress, on_retry));
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        // The first tick completes immediately.
        ticks.tick().await;
        let pulled = loop {
            tokio::select! {
                pulled = &mut pulling => break pulled.map_err(store_error)?,
                _ = ticks.tick() => download.write_to(log),
            }
        };
        log.line(&format!(" ---> {}", pulled.pinned));
        let image = Image { reference: reference.clone(), ..pulled.image };
        let id = image.id.ok_or_else(|| BuildError::Host("the image has no configuration".into()))?;
        let config = read_config(&self.store().config_json(&id).await.map_err(store_error)?)
            .map_err(BuildError::Host)?;
        Ok(BaseImage { image, config })
    }

    async fn open(&self, layer: &Layer) -> Result<File, BuildError> {
        Ok(ImageSource::open(self.store(), &layer.blob).await?)
    }

    async fn add_layer(&self, tar: File) -> Result<Layer, BuildError> {
        let mut writer = self.store().writer().map_err(store_error)?;
        writer.copy_from(tokio::fs::File::from_std(tar)).await.map_err(store_error)?;
        self.store().finish_layer(writer).await.map_err(store_error)
    }

    async fn fetch(&self, url: &str, egress: &EgressPolicy, mut into: File) -> Result<i64, BuildError> {
        self.0.downloads.fetch(url, egress, &mut into).await
    }

    fn cache_locks(&self) -> &AsyncKeyedMutex<Digest> {
        &self.0.cache_locks
    }

    async fn run(
        &self,
        image: &Image,
        run: &RunStep,
        isolation: Isolation,
        organization_id: Option<OrganizationId>,
        egress: &EgressPolicy,
        log: &BuildLog,
    ) -> Result<RunOutput, BuildError> {
        if egress.has_http_rules() {
            log.line(" ---> The egress policy has HTTP rules, so RUN ignores its rules that allow hosts");
        }
        let cancel = self.0.closing.child_token();
        let (output, mut output_rx) = mpsc::channel(OUTPUT_BUFFER_CHUNKS);
        let step = Step {
            context: self.0.steps.clone(),
            image: image.clone(),
            run: run.clone(),
            isolation,
            organization_id,
            policy: egress.for_build(),
            output,
            cancel: cancel.clone(),
        };
        // Spawn a task, because cleanup must run even if this future is dropped.
        let _cancel_guard = cancel.drop_guard();
        let step = self.0.tasks.spawn(step.run());
        let mut text = Utf8Decoder::default();
        while let Some(bytes) = output_rx.recv().await {
            log.append(text.push(&bytes).as_bytes());
        }
        log.append(text.finish().as_bytes());
        step.await.unwrap_or_else(|error| Err(BuildError::Host(format!("a step was interrupted: {error}"))))
    }

    async fn cached(&self, key: &Digest) -> Option<StepOutput> {
        let (cache, store, key) = (self.0.cache.clone(), self.store().clone(), *key);
        let found = tokio::task::spawn_blocking(move || {
            let output = cache.get(&key)?;
            // Opening the blob counts as a use, after which the store keeps it for a while.
            if output.is_some_and(|layer| store.open_local(&layer.blob).is_none()) {
                cache.invalidate(&key);
                return None;
            }
            Some(output)
        });
        found.await.unwrap_or_default()
    }

    async fn cache_step(&self, key: &Digest, output: &StepOutput) {
        let (cache, key, output) = (self.0.cache.clone(), *key, *output);
        let put = tokio::task::spawn_blocking(move || cache.put(&key, &output)).await;
        if let Err(error) = put.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            tracing::warn!(%error, "cannot cache a build step");
        }
    }

    async fn add_image(&self, config: Vec<u8>, layers: &[Layer]) -> Result<Image, BuildError> {
        let (digest, image) = self.store().put_image(&config, layers).await.map_err(store_error)?;
        // The image is referenced by its manifest digest until it is named.
        Ok(Image { reference: digest.to_string(), ..image })
    }
}

fn store_error(error: StoreError) -> BuildError {
    RuntimeError::from(error).into()
}

/// The progress of an image's blobs, each as (bytes written, bytes in total).
#[derive(Default)]
struct PullProgress(Mutex<BTreeMap<Digest, (u64, u64)>>);

impl PullProgress {
    fn update(&self, blob: &Digest, written: u64, bytes: u64) {
        self.0.lock().insert(*blob, (written, bytes));
    }

    fn write_to(&self, log: &BuildLog) {
        let blobs = self.0.lock();
        if !blobs.is_empty() {
            let (written, bytes) = blobs.values().fold((0, 0), |sum, blob| (sum.0 + blob.0, sum.1 + blob.1));
            log.line(&format!(" ---> Pulled {:.1} of {:.1} MB", written as f64 / MB, bytes as f64 / MB));
        }
    }
}
