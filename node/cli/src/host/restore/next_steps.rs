//! Tells the operator what to change outside a restored cluster.

use std::net::IpAddr;

use anyhow::Result;
use atoll_common::config::Config;
use atoll_consensus::state::cluster::ClusterState;

use crate::client::http::Timeout;
use crate::client::{Client, local_root};
use crate::commands::cluster::domain;

pub async fn print(config: &Config, previous: &ClusterState) {
    if previous.cluster_domain.is_some() {
        match delegation(config).await {
            Ok(records) => eprintln!("\n{records}\nDelete the NS and glue records of the lost machines."),
            Err(error) => {
                eprintln!("warning: {error:#}\nFor the DNS records, run `atoll cluster domain status`.")
            }
        }
    } else {
        eprintln!(
            "\nUpdate the node address in clients, load balancers and the redirect URI of any SSO provider."
        );
    }
    let wildcard = Some(format!("*.{}", config.preview_domain)).filter(|name| !name.ends_with(".localhost"));
    let is_external =
        |name: &&String| previous.cluster_domain.as_ref().is_none_or(|own| !own.settings.name.contains(name));
    let address = config.addresses().ssh;
    let names = wildcard.iter().chain(previous.domains.keys()).filter(is_external);
    let records: Vec<String> = names.map(|name| record(name, &address)).collect();
    if !records.is_empty() {
        eprintln!("\nChange these DNS records if they point to the lost machines:\n\n{}", records.join("\n"));
    }
    if previous.backups.is_some() {
        eprintln!(
            "\nBackups are paused. Once all regions are restored, run `atoll cluster backup-schedule set`."
        );
    }
    eprintln!("If you have no API key, run `sudo atoll key create rescue --administrator`.");
}

async fn delegation(config: &Config) -> Result<String> {
    let client = Client::build(local_root::connect(&config.layout().root_socket())?, Timeout::Request)?;
    let response = client.send(reqwest::Method::GET, "/cluster/domain", None).await?;
    Ok(domain::records(&serde_json::from_value(response)?))
}

/// Formats the zone file line that points `name` to the host in `host:port`.
fn record(name: &str, address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => format!("{name}.  IN  A  {host}"),
        Ok(IpAddr::V6(_)) => format!("{name}.  IN  AAAA  {host}"),
        Err(_) => format!("{name}.  IN  CNAME  {host}."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_type_follows_the_address() {
        assert_eq!(record("*.a.test", "192.0.2.1:22"), "*.a.test.  IN  A  192.0.2.1");
        assert_eq!(record("a.test", "[2001:db8::1]:22"), "a.test.  IN  AAAA  2001:db8::1");
        assert_eq!(record("a.test", "n1.test:22"), "a.test.  IN  CNAME  n1.test.");
    }
}
