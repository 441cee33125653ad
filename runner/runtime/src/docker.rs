//! Runs sandboxes as Docker containers, through the engine's Unix socket. Only this module uses bollard.
//!
//! Their isolation is defined in `docker/container.rs` (capabilities, limits, masked paths) and `docker/firewall.rs`
//! (what they cannot reach). `namespace.rs` connects into them.

mod commit;
mod container;
mod egress;
mod engine;
mod firewall;
mod host;
mod images;
mod mtu;

use std::collections::HashMap;
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use atoll_api::ids::{Generation, NodeId};
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, NetworkCreateRequest};
use bollard::query_parameters as query;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use crate::capabilities::{
    BucketMounts, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, IndexedLayers, MemoryImages,
    RunnerConnection, SelfTest,
};
use crate::daemon_sample::DaemonSample;
use crate::docker::engine::{Engine, RequestError};
use crate::docker::firewall::Firewall;
use crate::docker::host::HostFacts;
use crate::image::{CommittedImage, Digest, Image};
use crate::mount_dir::MountDir;
use crate::namespace::{NamespaceHandle, Namespaces};
use crate::runtime::{
    Exit, Finding, Found, FoundState, HaltMode, Incarnation, LayerTar, Runtime, RuntimeError,
};

/// Containers that a teardown removes concurrently.
const TEARDOWN_CONCURRENCY: usize = 8;
/// How long the engine may take to notice an exit that the kernel has already reported.
const EXIT_NOTICE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a removal that another caller started.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between garbage collections of unused imported images.
const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// How long an unused image is kept after it was last requested.
const UNUSED_IMAGE_TTL: Duration = Duration::from_secs(24 * 3600);
const IMAGE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const LABEL_NODE: &str = "atoll.node";
pub(crate) const LABEL_SANDBOX: &str = "atoll.sandbox";
pub(crate) const LABEL_GENERATION: &str = "atoll.generation";

#[derive(Debug, Clone)]
pub struct DockerConfig {
    pub node_id: NodeId,
    /// The engine's Unix socket.
    pub socket: PathBuf,
    /// Name of the node's own Docker network.
    pub network: String,
    /// The network's bridge on the host: begins with [`BRIDGE_PREFIX`], at most 15 characters.
    pub bridge: String,
    /// Nameservers of sandboxes. If empty, they use the host's.
    pub nameservers: Vec<IpAddr>,
    /// The UDP ports of the mesh, which sandboxes cannot reach on any host.
    pub mesh_ports: Vec<u16>,
    /// Maximum processes and threads per sandbox. Beyond that, the kernel refuses to fork.
    pub pids_max: u32,
    /// [`Runtime::check`] warns when the engine's disk has less free space than this.
    pub disk_free_bytes_min: u64,
    /// Images that [`Runtime::check`] expects on the node.
    pub images: Vec<String>,
}

/// Firewall rules match this prefix to isolate the sandboxes of all nodes on a host from each other.
pub const BRIDGE_PREFIX: &str = "atl-";
const BRIDGE_NAME_BYTES_MAX: usize = 15;

impl DockerConfig {
    /// Returns a configuration with names derived from the node ID, so that several nodes can share a host.
    pub fn for_node(node_id: NodeId) -> DockerConfig {
        let node = node_id.to_string();
        DockerConfig {
            node_id,
            socket: PathBuf::from("/var/run/docker.sock"),
            network: format!("atoll-{node}"),
            bridge: format!("{BRIDGE_PREFIX}{}", &node[..11]),
            nameservers: Vec::new(),
            mesh_ports: Vec::new(),
            pids_max: 2048,
            disk_free_bytes_min: 2 << 30,
            images: Vec::new(),
        }
    }

    /// `atoll-<node, 8 digits>-<sandbox>-g<generation>`
    fn container_name(&self, incarnation: Incarnation) -> String {
        let node = self.node_id.to_string();
        format!("atoll-{}-{}-g{}", &node[..8], incarnation.sandbox_id, incarnation.generation)
    }
}

