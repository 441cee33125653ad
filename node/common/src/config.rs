//! A node's configuration: read once, checked once, passed on as values.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use atoll_api::ids::RegionName;
use atoll_api::sandbox::Resources;
use atoll_consensus::state::cluster::{NodeAddresses, NodeCapacity};
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use crate::files::write_public;
use crate::traces::Collector;

mod bucket;
mod certificate;
mod default_labels;
mod denied;
mod environment;
mod rate_limits;
#[cfg(test)]
mod reference;
mod runtime;
mod schema;
mod settings;
mod shared;
mod users;

pub use bucket::BucketConfig;
pub use certificate::{AcmeConfig, CertificateConfig, CertificateSource};
pub use default_labels::LabelRule;
pub use environment::setting_variables;
pub use rate_limits::RateLimits;
pub use runtime::{
    CACHE_DIR, EXTRA_SNAPSHOTS, RuntimeConfig, RuntimeKind, UID_BASE, base_layout, default_image, layouts,
};
pub use settings::{SYSTEM_CONFIG, Settings};
pub use users::{LoginConfig, MailConfig};

/// The resources of a snapshot that specifies none. Sandboxes default to their snapshot's resources.
pub const DEFAULT_RESOURCES: Resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 3 };

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The node's name: 1 to 63 letters, digits, `-` and `.`. Unique in the cluster; shown in lists and logs.
    pub name: String,
    /// The region this node belongs to. It is created when its first node joins.
    pub region: RegionName,
    /// A failure domain within the region, such as a rack or a data centre. Raft voters are spread over zones.
    #[serde(default)]
    pub zone: Option<String>,
    /// The absolute path of the directory for keys, the Raft log and image blobs. Only one node may use it.
    pub data_dir: PathBuf,
    pub listen: Listen,
    #[serde(default)]
    pub advertise: Advertise,
    /// Previews are served at `{port}-{sandbox}.{preview_domain}`, so its wildcard must resolve to the nodes. `*.preview.localhost` needs no DNS.
    #[serde(default = "default_preview_domain")]
    pub preview_domain: String,
    /// Return [path-based preview URLs](../guides/previews.md#previews-without-wildcard-dns), which need no DNS record, until
    /// `preview_domain` is set. `atoll cluster init --enable` turns this on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preview_paths: bool,
    /// Addresses or networks (`10.0.0.0/8`) of proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are
    /// trusted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<String>,
    /// Also trust those proxies' `X-Forwarded-Host`. Enable this only if they always overwrite it; many load balancers
    /// pass on the client's value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_forwarded_host: bool,
    /// Show browsers a warning about untrusted content before a preview, once a day.
    #[serde(default)]
    pub preview_warning: bool,
    /// Allow raw TCP over TLS through signed preview URLs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preview_tcp: bool,
    /// Make sandbox names unique per region, so that creates never wait for other regions. Must match on all nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub names_per_region: bool,
    /// The snapshot for create requests that do not specify one.
    #[serde(default = "default_snapshot")]
    pub default_snapshot: String,
    /// Rules that give sandboxes [default labels](labels.md#default-labels) by image. Must match on all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub default_labels: Vec<LabelRule>,
    /// The path of the JSON [access log](../operate/audit.md#access-log), writable by the node's user. Default:
    /// disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_log: Option<PathBuf>,
    #[serde(default)]
    pub runtime: RuntimeConfig,
    #[serde(default)]
    pub capacity: Capacity,
    #[serde(default)]
    pub timing: Timing,
    // Omitted when unset, because earlier releases reject unknown fields.
    #[serde(default, skip_serializing_if = "TracesConfig::is_unset")]
    pub traces: TracesConfig,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateConfig>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketConfig>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<LoginConfig>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mail: Option<MailConfig>,
    #[serde(default, skip_serializing_if = "WebhooksConfig::is_unset")]
    pub webhooks: WebhooksConfig,
    #[serde(default, skip_serializing_if = "RateLimits::is_unset")]
    pub rate_limits: RateLimits,
}

