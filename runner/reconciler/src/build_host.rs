//! Runs builds on a node, using its blob store and one sandbox per RUN. Each build supplies its own
//! [`BaseAccess`], so this module is independent of organizations and credential sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Resources;
use atoll_images::ImageSource;
use atoll_images::build::{
    Admitted, BaseAccess, BaseImage, BuildError, BuildHost, BuildLog, Downloads, Folders, Made, Ran, RunStep,
    read_config,
};
use atoll_images::store::{Progress, Store, StoreError};
use atoll_runtime::{Digest, Image, Layer, Runtime, RuntimeError, blocking};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::mount::Mounts;

mod cache;
mod exec;
mod step;
mod text;

pub use cache::CacheLimits;
use cache::StepCache;
use step::{Step, Steps};
use text::Text;

/// Number of output chunks (at most 64 KiB each) buffered for the log before backpressure blocks the program.
const OUTPUT_WAITING_MAX: usize = 8;
/// Interval between cleanup attempts while the runner process is unavailable.
const TIDY_AGAIN_AFTER: Duration = Duration::from_secs(5);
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
    steps: Arc<Steps>,
    cache: Arc<StepCache>,
    downloads: Downloads,
    folders: Folders,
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
        let downloads = Downloads::new(store.reach().clone()).map_err(RuntimeError::Host)?;
        let steps = Arc::new(Steps::new(runtime, store, mounts, resources));
        let (closing, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (left, stop) = (steps.clone(), closing.clone());
        tasks.spawn(async move {
            let tidied = async {
                while let Err(error) = left.tidy().await {
                    tracing::debug!(%error, "cannot remove leftover build sandboxes yet");
                    tokio::time::sleep(TIDY_AGAIN_AFTER).await;
                }
            };
            stop.run_until_cancelled(tidied).await
        });
        let (cache, folders) = (Arc::new(cache), Folders::default());
        Ok(SandboxBuildHost(Arc::new(Inner { steps, cache, downloads, folders, closing, tasks })))
    }

    /// Returns the blobs that the store should retain for the step cache if space allows. Losing a blob only
    /// causes its step to run again.
    pub fn cached_blobs(&self) -> BTreeSet<Digest> {
        self.0.cache.blobs()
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
        let Admitted { reference, identities } = access.admit(reference).await.map_err(BuildError::Host)?;
        let download = Arc::new(Download::default());
        let told = download.clone();
        let progress = Progress::new(move |blob, written, bytes| told.note(blob, written, bytes));
        let mut pulling = std::pin::pin!(self.store().pull_as_any(&reference, identities, progress));
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        // The first tick completes immediately.
        ticks.tick().await;
        let pulled = loop {
            tokio::select! {
                pulled = &mut pulling => break pulled.map_err(store_error)?,
                _ = ticks.tick() => download.say(log),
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

    async fn fetch(&self, url: &str, mut into: File) -> Result<i64, BuildError> {
        self.0.downloads.fetch(url, &mut into).await.map_err(BuildError::Host)
    }

    fn folders(&self) -> &Folders {
        &self.0.folders
    }

    async fn run(
        &self,
        image: &Image,
        run: &RunStep,
        isolation: Isolation,
        log: &BuildLog,
    ) -> Result<Ran, BuildError> {
        let cancel = self.0.closing.child_token();
        let (output, mut heard) = mpsc::channel(OUTPUT_WAITING_MAX);
        let step = Step {
            steps: self.0.steps.clone(),
            image: image.clone(),
            run: run.clone(),
            isolation,
            output,
            cancel: cancel.clone(),
        };
        // Spawn a task, because cleanup must run even if this future is dropped.
        let _cancelled_when_dropped = cancel.drop_guard();
        let step = self.0.tasks.spawn(step.run());
        let mut text = Text::default();
        while let Some(bytes) = heard.recv().await {
            log.append(text.push(&bytes).as_bytes());
        }
        log.append(text.end().as_bytes());
        step.await.unwrap_or_else(|error| Err(BuildError::Host(format!("a step was interrupted: {error}"))))
    }

    async fn cached(&self, key: &Digest) -> Option<Made> {
        let (cache, store, key) = (self.0.cache.clone(), self.store().clone(), *key);
        let found = tokio::task::spawn_blocking(move || {
            let made = cache.get(&key)?;
            // Opening the blob counts as a use, after which the store keeps it for a while.
            if made.is_some_and(|layer| store.open_here(&layer.blob).is_none()) {
                cache.forget(&key);
                return None;
            }
            Some(made)
        });
        found.await.unwrap_or_default()
    }

    async fn remember(&self, key: &Digest, made: &Made) {
        let (cache, key, made) = (self.0.cache.clone(), *key, *made);
        let put = tokio::task::spawn_blocking(move || cache.put(&key, &made)).await;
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
struct Download(Mutex<BTreeMap<Digest, (u64, u64)>>);

impl Download {
    fn note(&self, blob: &Digest, written: u64, bytes: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(*blob, (written, bytes));
    }

    fn say(&self, log: &BuildLog) {
        let blobs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !blobs.is_empty() {
            let (written, bytes) = blobs.values().fold((0, 0), |sum, blob| (sum.0 + blob.0, sum.1 + blob.1));
            log.line(&format!(" ---> Pulled {:.1} of {:.1} MB", written as f64 / MB, bytes as f64 / MB));
        }
    }
}
