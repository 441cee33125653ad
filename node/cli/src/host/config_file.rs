//! Generates a configuration file from command-line options.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::RegionName;
use atoll_cluster::membership::bootstrap::ensure_uninitialized;
use atoll_common::config::{
    Advertise, Capacity, Config, Listen, RateLimits, RuntimeConfig, Timing, TracesConfig, WebhooksConfig,
    default_snapshot, layouts,
};
use atoll_common::files::private_dir;

use crate::args::GenerateConfigArgs;
use crate::host::host_ranges::HostRanges;

/// Loads `config_path` and checks that its region matches. Without a path, generates a configuration in the
/// data directory.
pub fn load_or_generate(
    config_path: Option<&Path>,
    options: &GenerateConfigArgs,
    region: &RegionName,
) -> Result<(Config, PathBuf)> {
    if let Some(path) = config_path {
        let config = Config::load(path)?;
        ensure!(
            config.region == *region,
            "--region is {region}, but {} says {}",
            path.display(),
            config.region
        );
        return Ok((config, path.to_owned()));
    }
    if options.base_port > u16::MAX - 3 {
        bail!("--base-port must be followed by three more valid ports");
    }
    let data_dir = std::path::absolute(&options.data_dir).context("make --data-dir absolute")?;
    private_dir(&data_dir).with_context(|| format!("create {}", data_dir.display()))?;
    let ranges = HostRanges::find_free(options.base_port)?;
    let config = Config {
        name: options.name.clone().unwrap_or_else(host_name),
        region: region.clone(),
        zone: None,
        data_dir: data_dir.clone(),
        listen: Listen {
            http: options.socket(0),
            https: Some(options.socket(1)),
            ssh: options.socket(2),
            mesh: options.socket(3),
        },
        advertise: Advertise::default(),
        preview_domain: options.preview_domain.clone(),
        preview_paths: false,
        preview_warning: false,
        preview_tcp: false,
        names_per_region: false,
        trusted_proxies: Vec::new(),
        trust_forwarded_host: false,
        default_snapshot: default_snapshot(),
        runtime: RuntimeConfig {
            kind: options.runtime,
            image: options.image.clone(),
            node_user: options.node_user.clone(),
            network: ranges.node_network(0).to_string(),
            uid_base: ranges.node_uid_base(0),
            seeds: layouts(&std::path::absolute(&options.cache_dir).context("make --cache-dir absolute")?),
            ..RuntimeConfig::default()
        },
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
    };
    config.check()?;
    // Do not overwrite the configuration of an existing node.
    ensure_uninitialized(&config)?;
    let path = data_dir.join("node.toml");
    config.save(&path)?;
    Ok((config, path))
}

fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name.is_empty() { "node".into() } else { name }
}
