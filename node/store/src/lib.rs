//! The node's image store: pulls, builds, replication, garbage collection, and the OCI registry and S3 endpoints.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod any_store;
pub mod blobs;
pub mod bucket;
pub mod build_logs;
pub mod catalogue;
pub mod credentials;
pub mod gc;
pub mod layers;
pub mod names;
pub mod registry;
pub mod replication;
pub mod replicator;
pub mod retention;
pub mod s3;
pub mod scrub;

use std::sync::Arc;

use anyhow::{Context, Result};
use atoll_api::ids::ImageRef;
use atoll_common::config::{Config, RuntimeKind};
use atoll_images::build::{BuildLimits, Builds};
use atoll_images::store::{CredentialsFile, HostPolicy, Registries, Store, StoreConfig};
use atoll_images::{EngineImages, ImageSource};
use atoll_reconciler::RunnerHandle;
use atoll_reconciler::build_host::{SandboxBuildConfig, SandboxBuildHost};
use atoll_runtime::Runtime;
use bytes::Bytes;
use tracing::{info, warn};

/// Opens the store, using blocking I/O. Must run as the node's user, who owns all files in the store.
pub fn open_store(config: &Config) -> Result<Store> {
    let dir = config.layout().store_dir();
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let private = &config.runtime.private_registries;
    let reach = match private.contains("*") {
        true => HostPolicy::AllowAll,
        false => HostPolicy::PublicOrListed(private.clone()),
    };
    let registries = Registries { host_policy: reach, ..registries(config)? };
    let store = StoreConfig { dir, seeds: config.runtime.seeds.clone(), registries };
    Store::open(store).context("open the store of images")
}

fn registries(config: &Config) -> Result<Registries> {
    let mut configured = Registries::default();
    for (host, registry) in &config.runtime.registries {
        if !registry.mirrors.is_empty() {
            configured.mirrors.insert(host.clone(), registry.mirrors()?);
        }
        if let (Some(username), Some(path)) = (&registry.username, &registry.password_file) {
            // Report an unreadable file at startup rather than at the first pull.
            std::fs::read_to_string(path)
                .with_context(|| format!("read the password of {host} in {}", path.display()))?;
            let file = CredentialsFile { username: username.clone(), password_file: path.clone() };
            configured.credentials.insert(host.clone(), file);
        }
    }
    Ok(configured)
}

/// Unpacks the default snapshot's image, so that the first create does not wait for it. Does not fetch a
/// missing image, because the node works without it.
pub async fn unpack_base(config: &Config, store: &Store, runner: &RunnerHandle, layers: &layers::LayerCache) {
    let image = &ImageRef::from(config.runtime.image.as_str());
    let is_local = image.parse().is_ok_and(|name| store.local_name(&name).is_some());
    if config.runtime.kind == RuntimeKind::Docker || !is_local {
        return;
    }
    let unpack = async {
        runner.ensure_image(image).await?;
        // That may have fetched only an index. Sandboxes would then read each file from another node, possibly far away.
        layers.complete(image).await
    };
    match unpack.await {
        Ok(()) => info!(%image, "the base image is unpacked"),
        Err(error) => warn!(%image, %error, "the base image is not unpacked, a create will try again"),
    }
}

/// Returns the runner's image source.
pub fn source(config: &Config, store: &Store) -> Arc<dyn ImageSource> {
    match config.runtime.kind {
        RuntimeKind::Embedded | RuntimeKind::Gvisor | RuntimeKind::Vm => Arc::new(store.clone()),
        RuntimeKind::Docker => Arc::new(EngineImages { store: Some(store.clone()) }),
    }
}

/// Builds images on this node. Shut down `builds` before `host`.
#[derive(Clone)]
pub struct ImageBuilds {
    pub builds: Builds,
    pub host: SandboxBuildHost,
}

impl ImageBuilds {
    /// Opens the builder and cleans up after builds of a previous process. Returns `None` with the Docker
    /// runtime, which manages its own images.
    pub async fn open(
        config: &Config,
        runtime: Arc<dyn Runtime>,
        store: &Store,
        daemon: Bytes,
    ) -> Result<Option<ImageBuilds>> {
        if config.runtime.kind == RuntimeKind::Docker {
            return Ok(None);
        }
        let layout = config.layout();
        let mut steps = SandboxBuildConfig::new(layout.build_steps_dir(), daemon);
        steps.cache.bytes_max = u64::from(config.runtime.builds_budget_gib) << 30;
        let host = SandboxBuildHost::open(runtime, store.clone(), steps).await.context("open the builds")?;
        let limits =
            BuildLimits { parallel_max: config.concurrency().builds as usize, ..BuildLimits::default() };
        let builds = Builds::open(Arc::new(host.clone()), layout.builds_dir(), limits);
        Ok(Some(ImageBuilds { builds: builds.context("open the builds' logs")?, host }))
    }

    /// Cancels running builds and waits for their cleanup.
    pub async fn shutdown(&self) {
        self.builds.shutdown().await;
        self.host.close().await;
    }
}
