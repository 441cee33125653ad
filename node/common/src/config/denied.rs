//! Resolves which destinations are closed to this node's sandboxes.
//!
//! The default belongs to the cluster, so that an upgrade changes nothing and a new node behaves like its peers. The
//! runner cannot read the Raft state, so a node records the default as a file when it is created.

use anyhow::{Context, Result, bail};
use atoll_runtime::embedded::network::Denied;
use ipnet::{IpNet, Ipv4Net};

use super::{Config, networks};
use crate::files::write_private;

const PRIVATE_NETWORKS: [&str; 4] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"];

impl Config {
    /// Records that `runtime.denied_networks` defaults to the private networks on this node.
    pub fn deny_private_networks_by_default(&self) -> Result<()> {
        write_private(&self.layout().deny_private_marker(), b"")
            .context("save the default of denied_networks")
    }

    pub fn denied(&self) -> Result<Denied> {
        // The networks are also denied if the data directory cannot be read.
        let is_default_closed = || self.layout().deny_private_marker().try_exists().unwrap_or(true);
        let default = || Vec::from_iter(is_default_closed().then(|| "private".to_owned()));
        let addresses = self.addresses();
        let advertised = addresses.public_mesh.iter().chain([&addresses.mesh]);
        let ports = advertised.filter_map(|address| address.rsplit_once(':')?.1.parse::<u16>().ok());
        let mut mesh_ports: Vec<u16> = ports.chain([self.listen.mesh.port()]).collect();
        mesh_ports.sort_unstable();
        mesh_ports.dedup();
        Ok(Denied {
            networks: parse(
                "runtime.denied_networks",
                &self.runtime.denied_networks.clone().unwrap_or_else(default),
            )?,
            exceptions: parse("runtime.allowed_networks", &self.runtime.allowed_networks)?,
            mesh_ports,
        })
    }
}

fn parse(setting: &str, entries: &[String]) -> Result<Vec<Ipv4Net>> {
    let expand = |entry: &String| match entry.as_str() {
        "private" => PRIVATE_NETWORKS.map(str::to_owned).to_vec(),
        _ => vec![entry.clone()],
    };
    let ipv4 = |network| match network {
        IpNet::V4(network) => Ok(network),
        IpNet::V6(network) => bail!("{setting}: remove {network}, because sandboxes have no IPv6"),
    };
    networks(setting, &entries.iter().flat_map(expand).collect::<Vec<_>>())?.into_iter().map(ipv4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_overrides_the_default_of_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let mut config: Config =
            toml::from_str(include_str!("../../../../deploy/systemd/node.toml")).unwrap();
        config.data_dir = dir.path().into();
        assert_eq!(config.denied().unwrap().networks, []);
        assert_eq!(config.denied().unwrap().mesh_ports, [9103]);

        config.deny_private_networks_by_default().unwrap();
        assert_eq!(config.denied().unwrap().networks.len(), 4);

        config.runtime.denied_networks = Some(Vec::new());
        assert_eq!(config.denied().unwrap().networks, []);
        config.runtime.denied_networks = Some(vec!["fd00::/8".into()]);
        assert!(config.check().unwrap_err().to_string().contains("runtime.denied_networks"));
    }
}