/// Addresses this node binds, as `ip:port`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// API, toolbox, registry and previews over plain HTTP. Default: `127.0.0.1:9100`, so other machines must use `https`.
    #[serde(default = "default_http")]
    pub http: SocketAddr,
    /// The same services over TLS. Default: disabled.
    #[serde(default)]
    pub https: Option<SocketAddr>,
    /// SSH into sandboxes.
    pub ssh: SocketAddr,
    /// QUIC between nodes: a UDP port that every other node must reach.
    pub mesh: SocketAddr,
}

fn default_http() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 9100))
}

/// The addresses given to clients and other nodes. They default to `[listen]`, so set them if you listen on `0.0.0.0`
/// or are behind NAT.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Advertise {
    /// Base URL, such as `http://10.0.0.5:9100`.
    pub http: Option<String>,
    /// Base URL, such as `https://n1.example.org:9101`.
    pub https: Option<String>,
    /// `host:port`.
    pub ssh: Option<String>,
    /// `host:port`.
    pub mesh: Option<String>,
}

/// The total resources that this node offers to sandboxes. The defaults overcommit the machine for mostly idle
/// sandboxes; lower them for busy ones. The runner also rejects new sandboxes when the host is low on memory or disk
/// space.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Capacity {
    /// The number of CPUs. Default: 256 × the machine's.
    pub cpu: Option<u32>,
    /// Memory in GiB. Default: 32 × the machine's.
    pub memory_gib: Option<u32>,
    /// Disk space in GiB. Disks are sparse, so the default is 16 × the free space in `data_dir`, and at least 100.
    pub disk_gib: Option<u32>,
    /// The maximum number of running sandboxes. Default: 1000.
    pub sandboxes_max: Option<u32>,
}

impl Capacity {
    /// Returns the capacity for `count` sandboxes with [`DEFAULT_RESOURCES`].
    pub fn for_default_sandboxes(count: u32) -> Capacity {
        let Resources { cpu, memory_gib, disk_gib } = DEFAULT_RESOURCES;
        Capacity {
            cpu: Some(cpu.saturating_mul(count)),
            memory_gib: Some(memory_gib.saturating_mul(count)),
            disk_gib: Some(disk_gib.saturating_mul(count)),
            sandboxes_max: Some(count),
        }
    }
}

/// Timeouts and intervals in milliseconds. They must match on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timing {
    /// Interval of a Raft leader's heartbeats. At most half of `election_min_ms`. With the default timing, [idle
    /// groups](../internals/state.md#idle-groups) send fewer.
    pub raft_heartbeat_ms: u64,
    /// The minimum election timeout. Raise it if links between voters are slow.
    pub election_min_ms: u64,
    /// The maximum election timeout, and the leader lease. A follower starts an election one heartbeat after the lease
    /// expires.
    pub election_max_ms: u64,
    /// How long a request waits for a leader before it fails with 503. At least `2 × election_max_ms`, so that requests
    /// survive a normal election.
    pub no_leader_ms: u64,
    /// The longest round trip between regions, or 0 for a single region. See [Multi-region
    /// clusters](../operate/join.md#multi-region-clusters).
    pub region_round_trip_ms: u64,
    /// Interval in which a node reports its load and health to its region's leader.
    pub node_heartbeat_ms: u64,
    /// How long a node can be out of contact with its region before it freezes its sandboxes.
    pub self_fence_after_ms: u64,
    /// How long the leader waits for a heartbeat before it marks a node as down. Must exceed `self_fence_after_ms`.
    pub node_down_after_ms: u64,
}

/// The allowlist for webhooks and metrics collectors. It must match on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WebhooksConfig {
    /// Private networks in which endpoints are allowed. Any organization owner can make nodes send requests there.
    pub allow: Vec<String>,
}

impl WebhooksConfig {
    fn is_unset(&self) -> bool {
        *self == WebhooksConfig::default()
    }

    pub fn networks(&self) -> Result<Vec<IpNet>> {
        networks("webhooks.allow", &self.allow)
    }
}

/// Parses a list of IP addresses and CIDR networks.
fn networks(setting: &str, texts: &[String]) -> Result<Vec<IpNet>> {
    let parse = |text: &String| {
        let network = text.parse().or_else(|_| text.parse().map(|address: IpAddr| address.into()));
        network.map_err(|_| anyhow!("{setting}: \"{text}\" is neither an address nor a network"))
    };
    texts.iter().map(parse).collect()
}

