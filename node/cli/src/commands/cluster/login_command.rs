//! `atoll cluster login-command`: prints the command that logs in from another machine.

use anyhow::{Context, Result};
use atoll_api_rest::Cluster;
use atoll_certs::ca::CaCertificate;
use reqwest::Method;

use crate::args::ApiArgs;
use crate::client::address::{is_loopback_url, root};
use crate::client::http::Roots;
use crate::client::probe::{self, NodeConfig};
use crate::client::{Client, parse};
use crate::output::{print_line, sanitize};
use crate::terminal;

pub async fn run(api: &ApiArgs) -> Result<()> {
    print_line(for_client(&Client::new(api)?).await?);
    Ok(())
}

/// Tells a user on a terminal how the holder of a new key logs in.
pub async fn suggest(client: &Client) {
    if terminal::is_attached()
        && let Ok(command) = for_client(client).await
    {
        eprintln!("To log in with it, run:\n  {command}");
    }
}

async fn for_client(client: &Client) -> Result<String> {
    let config: NodeConfig = parse(client.send(Method::GET, "/config", None).await?)?;
    let ca = config.ca().context("the node does not publish its CA; copy its ca.pem")?;
    Ok(for_node(&public_url(client, &config).await?, &ca).await)
}

/// Returns the URL of the cluster's domain if it responds. A domain without ACME is active before its delegation.
pub async fn domain_url(config: &NodeConfig) -> Option<String> {
    let url = config.cluster_url.clone()?;
    let responds = probe::responds(&format!("{url}/api"), Roots::Unverified).await;
    responds.then_some(url)
}

/// Returns the base URL at which other machines reach the cluster.
pub async fn public_url(client: &Client, config: &NodeConfig) -> Result<String> {
    if let Some(url) = domain_url(config).await {
        return Ok(url);
    }
    let api_url = client.node().await.api_url;
    if api_url.starts_with("https://") && !is_loopback_url(&api_url) {
        return Ok(root(&api_url).to_owned());
    }
    let cluster: Cluster = parse(client.send(Method::GET, "/cluster", None).await?)?;
    let node = cluster.nodes.iter().find(|node| node.is_self).context("the node is not a member")?;
    Ok(node.https.as_ref().unwrap_or(&node.http).clone())
}

/// Pins the CA, unless `base_url` is known to serve another certificate, such as a public one.
pub async fn for_node(base_url: &str, ca: &CaCertificate) -> String {
    let api_url = format!("{}/api", base_url.trim_end_matches('/'));
    let needs_pin = base_url.starts_with("https://")
        && (probe::responds(&api_url, Roots::Only(&ca.to_pem())).await
            || !probe::responds(&api_url, Roots::Unverified).await);
    let pin =
        if needs_pin { format!(" --ca-fingerprint sha256:{}", ca.fingerprint()) } else { String::new() };
    sanitize(&format!("atoll login {}{pin}", terminal::quote(base_url)))
}