pub struct DockerRuntime {
    config: DockerConfig,
    engine: Engine,
    firewall: Firewall,
    namespaces: Namespaces,
    /// Cached process and network namespace handles of running sandboxes.
    live: Mutex<HashMap<Incarnation, Arc<NamespaceHandle>>>,
    /// The engine's names for images of the node's store, and when each was last requested.
    names: Mutex<HashMap<Digest, (String, Instant)>>,
    /// Serializes imports, so that concurrent requests for an image load it once.
    import_lock: tokio::sync::Mutex<()>,
    last_gc: Mutex<Instant>,
    facts: Mutex<Option<HostFacts>>,
    /// Whether the network and firewall rules are known to be in place. Required before any sandbox starts.
    isolation_ready: AtomicBool,
    /// Serializes [`Runtime::prepare`].
    prepare_lock: tokio::sync::Mutex<()>,
}

impl DockerRuntime {
    /// Does not connect to the engine yet. Fails with [`RuntimeError::Host`] if a name is invalid.
    pub fn new(config: DockerConfig) -> Result<DockerRuntime, RuntimeError> {
        let fits = config.bridge.starts_with(BRIDGE_PREFIX) && config.bridge.len() <= BRIDGE_NAME_BYTES_MAX;
        let is_valid_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        if !fits || !is_valid_name(&config.bridge) || !is_valid_name(&config.network) {
            return Err(RuntimeError::Host(format!(
                "the bridge name {} must begin with {BRIDGE_PREFIX} and have at most {BRIDGE_NAME_BYTES_MAX} \
                 letters, digits and dashes, and so the network name {}",
                config.bridge, config.network
            )));
        }
        let namespaces = Namespaces::spawn()
            .map_err(|error| RuntimeError::Host(format!("cannot spawn the dialling threads: {error}")))?;
        Ok(DockerRuntime {
            engine: Engine::new(config.socket.clone()),
            firewall: Firewall::new(&config.network, &config.bridge, &config.mesh_ports),
            namespaces,
            live: Mutex::default(),
            names: Mutex::default(),
            import_lock: tokio::sync::Mutex::default(),
            last_gc: Mutex::new(Instant::now()),
            facts: Mutex::default(),
            isolation_ready: AtomicBool::new(false),
            prepare_lock: tokio::sync::Mutex::new(()),
            config,
        })
    }

    async fn try_prepare(&self) -> Result<(), RuntimeError> {
        let facts = HostFacts::read(&self.engine).await?;
        *self.facts.lock() = Some(facts);
        self.ensure_network().await?;
        host::require_bridge_filtering()?;
        self.firewall.ensure().await
    }

    async fn ensure_network(&self) -> Result<(), RuntimeError> {
        let name = &self.config.network;
        let inspected = self
            .engine
            .request(|docker| async move {
                docker.inspect_network(name, None::<query::InspectNetworkOptions>).await
            })
            .await;
        let mut options = HashMap::from([
            ("com.docker.network.bridge.name".to_owned(), self.config.bridge.clone()),
            ("com.docker.network.bridge.enable_icc".to_owned(), "false".to_owned()),
        ]);
        match inspected {
            Ok(network) => {
                let labels = network.labels.unwrap_or_default();
                let found = network.options.unwrap_or_default();
                let ours = labels.get(LABEL_NODE) == Some(&self.config.node_id.to_string())
                    && options.iter().all(|(key, value)| found.get(key) == Some(value))
                    && network.enable_ipv6 != Some(true);
                ours.then_some(()).ok_or_else(|| {
                    RuntimeError::Host(format!(
                        "a Docker network named {name} exists and is not this node's: remove it with \
                         `docker network rm {name}`"
                    ))
                })
            }
            Err(RequestError::NotFound(_)) => {
                options.insert("com.docker.network.driver.mtu".to_owned(), mtu::from_host().to_string());
                let request = &NetworkCreateRequest {
                    name: name.clone(),
                    driver: Some("bridge".to_owned()),
                    // The firewall rules cover IPv4 only.
                    enable_ipv6: Some(false),
                    options: Some(options),
                    labels: Some(HashMap::from([(LABEL_NODE.to_owned(), self.config.node_id.to_string())])),
                    ..NetworkCreateRequest::default()
                };
                self.engine
                    .request(|docker| async move { docker.create_network(request.clone()).await })
                    .await
                    .map_err(|error| error.into_host_error("create the network of this node's sandboxes"))?;
                Ok(())
            }
            Err(error) => Err(error.into_host_error("look for the network of this node's sandboxes")),
        }
    }