impl Timing {
    /// Returns whether any timeout or interval differs from its default.
    pub fn is_tuned(&self) -> bool {
        *self != Timing { region_round_trip_ms: self.region_round_trip_ms, ..Timing::default() }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            raft_heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            no_leader_ms: 2_000,
            region_round_trip_ms: 300,
            node_heartbeat_ms: 500,
            self_fence_after_ms: 4_000,
            node_down_after_ms: 6_000,
        }
    }
}

fn default_preview_domain() -> String {
    "preview.localhost".into()
}

fn default_snapshot() -> String {
    "atoll-base".into()
}

/// The export of request traces to an OpenTelemetry collector.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TracesConfig {
    /// The collector's OTLP/HTTP URL, such as `http://127.0.0.1:4318`. Default: `OTEL_EXPORTER_OTLP_ENDPOINT`, or
    /// disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Collector>,
    /// The fraction of requests to trace, from 0 to 1. A client's `traceparent` overrides it.
    pub sample_ratio: f64,
}

impl Default for TracesConfig {
    fn default() -> TracesConfig {
        TracesConfig { endpoint: None, sample_ratio: 1.0 }
    }
}

impl TracesConfig {
    fn is_unset(&self) -> bool {
        *self == TracesConfig::default()
    }
}

impl Config {
    /// Creates a configuration from the required settings, with defaults for all others. Does not validate it.
    pub fn new(name: String, region: RegionName, data_dir: PathBuf, listen: Listen) -> Config {
        Config {
            name,
            region,
            zone: None,
            data_dir,
            listen,
            advertise: Advertise::default(),
            preview_domain: default_preview_domain(),
            preview_paths: false,
            preview_warning: false,
            preview_tcp: false,
            names_per_region: false,
            trusted_proxies: Vec::new(),
            trust_forwarded_host: false,
            default_snapshot: default_snapshot(),
            default_labels: Vec::new(),
            runtime: RuntimeConfig::default(),
            capacity: Capacity::default(),
            timing: Timing::default(),
            traces: TracesConfig::default(),
            access_log: None,
            certificate: None,
            bucket: None,
            login: None,
            mail: None,
            webhooks: WebhooksConfig::default(),
            rate_limits: RateLimits::default(),
        }
    }

