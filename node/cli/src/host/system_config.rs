//! Completes the configuration of the systemd services. Options override the environment, then the existing file, and
//! detected values fill the gaps.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};
use atoll_cluster::membership::joining::JoinTarget;
use atoll_common::config::{Listen, RuntimeConfig, SYSTEM_CONFIG, Settings, explain_error, layouts};

use super::addresses::{self, DEFAULT_BASE_PORT};
use super::config_file::{choose_region, host_name, listen};
use super::host_ranges::HostRanges;
use crate::args::{GenerateConfigArgs, SetupArgs};

/// The file that the packages install.
pub(super) const EXAMPLE: &str = include_str!("../../../../deploy/systemd/node.toml");
const PLACEHOLDERS: [&str; 4] = ["preview_domain", "advertise.https", "advertise.ssh", "advertise.mesh"];
/// Example values that are also plausible choices. They are placeholders only while the mesh address is one.
const SAMPLES: [&str; 5] = ["name", "region", "listen.https", "listen.ssh", "listen.mesh"];

pub(super) fn complete(file: Settings, args: &SetupArgs, target: Option<&JoinTarget>) -> Result<Settings> {
    let options = &args.generate;
    let mut explicit = without_placeholders(file)?.overridden_by(Settings::from_environment()?);
    apply_options(&mut explicit, options)?;
    explicit.set("region", choose_region(args.region.as_ref(), &explicit, target)?.as_str());
    let address = options.address.map_or_else(|| addresses::detect(target), Ok);

    let mut defaults = without_placeholders(EXAMPLE.parse()?)?;
    defaults.set("name", host_name());
    let wildcard = match address {
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    defaults.set("listen.http", format!("127.0.0.1:{}", options.base_port));
    for (name, socket) in public_listeners(&listen(wildcard, options.base_port)?) {
        defaults.set(&format!("listen.{name}"), socket.to_string());
    }
    // If every range overlaps a route, the runner decides whether the default network is usable.
    if let Ok(ranges) = HostRanges::find_free(0) {
        defaults.set("runtime.network", ranges.network().to_string());
    }
    if target.is_none() {
        defaults.set("preview_paths", true);
    }

    let mut settings = defaults.overridden_by(explicit);
    let config = settings.resolve().map_err(|error| explain_error(SYSTEM_CONFIG.as_ref(), error))?;
    // A listener on a specific address advertises that address by default.
    let unadvertised: Vec<_> = public_listeners(&config.listen)
        .filter(|(_, socket)| socket.ip().is_unspecified() || options.address.is_some())
        .filter(|(name, _)| settings.get(&format!("advertise.{name}")).is_none())
        .collect();
    if !unadvertised.is_empty() {
        let address = address?;
        for (name, socket) in unadvertised {
            let scheme = if name == "https" { "https://" } else { "" };
            settings.set(
                &format!("advertise.{name}"),
                format!("{scheme}{}", SocketAddr::new(address, socket.port())),
            );
        }
    }
    if let Some(public) = options.public_address {
        let listen = settings.resolve()?.listen;
        addresses::advertise(&mut settings, &listen, public, "advertise.public_mesh");
    }
    Ok(settings)
}

fn public_listeners(listen: &Listen) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    [("ssh", listen.ssh), ("mesh", listen.mesh)].into_iter().chain(listen.https.map(|https| ("https", https)))
}

fn without_placeholders(mut file: Settings) -> Result<Settings> {
    let example: Settings = EXAMPLE.parse()?;
    let is_example = file.get("advertise.mesh") == example.get("advertise.mesh");
    for key in PLACEHOLDERS.iter().chain(SAMPLES.iter().filter(|_| is_example)) {
        if file.get(key) == example.get(key) {
            file.remove(key);
        }
    }
    Ok(file)
}

/// Applies the options that differ from their defaults, and removes the addresses that they replace.
fn apply_options(settings: &mut Settings, options: &GenerateConfigArgs) -> Result<()> {
    let defaults = RuntimeConfig::default();
    for (key, value) in [
        ("name", options.name.clone()),
        ("preview_domain", options.preview_domain.clone()),
        ("runtime.kind", (options.runtime != defaults.kind).then(|| options.runtime.to_string())),
        ("runtime.image", (options.image != defaults.image).then(|| options.image.clone())),
    ] {
        if let Some(value) = value {
            settings.set(key, value);
        }
    }
    let seeds = layouts(&std::path::absolute(&options.cache_dir).context("make --cache-dir absolute")?);
    if seeds != defaults.seeds {
        settings
            .set("runtime.seeds", seeds.iter().map(|seed| seed.display().to_string()).collect::<Vec<_>>());
    }
    let changes_ports = options.base_port != DEFAULT_BASE_PORT;
    if changes_ports {
        settings.remove("listen");
    }
    if changes_ports || options.address.is_some() {
        settings.remove("advertise");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_common::config::Config;
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, ClusterCommand, Command};

    fn init(file: &str, options: &str) -> Config {
        let cli = Cli::parse_from(format!("atoll cluster init --enable {options}").split(' '));
        let Command::Cluster(ClusterCommand::Init(args)) = cli.command else { unreachable!() };
        complete(file.parse().unwrap(), &args.setup, None).unwrap().resolve().unwrap()
    }

    #[test]
    fn the_packaged_example_is_replaced_by_this_machines_values() {
        for file in [EXAMPLE, ""] {
            let config = init(file, "--address fd00::5 --base-port 7000");

            assert_eq!((config.name.clone(), config.region.as_str()), (host_name(), "local"));
            assert_eq!(config.listen.mesh.to_string(), "[::]:7003");
            assert_eq!(config.addresses().http, "https://[fd00::5]:7001");
            assert!(config.uses_preview_paths() && config.runtime.node_user.is_some());
        }
    }

    #[test]
    fn edited_settings_are_kept() {
        let file = EXAMPLE.replace("example.org", "corp.test").replace(":9101", ":443") + "parked = 3";

        let config = init(&file, "--address 10.0.0.5");

        assert_eq!((config.name.as_str(), config.region.as_str(), config.runtime.parked), ("n1", "eu", 3));
        assert_eq!(config.addresses().http, "https://10.0.0.5:443");
        assert!(!config.uses_preview_paths());
    }

    #[test]
    fn a_public_address_serves_clients_and_other_regions() {
        let addresses = init("", "--address 10.0.0.5 --public-address 203.0.113.5").addresses();

        assert_eq!(addresses.mesh, "10.0.0.5:9103");
        assert_eq!(addresses.public_mesh.as_deref(), Some("203.0.113.5:9103"));
        assert_eq!(addresses.http, "https://203.0.113.5:9101");
        assert_eq!(addresses.ssh, "203.0.113.5:9102");
    }
}
