//! Generates a configuration file from command-line options.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use atoll_api::ids::RegionName;
use atoll_cluster::membership::bootstrap::ensure_uninitialized;
use atoll_cluster::membership::joining::JoinTarget;
use atoll_common::config::{Config, Listen, RuntimeConfig, Settings, explain_error, layouts};
use atoll_common::files::private_dir;
use atoll_mesh::dial_back::wildcard_for;

use crate::args::GenerateConfigArgs;
use crate::host::addresses;
use crate::host::host_ranges::HostRanges;

const DEFAULT_REGION: &str = "local";
const MAX_NAME_CHARS: usize = 63;

/// The configuration of a node that is being created.
pub struct NewConfig {
    pub config: Config,
    /// The settings from the file and the environment, without defaults or inherited values.
    pub explicit: Settings,
    pub path: PathBuf,
}

/// Loads `config_path` and checks that its region matches. Without a path, generates a configuration in the
/// data directory. `target` is `None` for the first node of a cluster.
pub fn load_or_generate(
    config_path: Option<&Path>,
    options: &GenerateConfigArgs,
    region: Option<&RegionName>,
    target: Option<&JoinTarget>,
) -> Result<NewConfig> {
    let path = match config_path {
        Some(path) => path.to_owned(),
        None => generate(options, region, target)?,
    };
    let explicit = Settings::load(&path)?;
    let config = explicit.resolve().map_err(|error| explain_error(&path, error))?;
    ensure_region(&config, region)?;
    Ok(NewConfig { config, explicit, path })
}

pub(super) fn ensure_region(config: &Config, region: Option<&RegionName>) -> Result<()> {
    let region = region.unwrap_or(&config.region);
    ensure!(
        config.region == *region,
        "--region is {region}, but the node is configured for {}",
        config.region
    );
    Ok(())
}

pub(super) fn choose_region(
    option: Option<&RegionName>,
    settings: &Settings,
    target: Option<&JoinTarget>,
) -> Result<RegionName> {
    let name = option.map(RegionName::as_str).or_else(|| settings.get("region")?.as_str());
    let name = name.or(match target {
        Some(target) => target.token.regions().first().map(RegionName::as_str),
        None => Some(DEFAULT_REGION),
    });
    Ok(name.context("the node needs a region; pass a new or existing name with --region")?.parse()?)
}

fn generate(
    options: &GenerateConfigArgs,
    region: Option<&RegionName>,
    target: Option<&JoinTarget>,
) -> Result<PathBuf> {
    let environment = Settings::from_environment()?;
    let mut config = from_options(options, &choose_region(region, &environment, target)?)?;
    let translated = options.address.filter(|address| addresses::is_translated(*address));
    if let Some(address) = translated {
        let wildcard = wildcard_for(SocketAddr::new(address, 0)).ip();
        let http = SocketAddr::from((Ipv4Addr::LOCALHOST, options.base_port));
        config.listen = Listen { http, ..listen(wildcard, options.base_port)? };
    } else if options.address.is_none() && (target.is_some() || options.public_address.is_some()) {
        // Plain HTTP stays on loopback unless the operator names an address.
        config.listen =
            Listen { http: config.listen.http, ..listen(addresses::detect(target)?, options.base_port)? };
    }
    let mut settings = Settings::from_config(&config)?;
    if target.is_some() {
        settings = settings.without_shared();
    }
    for (address, key) in [(translated, "advertise.mesh"), (options.public_address, "advertise.public_mesh")]
    {
        if let Some(address) = address {
            addresses::advertise(&mut settings, &config.listen, address, key);
        }
    }
    if let Some(domain) = &options.preview_domain {
        settings.set("preview_domain", domain.as_str());
    }
    let settings = settings.overridden_by(environment);
    let path = prepare_path(&settings.resolve()?)?;
    settings.save(&path)?;
    Ok(path)
}

/// Creates the data directory, and returns the path for a generated configuration.
pub(super) fn prepare_path(config: &Config) -> Result<PathBuf> {
    // Do not overwrite the configuration of an existing node.
    ensure_uninitialized(config)?;
    private_dir(&config.data_dir).with_context(|| format!("create {}", config.data_dir.display()))?;
    Ok(config.data_dir.join("node.toml"))
}

pub(super) fn listen(address: IpAddr, base_port: u16) -> Result<Listen> {
    ensure!(base_port <= u16::MAX - 3, "--base-port must be followed by three more valid ports");
    let socket = |offset| SocketAddr::new(address, base_port + offset);
    Ok(Listen { http: socket(0), https: Some(socket(1)), ssh: socket(2), mesh: socket(3) })
}

pub(super) fn from_options(options: &GenerateConfigArgs, region: &RegionName) -> Result<Config> {
    let ranges = HostRanges::find_free(options.base_port)?;
    let name = options.name.clone().unwrap_or_else(host_name);
    let data_dir = std::path::absolute(&options.data_dir).context("make --data-dir absolute")?;
    let listen = listen(options.address.unwrap_or(Ipv4Addr::LOCALHOST.into()), options.base_port)?;
    let runtime = RuntimeConfig {
        kind: options.runtime,
        image: options.image.clone(),
        node_user: options.node_user.clone(),
        network: ranges.node_network(0, 1).to_string(),
        uid_base: ranges.node_uid_base(0),
        seeds: layouts(&std::path::absolute(&options.cache_dir).context("make --cache-dir absolute")?),
        ..RuntimeConfig::default()
    };
    let config = Config { runtime, ..Config::new(name, region.clone(), data_dir, listen) };
    config.check()?;
    Ok(config)
}

/// Returns the host name as a valid node name.
pub(super) fn host_name() -> String {
    let valid = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
    let name: String = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .chars()
        .map(valid)
        .take(MAX_NAME_CHARS)
        .collect();
    if name.is_empty() { "node".into() } else { name }
}