    /// Loads the configuration from the environment, the file and the inherited settings, in that order of precedence.
    pub fn load(path: &Path) -> Result<Config> {
        Settings::load(path)?.resolve().with_context(|| format!("check {}", path.display()))
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        let text = toml::to_string_pretty(self).context("write configuration as TOML")?;
        write_public(path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
    }

    pub fn check(&self) -> Result<()> {
        let name_ok = (1..=63).contains(&self.name.len())
            && self.name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.'));
        ensure!(name_ok, "name must be 1 to 63 of A-Z, a-z, 0-9, - and .");
        ensure!(self.data_dir.is_absolute(), "data_dir must be an absolute path");
        ensure!(
            self.access_log.as_deref().is_none_or(Path::is_absolute),
            "access_log must be an absolute path"
        );
        self.default_labels.iter().try_for_each(LabelRule::check)?;
        let state_dir = self.state_dir();
        ensure!(state_dir.is_absolute(), "runtime.state_dir must be an absolute path");
        ensure!(
            !state_dir.starts_with(&self.data_dir) && !self.data_dir.starts_with(&state_dir),
            "runtime.state_dir and data_dir must not contain each other"
        );
        ensure!(self.socket().is_absolute(), "runtime.socket must be an absolute path");
        ensure!(
            self.runtime.seeds.iter().all(|seed| seed.is_absolute()),
            "runtime.seeds must be absolute paths of directories with OCI layouts"
        );
        ensure!(
            self.runtime.image_read_timeout_s != Some(0),
            "runtime.image_read_timeout_s must be at least 1"
        );
        ensure!(
            self.runtime.blob_prune_interval_s != Some(0),
            "runtime.blob_prune_interval_s must be at least 1"
        );
        ensure!(self.layers_dir().is_absolute(), "runtime.layers_dir must be an absolute path");
        ensure!(
            !self.layers_dir().starts_with(&self.data_dir),
            "runtime.layers_dir belongs to root and must be outside data_dir"
        );
        self.sandbox_network()?;
        for (host, registry) in &self.runtime.registries {
            registry.mirrors().with_context(|| format!("runtime.registries.\"{host}\""))?;
            ensure!(
                registry.username.is_some() == registry.password_file.is_some(),
                "runtime.registries.\"{host}\": give username and password_file, or neither"
            );
        }
        ensure!(
            u64::from(self.runtime.uid_base) + (u64::from(self.slots_max()) << 16) <= u64::from(u32::MAX),
            "runtime.uid_base is too high for {} ranges of 65536 user ids",
            self.slots_max()
        );
        ensure!(self.runtime.pids_max >= 32, "runtime.pids_max must be at least 32");
        ensure!(self.runtime.parked <= 256, "runtime.parked must be at most 256");
        let domain_ok = !self.preview_domain.is_empty()
            && self.preview_domain.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.'));
        ensure!(domain_ok, "preview_domain must be a host name without a port");
        self.trusted_proxies()?;
        self.webhooks.networks()?;
        self.runtime.bucket_networks()?;
        self.denied()?;
        let timing = &self.timing;
        ensure!(
            timing.self_fence_after_ms < timing.node_down_after_ms,
            "timing.self_fence_after_ms must be below timing.node_down_after_ms, or two nodes could run one sandbox"
        );
        let elections_ok = timing.raft_heartbeat_ms * 2 <= timing.election_min_ms
            && timing.election_min_ms < timing.election_max_ms
            && timing.election_max_ms * 2 <= timing.no_leader_ms;
        ensure!(
            elections_ok,
            "timing: 2 × raft_heartbeat_ms ≤ election_min_ms < election_max_ms ≤ ½ no_leader_ms must hold"
        );
        ensure!(timing.region_round_trip_ms <= 10_000, "timing.region_round_trip_ms must be at most 10000");
        ensure!((0.0..=1.0).contains(&self.traces.sample_ratio), "traces.sample_ratio must be from 0 to 1");
        self.bucket.as_ref().map_or(Ok(()), BucketConfig::check).context("bucket")?;
        // An ACME certificate is cluster-wide, so even a node without HTTPS may have to request it.
        let uses_files = matches!(self.certificate_source()?, Some(CertificateSource::Files { .. }));
        ensure!(!uses_files || self.listen.https.is_some(), "certificate files require listen.https");
        Ok(())
    }

    pub fn certificate_source(&self) -> Result<Option<CertificateSource>> {
        self.certificate.as_ref().map(CertificateConfig::source).transpose().context("certificate")
    }

    pub fn uses_preview_paths(&self) -> bool {
        self.preview_paths && self.preview_domain == default_preview_domain()
    }

    pub fn trusted_proxies(&self) -> Result<Vec<IpNet>> {
        networks("trusted_proxies", &self.trusted_proxies)
    }

    pub fn addresses(&self) -> NodeAddresses {
        let Advertise { http, https, ssh, mesh } = self.advertise.clone();
        let https = https.or_else(|| self.listen.https.map(|address| format!("https://{address}")));
        // Other machines cannot use a loopback listener, so they are sent to HTTPS.
        let is_https_only = self.listen.http.ip().is_loopback()
            && self.listen.https.is_some_and(|address| !address.ip().is_loopback());
        let http = http.or_else(|| https.clone().filter(|_| is_https_only));
        NodeAddresses {
            mesh: mesh.unwrap_or_else(|| self.listen.mesh.to_string()),
            http: http.unwrap_or_else(|| format!("http://{}", self.listen.http)),
            https,
            ssh: ssh.unwrap_or_else(|| self.listen.ssh.to_string()),
        }
    }

    pub fn capacity(&self) -> NodeCapacity {
        let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
        NodeCapacity {
            total: Resources {
                cpu: self.capacity.cpu.unwrap_or(cores.saturating_mul(CPU_OVERCOMMIT)),
                memory_gib: self
                    .capacity
                    .memory_gib
                    .unwrap_or_else(|| memory_total_gib().max(1).saturating_mul(MEMORY_OVERCOMMIT)),
                disk_gib: self.capacity.disk_gib.unwrap_or_else(|| {
                    free_disk_gib(&self.data_dir).saturating_mul(DISK_OVERCOMMIT).max(100)
                }),
            },
            sandboxes_max: self.capacity.sandboxes_max.unwrap_or(SANDBOXES_MAX),
        }
    }

    /// Returns the size budget of the image blob store.
    pub fn store_budget_bytes(&self) -> u64 {
        let quarter = || {
            fs_stats(&self.data_dir).map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize) / 4)
        };
        self.runtime.store_budget_gib.map_or_else(quarter, |gib| u64::from(gib) << 30)
    }

    /// Returns the size budget for unpacked layers.
    pub fn layers_budget_bytes(&self) -> u64 {
        const MAX_DEFAULT_BYTES: u64 = 20 << 30;
        let fifth = || {
            let total = fs_stats(&self.layers_dir()).map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize));
            total.map_or(MAX_DEFAULT_BYTES, |total| MAX_DEFAULT_BYTES.min(total / 5))
        };
        self.runtime.layers_budget_gib.map_or_else(fifth, |gib| u64::from(gib) << 30)
    }

    /// Returns the free space on the file system of `data_dir`, which need not exist yet.
    pub fn free_disk_gib(&self) -> u32 {
        free_disk_gib(&self.data_dir)
    }

    /// Returns the runner's state directory.
    pub fn state_dir(&self) -> PathBuf {
        self.runtime.state_dir.clone().unwrap_or_else(|| {
            let mut name = self.data_dir.clone().into_os_string();
            name.push(".runner");
            name.into()
        })
    }

    /// Returns the path of the runner's Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.runtime.socket.clone().unwrap_or_else(|| self.state_dir().join("runner.sock"))
    }

    /// Returns the symlink with which the runner publishes its sandboxes' memory cgroup to the node.
    pub fn memory_cgroup_link(&self) -> PathBuf {
        self.socket().with_extension("cgroup")
    }

    /// Returns the directory for unpacked image layers.
    pub fn layers_dir(&self) -> PathBuf {
        self.runtime.layers_dir.clone().unwrap_or_else(|| self.state_dir().join("layers"))
    }

    /// Returns the IPv4 network of this node's sandboxes.
    pub fn sandbox_network(&self) -> Result<Ipv4Net> {
        let text = &self.runtime.network;
        text.parse().ok().filter(|network: &Ipv4Net| network.trunc() == *network).with_context(|| {
            format!("runtime.network must be an IPv4 network like 10.88.0.0/16, and is {text:?}")
        })
    }

    /// Returns the maximum number of running sandboxes.
    pub fn slots_max(&self) -> u16 {
        u16::try_from(self.capacity.sandboxes_max.unwrap_or(SANDBOXES_MAX)).unwrap_or(u16::MAX)
    }

    pub fn layout(&self) -> Layout {
        Layout { root: self.data_dir.clone() }
    }
}

