//! Opens the runtime that runs sandboxes. `atoll node` itself never opens one.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api::ids::NodeId;
use atoll_common::config::{Config, RuntimeKind};
use atoll_runtime::Runtime;
use atoll_runtime::docker::{DockerConfig, DockerRuntime};
use atoll_runtime::embedded::gate::GateConfig;
use atoll_runtime::embedded::network::NetworkConfig;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use bytes::Bytes;

/// The subcommand that makes this program the embedded runtime's zygote.
pub const ZYGOTE: &str = "zygote";
/// The subcommand that runs the client for bucket mounts.
pub const BUCKET_CLIENT: &str = "bucket-client";
/// The subcommand that makes a sandbox wait for the files of a lazily loaded image.
pub const IMAGE_GATE: &str = "image-gate";

/// Returns the sandbox daemon. The binary crate supplies this function, so that no library depends on the assets.
pub type LoadDaemon = fn() -> Result<&'static [u8]>;

/// Opens the configured runtime. Blocks for a few milliseconds, and creates nothing outside the runtime's
/// directory and cgroups.
pub fn open(
    config: &Config,
    node_id: NodeId,
    cgroup_parent: Option<PathBuf>,
    daemon: LoadDaemon,
) -> Result<Arc<dyn Runtime>> {
    open_with(config, node_id, daemon, |embedded| EmbeddedConfig { cgroup_parent, ..embedded })
}

/// Opens a runtime for checking the host, in other directories than the node's. Its teardown undoes its changes.
pub fn open_temporary(
    state_dir: PathBuf,
    layers_dir: PathBuf,
    config: &Config,
    node_id: NodeId,
    daemon: LoadDaemon,
) -> Result<Arc<dyn Runtime>> {
    open_with(config, node_id, daemon, |embedded| EmbeddedConfig {
        state_dir,
        layers_dir,
        parked: 0,
        network: NetworkConfig { enables_forwarding: false, ..embedded.network.clone() },
        ..embedded
    })
}

fn open_with(
    config: &Config,
    node_id: NodeId,
    daemon: LoadDaemon,
    adjust: impl FnOnce(EmbeddedConfig) -> EmbeddedConfig,
) -> Result<Arc<dyn Runtime>> {
    let runtime = &config.runtime;
    match runtime.kind {
        RuntimeKind::Docker => {
            let config = DockerConfig {
                images: vec![runtime.image.clone()],
                pids_max: runtime.pids_max,
                mesh_ports: config.denied()?.mesh_ports,
                ..DockerConfig::for_node(node_id)
            };
            Ok(Arc::new(DockerRuntime::new(config).context("set up the docker runtime")?))
        }
        RuntimeKind::Embedded | RuntimeKind::Gvisor | RuntimeKind::Vm => {
            let program = std::env::current_exe().context("find this program")?;
            let range = config.sandbox_network()?;
            let embedded = EmbeddedConfig {
                node_id,
                state_dir: config.state_dir().join("embedded"),
                layers_dir: config.layers_dir(),
                gate: Some(GateConfig {
                    command: vec![program.clone().into_os_string(), OsString::from(IMAGE_GATE)],
                    timeout: runtime.image_read_timeout(),
                }),
                bucket_client: vec![program.clone().into_os_string(), OsString::from(BUCKET_CLIENT)],
                bucket_networks: runtime.bucket_networks()?,
                zygote: vec![program.into_os_string(), OsString::from(ZYGOTE)],
                daemon_binary: Bytes::from_static(daemon()?),
                cgroup_parent: None,
                uid_base: runtime.uid_base,
                network: NetworkConfig {
                    range,
                    denied: config.denied()?,
                    bytes_per_s: runtime.network_bytes_per_s()?,
                    ..NetworkConfig::new(node_id)
                },
                slots_max: config.slots_max(),
                pids_max: runtime.pids_max,
                disk_bytes_per_s: runtime.disk_bytes_per_s()?,
                attach_layers: false,
                parked: runtime.parked,
                user_namespaces: runtime.user_namespaces,
                pin_cpus: runtime.pin_cpus,
                gvisor: runtime.gvisor(),
                vm: runtime.vm(),
                layers_budget_bytes: config.layers_budget_bytes(),
                idle_after: Duration::from_secs(60),
            };
            Ok(Arc::new(EmbeddedRuntime::open(adjust(embedded))?))
        }
    }
}