    /// Returns the sandbox's process and namespace handles. Queries the engine once per run.
    async fn live(&self, incarnation: Incarnation) -> Result<Arc<NamespaceHandle>, RuntimeError> {
        if let Some(live) = self.live.lock().get(&incarnation) {
            return Ok(live.clone());
        }
        let name = &self.config.container_name(incarnation);
        let inspected = self
            .engine
            .request(|docker| async move {
                docker.inspect_container(name, None::<query::InspectContainerOptions>).await
            })
            .await
            .map_err(|error| error.into_sandbox_error("inspect"))?;
        let state = inspected.state.unwrap_or_default();
        let pid = state.pid.and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 0);
        let (Some(true), Some(pid), Some(id)) = (state.running, pid, inspected.id) else {
            return Err(RuntimeError::NotRunning);
        };
        let live = Arc::new(NamespaceHandle::open(pid, &id)?);
        self.live.lock().insert(incarnation, live.clone());
        Ok(live)
    }

    fn facts(&self) -> Result<HostFacts, RuntimeError> {
        let facts = self.facts.lock().clone();
        facts.ok_or_else(|| RuntimeError::Host("the Docker engine was not prepared".into()))
    }

    /// Rejects a change of disk size, because the engine cannot resize a container's disk.
    async fn reject_disk_resize(&self, name: &str, resources: &Resources) -> Result<(), RuntimeError> {
        let inspected = self
            .engine
            .request(|docker| async move {
                docker.inspect_container(name, None::<query::InspectContainerOptions>).await
            })
            .await
            .map_err(|error| error.into_sandbox_error("inspect"))?;
        let options = inspected.host_config.and_then(|config| config.storage_opt).unwrap_or_default();
        match options.get("size") {
            Some(size) if *size != container::disk_size(resources) => Err(RuntimeError::Spec(
                "Docker's engine cannot change the size of a disk: archive the sandbox, resize it, and start it again"
                    .into(),
            )),
            _ => Ok(()),
        }
    }

    /// Removes images that have not been requested recently from the engine.
    async fn collect_images(&self) {
        {
            let mut last_gc = self.last_gc.lock();
            if last_gc.elapsed() < IMAGE_GC_INTERVAL {
                return;
            }
            *last_gc = Instant::now();
        }
        self.names.lock().retain(|_, (_, requested_at)| requested_at.elapsed() < UNUSED_IMAGE_TTL);
        let wanted = self.names.lock().values().map(|(name, _)| name.clone()).collect();
        images::collect(&self.engine, &wanted).await;
    }

    fn forget(&self, incarnation: Incarnation) {
        self.live.lock().remove(&incarnation);
    }

    /// Returns the exit status of a stopped container.
    async fn exit(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError> {
        let name = &self.config.container_name(incarnation);
        // Returns immediately unless the engine has not yet noticed the exit.
        let options = query::WaitContainerOptionsBuilder::default().condition("not-running").build();
        let waited = async {
            let docker = self.engine.client().await?;
            let response = docker.wait_container(name, Some(options)).next().await;
            Ok::<_, RuntimeError>(response)
        };
        tokio::time::timeout(EXIT_NOTICE_TIMEOUT, waited).await.map_err(|_| {
            RuntimeError::TimedOut("the engine does not notice that a sandbox ended".into())
        })??;
        let inspected = self
            .engine
            .request(|docker| async move {
                docker.inspect_container(name, None::<query::InspectContainerOptions>).await
            })
            .await
            .map_err(|error| error.into_sandbox_error("inspect"))?;
        let state = inspected.state.unwrap_or_default();
        // The engine sets `oom_killed` if any process in the sandbox was ever OOM-killed, so check the exit
        // code too.
        let killed = state.exit_code == Some(137);
        Ok(Exit {
            code: state.exit_code,
            out_of_memory: killed && state.oom_killed == Some(true),
            kernel_panic: false,
        })
    }

    async fn list_containers(&self) -> Result<Vec<ContainerSummary>, RuntimeError> {
        let label = format!("{LABEL_NODE}={}", self.config.node_id);
        let options = &query::ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&HashMap::from([("label", vec![label.as_str()])]))
            .build();
        self.engine
            .request(|docker| async move { docker.list_containers(Some(options.clone())).await })
            .await
            .map_err(|error| error.into_host_error("list containers"))
    }

    async fn remove_by_name(&self, name: &str) -> Result<(), RuntimeError> {
        let options = &query::RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        let removed = self
            .engine
            .request(|docker| async move { docker.remove_container(name, Some(options.clone())).await })
            .await;
        match removed {
            Ok(()) | Err(RequestError::NotFound(_)) => Ok(()),
            Err(RequestError::Conflict(_)) => self.await_removal(name).await,
            Err(error) => Err(error.into_sandbox_error("remove")),
        }
    }

    /// Waits for a removal that another caller has started.
    async fn await_removal(&self, name: &str) -> Result<(), RuntimeError> {
        let docker = self.engine.client().await?;
        let options = query::WaitContainerOptionsBuilder::default().condition("removed").build();
        let gone = async {
            // The items do not matter, not even "no such container": the stream ends when the container is gone.
            docker.wait_container(name, Some(options)).for_each(async |_| ()).await;
        };
        tokio::time::timeout(REMOVAL_TIMEOUT, gone)
            .await
            .map_err(|_| RuntimeError::TimedOut(format!("the removal of container {name}")))
    }

    async fn remove_network(&self) -> Result<(), RuntimeError> {
        let name = &self.config.network;
        match self.engine.request(|docker| async move { docker.remove_network(name).await }).await {
            Ok(()) | Err(RequestError::NotFound(_)) => Ok(()),
            Err(error) => Err(error.into_host_error("remove the network of this node's sandboxes")),
        }
    }
}

