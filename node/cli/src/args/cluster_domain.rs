//! The arguments of `atoll cluster domain`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use atoll_api::cluster_domain::DomainName;
use clap::{Args, Subcommand};

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum ClusterDomainCommand {
    /// Serve DNS and HTTPS for a domain, and print the records that delegate it.
    ///
    /// Run it again to change settings. Omitted options keep their values.
    Enable(Box<EnableDomainArgs>),
    /// Show the domain's records, and check its delegation and certificate.
    Status(DomainStatusArgs),
    /// Stop serving the domain. Its URLs and SSH commands stop working.
    Disable(ApiArgs),
}

#[derive(Debug, Args)]
pub struct EnableDomainArgs {
    /// The name to delegate to the nodes, such as sandboxes.example.org.
    pub name: DomainName,
    /// A node that answers DNS queries. Repeatable. Default: three nodes, spread over regions.
    #[arg(long = "name-server", value_name = "NODE")]
    pub name_servers: Vec<String>,
    /// A node's public IP addresses, for NAT or IPv6. Repeatable. `NODE=` restores the address that it advertises.
    #[arg(long = "address", value_name = "NODE=IP[,IP]")]
    pub addresses: Vec<NodeAddresses>,
    /// The port in SSH commands. Default: the port that most nodes advertise.
    #[arg(long, value_name = "PORT")]
    pub ssh_port: Option<u16>,
    /// The ACME directory of the CA, whose terms of service you accept. Default: Let's Encrypt.
    #[arg(long, value_name = "URL")]
    pub acme: Option<String>,
    /// A PEM file with the CA of a private ACME server.
    #[arg(long, value_name = "FILE")]
    pub acme_ca_file: Option<PathBuf>,
    /// The key ID for external account binding (EAB), which some CAs require.
    #[arg(long, value_name = "ID", requires = "eab_key_file", requires = "acme")]
    pub eab_key_id: Option<String>,
    /// A file with the HMAC key for external account binding.
    #[arg(long, value_name = "FILE", requires = "eab_key_id")]
    pub eab_key_file: Option<PathBuf>,
    /// The contact address of the ACME account.
    #[arg(long, value_name = "ADDRESS")]
    pub email: Option<String>,
    /// Order no certificate. Nodes use their certificate files or the cluster's CA.
    #[arg(long, conflicts_with_all = ["acme", "acme_ca_file", "eab_key_id", "eab_key_file", "email"])]
    pub no_acme: bool,
    #[command(flatten)]
    pub status: DomainStatusArgs,
}

#[derive(Debug, Args)]
pub struct DomainStatusArgs {
    /// Wait this long for the delegation and the certificate, and fail if they do not work by then.
    #[arg(long, value_name = "SECONDS")]
    pub wait: Option<u32>,
    #[command(flatten)]
    pub show: ShowArgs,
}

/// A value of `--address`.
#[derive(Debug, Clone)]
pub struct NodeAddresses {
    pub node: String,
    pub addresses: Vec<IpAddr>,
}

impl FromStr for NodeAddresses {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeAddresses, String> {
        let (node, list) = text.split_once('=').ok_or("expected NODE=IP, such as n1=203.0.113.1")?;
        let parse = |ip: &str| ip.parse::<IpAddr>().map_err(|_| format!("{ip:?} is not an IP address"));
        let addresses = list.split_terminator(',').map(parse).collect::<Result<_, _>>()?;
        Ok(NodeAddresses { node: node.to_owned(), addresses })
    }
}