const SANDBOXES_MAX: u32 = 1000;
const CPU_OVERCOMMIT: u32 = 256;
const MEMORY_OVERCOMMIT: u32 = 32;
const DISK_OVERCOMMIT: u32 = 16;

/// The paths inside `data_dir`.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn root(&self) -> &Path {
        &self.root
    }
    pub fn identity_dir(&self) -> PathBuf {
        self.root.join("identity")
    }
    pub fn cluster_secret(&self) -> PathBuf {
        self.root.join("identity/cluster.secret")
    }
    /// The initial state that the bootstrap node proposes on its first start. Deleted afterwards.
    pub fn bootstrap_file(&self) -> PathBuf {
        self.root.join("founding.bin")
    }
    /// The seed peers to dial until the node has a replica of the cluster state.
    pub fn first_peers(&self) -> PathBuf {
        self.root.join("first-peers.json")
    }
    /// The cluster-wide settings that the node received when it joined.
    pub fn inherited_settings(&self) -> PathBuf {
        self.root.join("inherited.toml")
    }
    /// Exists if `runtime.denied_networks` defaults to the private networks.
    pub fn deny_private_marker(&self) -> PathBuf {
        self.root.join("deny-private-networks")
    }
    pub fn consensus_dir(&self) -> PathBuf {
        self.root.join("consensus")
    }
    pub fn runner_dir(&self) -> PathBuf {
        self.root.join("runner")
    }
    /// The image store. See `atoll_images::store`.
    pub fn store_dir(&self) -> PathBuf {
        self.root.join("store")
    }
    /// Build logs.
    pub fn builds_dir(&self) -> PathBuf {
        self.root.join("builds")
    }
    /// Files shared with build sandboxes, and the cached results of build steps.
    pub fn build_steps_dir(&self) -> PathBuf {
        self.root.join("build-steps")
    }
    pub fn audit_dir(&self) -> PathBuf {
        self.root().join("audit")
    }
    pub fn key_uses_file(&self) -> PathBuf {
        self.root.join("key-uses.json")
    }
    pub fn api_socket(&self) -> PathBuf {
        self.root.join("api.sock")
    }
    pub fn ca_certificate(&self) -> PathBuf {
        self.root.join("ca.pem")
    }
    pub fn pid_file(&self) -> PathBuf {
        self.root.join("node.pid")
    }
    pub fn lock_file(&self) -> PathBuf {
        self.root.join("node.lock")
    }
    /// Everything that `atoll node reset` deletes, apart from the identity.
    pub fn cluster_data(&self) -> Vec<PathBuf> {
        vec![
            self.bootstrap_file(),
            self.first_peers(),
            self.inherited_settings(),
            self.deny_private_marker(),
            self.consensus_dir(),
            self.runner_dir(),
            self.store_dir(),
            self.builds_dir(),
            self.build_steps_dir(),
            self.audit_dir(),
            self.key_uses_file(),
            self.api_socket(),
            self.ca_certificate(),
            self.pid_file(),
        ]
    }
}