#[async_trait]
impl Runtime for DockerRuntime {
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        None
    }

    fn memory_images(&self) -> Option<&dyn MemoryImages> {
        None
    }

    fn indexed_layers(&self) -> Option<&dyn IndexedLayers> {
        None
    }

    fn egress_traffic(&self) -> Option<&dyn EgressTraffic> {
        None
    }

    fn bucket_mounts(&self) -> Option<&dyn BucketMounts> {
        None
    }

    fn disk_pressure(&self) -> Option<&dyn DiskPressure> {
        None
    }

    fn engine_commits(&self) -> Option<&dyn EngineCommits> {
        Some(self)
    }

    fn self_test(&self) -> Option<&dyn SelfTest> {
        None
    }

    fn connection(&self) -> Option<&dyn RunnerConnection> {
        None
    }

    fn memory_cgroup(&self) -> Option<&Path> {
        None
    }

    async fn prepare(&self) -> Result<(), RuntimeError> {
        let _guard = self.prepare_lock.lock().await;
        let prepared = self.try_prepare().await;
        self.isolation_ready.store(prepared.is_ok(), Ordering::SeqCst);
        if prepared.is_ok() {
            self.collect_images().await;
        }
        prepared
    }

    async fn missing_blobs(&self, image: &Image) -> Result<Vec<Digest>, RuntimeError> {
        let found = images::find(&self.engine, image).await?;
        let Some(id) = image.id else { return Ok(Vec::new()) };
        Ok(match found {
            Some(name) => {
                self.names.lock().insert(id, (name, Instant::now()));
                Vec::new()
            }
            None => {
                self.names.lock().remove(&id);
                images::blobs(image)
            }
        })
    }

    async fn import(&self, image: &Image, blobs: Vec<(Digest, File)>) -> Result<(), RuntimeError> {
        let _guard = self.import_lock.lock().await;
        if images::find(&self.engine, image).await?.is_some() {
            return Ok(());
        }
        images::load(&self.engine, image, blobs).await
    }

    async fn refusal(&self) -> Result<Option<String>, RuntimeError> {
        Ok(None)
    }

    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        image: &Image,
        _volume_images: &[Image],
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError> {
        container::check_isolation(spec)?;
        egress::reject_allowlists(&spec.egress)?;
        egress::reject_links(spec)?;
        if !spec.kind.is_plain_sandbox() || !spec.volume_versions.is_empty() {
            return Err(RuntimeError::Spec(
                "the docker runtime has no volumes: use nodes with the embedded runtime".into(),
            ));
        }
        let facts = self.facts()?;
        let known = image.id.and_then(|id| Some(self.names.lock().get(&id)?.0.clone()));
        let image = known.unwrap_or_else(|| image.reference.clone());
        let body = &container::create_body(&self.config, &facts, incarnation, spec, image, mount_dir.path());
        let name = &self.config.container_name(incarnation);
        let options = &query::CreateContainerOptionsBuilder::default().name(name).build();
        let created = self
            .engine
            .request(
                |docker| async move { docker.create_container(Some(options.clone()), body.clone()).await },
            )
            .await;
        match created {
            Ok(_) => Ok(()),
            // The name includes the node, sandbox and generation, so an earlier attempt created this
            // container.
            Err(RequestError::Conflict(_)) => Ok(()),
            Err(RequestError::NotFound(message)) if message.to_lowercase().contains("image") => {
                Err(RuntimeError::Host(format!(
                    "the image {} is not on this node: build or load it there (`docker load`, \
                     or deploy/base/build.sh while Docker runs)",
                    spec.image
                )))
            }
            // The engine does not support something in the specification.
            Err(RequestError::BadRequest(message)) => Err(RuntimeError::Spec(message)),
            Err(error) => Err(error.into_sandbox_error("create")),
        }
    }

    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        if !self.isolation_ready.load(Ordering::SeqCst) {
            self.prepare().await?;
        }
        self.forget(incarnation);
        let name = &self.config.container_name(incarnation);
        self.engine
            .request(|docker| async move {
                docker.start_container(name, None::<query::StartContainerOptions>).await
            })
            .await
            .map_err(|error| error.into_sandbox_error("start"))
    }

    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let name = &self.config.container_name(incarnation);
        match self.engine.request(|docker| async move { docker.pause_container(name).await }).await {
            Ok(()) => Ok(()),
            Err(RequestError::Conflict(message)) if message.contains("already paused") => Ok(()),
            Err(error) => Err(error.into_sandbox_error("pause")),
        }
    }

    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let name = &self.config.container_name(incarnation);
        match self.engine.request(|docker| async move { docker.unpause_container(name).await }).await {
            Ok(()) => Ok(()),
            Err(RequestError::Conflict(message)) if message.contains("not paused") => Ok(()),
            Err(error) => Err(error.into_sandbox_error("resume")),
        }
    }

    async fn commit(&self, _incarnation: Incarnation) -> Result<LayerTar, RuntimeError> {
        Err(RuntimeError::Spec("the engine keeps its images itself".into()))
    }

    async fn base(&self, _incarnation: Incarnation) -> Result<Image, RuntimeError> {
        Err(RuntimeError::Spec("the engine keeps its images itself".into()))
    }

    async fn set_egress(&self, incarnation: Incarnation, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        let name = self.config.container_name(incarnation);
        egress::set(&self.engine, &self.config.network, &name, egress).await
    }

    async fn resize(&self, incarnation: Incarnation, resources: &Resources) -> Result<(), RuntimeError> {
        let name = &self.config.container_name(incarnation);
        self.reject_disk_resize(name, resources).await?;
        let body = &container::update_body(&self.facts()?, resources);
        match self
            .engine
            .request(|docker| async move { docker.update_container(name, body.clone()).await })
            .await
        {
            Ok(_) => Ok(()),
            Err(RequestError::BadRequest(message)) => Err(RuntimeError::Spec(message)),
            Err(error) => Err(error.into_sandbox_error("resize")),
        }
    }

    async fn stop(&self, incarnation: Incarnation, grace_ms: u64) -> Result<(), RuntimeError> {
        let name = &self.config.container_name(incarnation);
        let grace_s = i32::try_from(grace_ms.div_ceil(1000)).unwrap_or(i32::MAX);
        let options = &query::StopContainerOptionsBuilder::default().t(grace_s).build();
        let stopped = self
            .engine
            .request(|docker| async move { docker.stop_container(name, Some(options.clone())).await })
            .await
            .map_err(|error| error.into_sandbox_error("stop"));
        if stopped.is_ok() {
            self.forget(incarnation);
        }
        stopped
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.forget(incarnation);
        self.remove_by_name(&self.config.container_name(incarnation)).await
    }

    async fn list(&self) -> Result<Vec<Found>, RuntimeError> {
        Ok(self.list_containers().await?.iter().filter_map(parse_summary).collect())
    }

    async fn wait(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError> {
        match self.live(incarnation).await {
            Ok(live) => {
                live.wait_for_exit().await?;
                let mut map = self.live.lock();
                // The entry may already belong to a later run.
                if map.get(&incarnation).is_some_and(|current| Arc::ptr_eq(current, &live)) {
                    map.remove(&incarnation);
                }
            }
            Err(RuntimeError::NotRunning) => {}
            Err(error) => return Err(error),
        }
        self.exit(incarnation).await
    }

    async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError> {
        let name = &self.config.container_name(incarnation);
        let inspected = self
            .engine
            .request(|docker| async move {
                docker.inspect_container(name, None::<query::InspectContainerOptions>).await
            })
            .await
            .map_err(|error| error.into_sandbox_error("inspect"))?;
        let state = inspected.state.unwrap_or_default();
        if state.paused == Some(true) {
            return Ok(DaemonSample::frozen());
        }
        let pid = state.pid.and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 0);
        let pid = pid.ok_or(RuntimeError::NotRunning)?;
        crate::blocking::blocking(move || Ok(DaemonSample::of_threads(&[pid]))).await
    }

    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError> {
        let live = self.live(incarnation).await?;
        self.namespaces.connect(&live, port).await
    }

    /// The engine boots nothing ahead of time.
    async fn release_standby(&self) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// The engine's images are deleted whenever they have no containers.
    async fn discard_layers(&self, _blobs: Vec<Digest>) -> Result<(), RuntimeError> {
        Ok(())
    }

    async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        host::check(&self.config, &self.engine, &self.firewall).await
    }

    async fn halt(&self, _mode: HaltMode, _timeout: Duration) -> Result<(), RuntimeError> {
        // Docker stops its containers when its own service stops.
        Ok(())
    }

    async fn teardown(&self) -> Result<(), RuntimeError> {
        self.isolation_ready.store(false, Ordering::SeqCst);
        let containers = async {
            let names = self.list_containers().await?.into_iter().filter_map(|container| container.id);
            let removals: Vec<_> = stream::iter(names)
                .map(|id| async move { self.remove_by_name(&id).await })
                .buffer_unordered(TEARDOWN_CONCURRENCY)
                .collect()
                .await;
            removals.into_iter().collect::<Result<(), _>>()?;
            self.remove_network().await
        };
        let removed = containers.await;
        self.live.lock().clear();
        // The firewall rules must stay for as long as any sandbox is left.
        removed?;
        self.firewall.remove().await?;
        let node_id = self.config.node_id.to_string();
        let images = images::remove_node_images(&self.engine, &node_id);
        if tokio::time::timeout(IMAGE_REMOVAL_TIMEOUT, images).await.is_err() {
            tracing::warn!("timed out removing images from Docker Engine");
        }
        Ok(())
    }
}

