//! A node's configuration: read once, checked once, passed on as values.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use atoll_api::ids::RegionName;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Resources;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use crate::files::write_public;

mod addresses;
mod bucket;
mod capacity;
mod certificate;
mod concurrency;
mod default_labels;
mod denied;
mod diagnosis;
mod environment;
mod layout;
mod node_url;
mod rate_limits;
#[cfg(test)]
mod reference;
mod runtime;
mod schema;
mod settings;
mod shared;
pub mod stored;
mod timing;
mod traces;
mod users;
mod validation;
mod webhooks;

pub use addresses::{Advertise, Listen};
pub use bucket::BucketConfig;
pub use capacity::Capacity;
pub use certificate::{AcmeConfig, CertificateConfig, CertificateSource};
pub use concurrency::Concurrency;
pub use default_labels::LabelRule;
pub use diagnosis::explain_error;
pub use environment::setting_variables;
pub use layout::Layout;
pub use node_url::{NodeUrl, ParseNodeUrlError};
pub use rate_limits::RateLimits;
pub use runtime::{
    BASE_SNAPSHOT, CACHE_DIR, EXTRA_SNAPSHOTS, RuntimeConfig, RuntimeKind, UID_BASE, base_layout,
    default_image, layouts,
};
pub use settings::{SYSTEM_CONFIG, Settings};
pub use shared::SERVICES;
pub use timing::Timing;
pub use traces::TracesConfig;
pub use users::{LoginConfig, MailConfig};
pub use webhooks::WebhooksConfig;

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
    /// Do not warn that no [backups](../operate/backup.md) are scheduled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups_optional: bool,
    /// The snapshot for create requests that do not specify one.
    #[serde(default = "default_snapshot")]
    pub default_snapshot: String,
    /// The snapshots to copy to this region in advance, as names or as prefixes that end in `*`. Must match on the
    /// region's nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirror_snapshots: Vec<String>,
    /// Rules that give sandboxes [default labels](labels.md#default-labels) by image. Must match on all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub default_labels: Vec<LabelRule>,
    /// The key in E2B's `metadata` that [selects an image](../get-started/from-e2b.md#images). Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub e2b_image_key: Option<String>,
    /// The [isolation level](../operate/isolation.md#select-a-level) of new snapshots with the class `linux-vm`: `"gvisor"` or `"vm"`.
    /// Must match on all nodes. Default: `"gvisor"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linux_vm_class: Option<Isolation>,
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

/// Parses a list of IP addresses and CIDR networks.
fn networks(setting: &str, texts: &[String]) -> Result<Vec<IpNet>> {
    let parse = |text: &String| {
        let network = text.parse().or_else(|_| text.parse().map(|address: IpAddr| address.into()));
        network.map_err(|_| anyhow!("{setting}: \"{text}\" is neither an address nor a network"))
    };
    texts.iter().map(parse).collect()
}

fn default_preview_domain() -> String {
    "preview.localhost".into()
}

fn default_snapshot() -> String {
    BASE_SNAPSHOT.into()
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
            backups_optional: false,
            trusted_proxies: Vec::new(),
            trust_forwarded_host: false,
            default_snapshot: default_snapshot(),
            mirror_snapshots: Vec::new(),
            default_labels: Vec::new(),
            e2b_image_key: None,
            linux_vm_class: None,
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
        Settings::load(path)?.resolve().map_err(|error| explain_error(path, error))
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        let text = toml::to_string_pretty(self).context("write configuration as TOML")?;
        write_public(path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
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

    #[test]
    fn builds_get_extra_slots_within_the_nodes_user_ids() {
        let slots = |sandboxes_max, uid_base| {
            let mut config = parsed("").unwrap();
            (config.capacity.sandboxes_max, config.runtime.uid_base) = (Some(sandboxes_max), uid_base);
            config.capacity.concurrent_builds = Some(2);
            config.slots_max()
        };

        assert_eq!(
            [1, 1000, 1023, 1024, 2000].map(|count| slots(count, 1 << 28)),
            [4, 1003, 1024, 1024, 2003]
        );
        assert_eq!(slots(10, u32::MAX - (11 << 16)), 11);
    }

    #[test]
    fn a_node_that_runs_only_virtual_machines_does_not_offer_gvisor() {
        let offered = |kind: &str| {
            let settings = format!("[runtime]\nkind = '{kind}'\nrunsc = '/usr/bin/runsc'");
            parsed(&settings).unwrap().runtime.isolation().name()
        };

        assert_eq!(["embedded", "gvisor", "vm"].map(offered), ["gvisor", "gvisor", "shared-kernel"]);
    }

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
    fn advertised_urls_have_no_trailing_slash() {
        let config =
            parsed("[advertise]\nhttp = 'http://[fd00::5]/'\nhttps = 'https://n1.example.org/'").unwrap();

        assert_eq!(config.addresses().http, "http://[fd00::5]");
        assert_eq!(config.addresses().https.unwrap(), "https://n1.example.org");
    }

    #[test]
    fn systemd_example_is_valid() {
        let config: Config = toml::from_str(include_str!("../../../deploy/systemd/node.toml")).unwrap();

        config.check().unwrap();
        assert!(config.runtime.node_user.is_some());
    }

    #[test]
    fn bandwidth_limits_are_off_by_default_and_must_be_enforceable() {
        let rates = |text: &str| {
            let runtime = parsed(&format!("[runtime]\n{text}")).unwrap().runtime;
            [runtime.disk_bytes_per_s(), runtime.network_bytes_per_s()]
                .map(|rate| rate.unwrap().map(u64::from))
        };

        assert_eq!(rates(""), [None, None]);
        assert_eq!(rates("disk_mib_per_s = 2\nnetwork_mbit_per_s = 8"), [Some(2 << 20), Some(1_000_000)]);
        for setting in ["disk_mib_per_s", "network_mbit_per_s"] {
            for wrong in ["0", "1\nkind = 'docker'"] {
                let error = parsed(&format!("[runtime]\n{setting} = {wrong}")).unwrap_err();
                assert!(format!("{error:#}").contains(&format!("runtime.{setting}")), "{error:#}");
            }
        }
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