fn memory_total_gib() -> u32 {
    let kib = std::fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find(|line| line.starts_with("MemTotal:"))?;
        line.split_whitespace().nth(1)?.parse::<u64>().ok()
    });
    (kib.unwrap_or(0) / (1024 * 1024)) as u32
}

fn free_disk_gib(dir: &Path) -> u32 {
    fs_stats(dir).map_or(0, |disk| (disk.f_bavail * disk.f_frsize / (1 << 30)) as u32)
}

/// Returns file system statistics for `dir`, or for its nearest existing ancestor.
fn fs_stats(dir: &Path) -> Option<rustix::fs::StatVfs> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    rustix::fs::statvfs(existing).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = r#"
        name = "n1"
        region = "eu"
        data_dir = "/var/lib/atoll"
        [listen]
        http = "127.0.0.1:9100"
        ssh = "127.0.0.1:9102"
        mesh = "127.0.0.1:9103"
    "#;

    fn parsed(extra: &str) -> Result<Config> {
        let config: Config = toml::from_str(&format!("{MINIMAL}\n{extra}"))?;
        config.check()?;
        Ok(config)
    }

    #[test]
    fn the_example_serves_other_machines_over_https_only() {
        let config: Config = toml::from_str(include_str!("../../../deploy/systemd/node.toml")).unwrap();

        assert!(config.listen.http.ip().is_loopback());
        assert_eq!(config.addresses().http, "https://n1.example.org:9101");
    }

    /// Existing files contain only the settings that the operator changed, so new defaults must stay
    /// compatible with them.
    #[test]
    fn single_timing_override_is_still_accepted() {
        for setting in ["election_min_ms = 599", "election_max_ms = 301", "no_leader_ms = 1200"] {
            parsed(&format!("[timing]\n{setting}")).unwrap_or_else(|error| panic!("{setting}: {error}"));
        }
    }

    #[test]
    fn minimal_config_is_valid() {
        let config = parsed("").unwrap();

        assert_eq!(config.addresses().http, "http://127.0.0.1:9100");
        assert_eq!(config.preview_domain, "preview.localhost");
        assert!(config.capacity().total.cpu >= 16);
    }

    #[test]
    fn systemd_example_is_valid() {
        let config: Config = toml::from_str(include_str!("../../../deploy/systemd/node.toml")).unwrap();

        config.check().unwrap();
        assert!(config.runtime.node_user.is_some());
    }

    #[test]
    fn mirror_example_is_valid_and_round_trips() {
        let page = include_str!("../../../docs/operate/images.md");
        let example = page.split("```toml").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let config = parsed(example).unwrap();

        let reloaded: Config = toml::from_str(&toml::to_string_pretty(&config).unwrap()).unwrap();

        let hub = &reloaded.runtime.registries["docker.io"];
        assert_eq!((hub.mirrors().unwrap().endpoints.len(), hub.mirrors_only), (2, true));
        assert!(reloaded.runtime.registries["mirror.lan:5000"].password_file.is_some());
        for wrong in ["mirrors = ['mirror.lan']", "mirrors_only = true", "username = 'u'"] {
            assert!(parsed(&format!("[runtime.registries.'docker.io']\n{wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn manual_examples_are_valid() {
        let pages = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate")).unwrap();
        let text: String = pages.map(|page| std::fs::read_to_string(page.unwrap().path()).unwrap()).collect();
        let examples: Vec<&str> = text.split("```toml").skip(1).collect();

        assert!(examples.len() >= 4);
        for example in examples.into_iter().filter_map(|rest| rest.split("```").next()) {
            // `MINIMAL` ends inside its `[listen]` table.
            parsed(&format!("https = '127.0.0.1:9101'{example}")).expect(example);
        }
    }

    #[test]
    fn a_misspelt_setting_is_an_error() {
        assert!(parsed("[timing]\nnode_down_after = 3").is_err());
    }

    #[test]
    fn self_fencing_must_precede_node_down() {
        let error = parsed("[timing]\nself_fence_after_ms = 6000").unwrap_err();

        assert!(error.to_string().contains("self_fence_after_ms must be below"));
    }

    #[test]
    fn bucket_errors_name_the_invalid_setting() {
        const BUCKET: &str =
            "[bucket]\nname = 'copies'\naccess_key_id = 'k'\nsecret_key_file = '/etc/atoll/bucket.key'\n";
        let config = parsed(&format!("{BUCKET}endpoint = 'http://minio.lan:9000'\nprefix = 'a/b'")).unwrap();
        let reloaded: Config = toml::from_str(&toml::to_string_pretty(&config).unwrap()).unwrap();
        assert_eq!(reloaded.bucket.unwrap().region, "us-east-1");

        for (wrong, expected) in [
            ("endpoint = 'minio.lan:9000'", "endpoint"),
            ("endpoint = 'http://minio.lan:9000/copies'", "endpoint"),
            ("prefix = '/a'", "prefix"),
            ("prefix = 'a/../b'", "prefix"),
            ("region = ''", "region"),
            ("secret_key = 'x'", "secret_key"),
        ] {
            let error = format!("{:#}", parsed(&format!("{BUCKET}{wrong}")).unwrap_err());
            assert!(error.contains(expected), "{wrong}: {error}");
        }
        for missing in ["name", "access_key_id", "secret_key_file"] {
            let incomplete: String = BUCKET
                .lines()
                .filter(|line| !line.starts_with(missing))
                .map(|line| format!("{line}\n"))
                .collect();
            let error = format!("{:#}", parsed(&incomplete).unwrap_err());
            assert!(error.contains(missing), "{missing}: {error}");
        }
    }

    #[test]
    fn state_dir_must_not_overlap_data_dir() {
        let config = parsed("").unwrap();

        assert_eq!(config.socket(), PathBuf::from("/var/lib/atoll.runner/runner.sock"));
        for state_dir in ["/var/lib/atoll/runner", "/var/lib"] {
            assert!(parsed(&format!("[runtime]\nstate_dir = {state_dir:?}")).is_err(), "{state_dir}");
        }
    }

    #[test]
    fn trace_endpoint_and_sample_ratio_are_validated() {
        let config = parsed("[traces]\nendpoint = 'http://127.0.0.1:4318'\nsample_ratio = 0.1").unwrap();
        assert_eq!(config.traces.endpoint.unwrap().to_string(), "http://127.0.0.1:4318");

        for wrong in
            ["endpoint = 'localhost:4318'", "endpoint = ''", "sample_ratio = 1.5", "sample_ratio = nan"]
        {
            assert!(parsed(&format!("[traces]\n{wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn unset_traces_table_is_omitted() {
        assert!(!toml::to_string_pretty(&parsed("").unwrap()).unwrap().contains("traces"));
    }

    #[test]
    fn config_round_trips() {
        let config = parsed("[runtime]\nnode_user = 61900").unwrap();

        let text = toml::to_string_pretty(&config).unwrap();

        assert_eq!(toml::from_str::<Config>(&text).unwrap().name, "n1");
    }
}