#[async_trait]
impl EngineCommits for DockerRuntime {
    async fn commit_image(
        &self,
        incarnation: Incarnation,
        name: &str,
    ) -> Result<Option<CommittedImage>, RuntimeError> {
        commit::commit(&self.engine, &self.config.container_name(incarnation), name).await.map(Some)
    }
}

fn parse_summary(container: &ContainerSummary) -> Option<Found> {
    let labels = container.labels.as_ref()?;
    let sandbox_id = labels.get(LABEL_SANDBOX)?.parse().ok()?;
    let generation = Generation(labels.get(LABEL_GENERATION)?.parse().ok()?);
    use ContainerSummaryStateEnum as State;
    let state = match container.state? {
        State::RUNNING | State::RESTARTING => FoundState::Running,
        State::PAUSED => FoundState::Paused,
        _ => FoundState::Stopped { exit_code: exit_code(container.status.as_deref()?) },
    };
    Some(Found { incarnation: Incarnation { sandbox_id, generation }, state })
}

/// Parses `Exited (137) 2 minutes ago`.
fn exit_code(status: &str) -> Option<i64> {
    status.strip_prefix("Exited (")?.split_once(')')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_exit_code_from_status() {
        assert_eq!(exit_code("Exited (137) 2 minutes ago"), Some(137));
        assert_eq!(exit_code("Created"), None);
        assert_eq!(exit_code("Exited (x"), None);
    }

    #[test]
    fn bridge_name_fits_kernel_limit() {
        let config = DockerConfig::for_node(NodeId(u64::MAX));

        assert_eq!(config.bridge.len(), BRIDGE_NAME_BYTES_MAX);
        assert!(DockerRuntime::new(config).is_ok());
    }

    #[test]
    fn bridge_without_prefix_is_rejected() {
        let config = DockerConfig { bridge: "br0".into(), ..DockerConfig::for_node(NodeId(1)) };

        assert!(matches!(DockerRuntime::new(config), Err(RuntimeError::Host(_))));
    }
}
