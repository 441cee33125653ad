//! `atoll cluster token create | list | revoke`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use atoll_api::ids::RegionName;
use atoll_api_rest::{Cluster, ClusterCredential, ClusterCredentialKind};
use atoll_certs::join_token::JoinToken;
use reqwest::Method;

use super::credentials::{self, cell};
use crate::args::{ApiArgs, Output, ShowArgs};
use crate::client::{Client, parse};
use crate::commands::batch;
use crate::host::new_region;
use crate::output::{Table, print_line, show};

/// Scripts read the bare token from standard output, so the join command goes to standard error.
pub async fn create(ttl_s: u64, uses: u32, region: Option<RegionName>, api: &ApiArgs) -> Result<()> {
    let client = Client::new(api)?;
    let cluster: Cluster = parse(client.send(Method::GET, "/cluster", None).await?)?;
    let existing: BTreeSet<RegionName> =
        cluster.nodes.iter().filter_map(|node| node.region.parse().ok()).collect();
    let own = cluster.nodes.iter().find(|node| node.is_self).and_then(|node| node.region.parse().ok());
    let region: RegionName = region.or(own).context("the node is not a member; pass --region")?;
    new_region::confirm(&region, &existing)?;

    let token: JoinToken = client.join_token(ttl_s, uses).await?.parse()?;
    let token = token.with_regions(region.clone(), existing);
    let peer = if token.peers().is_empty() { " --peer NODE" } else { "" };
    let token = token.reveal();
    print_line(&token);
    let options = format!("{peer} --token {token} --region {region}");
    eprintln!("\nOn the new machine, {} join{options}", installer(option_env!("ATOLL_RELEASE_URL")));
    eprintln!("If Atoll is already installed there, run:");
    eprintln!("  sudo atoll node join --enable{options}");
    Ok(())
}

/// Says how to run this release's installer. Nothing verifies the script itself, so a download requires HTTPS.
fn installer(release_url: Option<&str>) -> String {
    match release_url.filter(|url| url.starts_with("https://")) {
        Some(url) => format!("run:\n  curl -fsSL {}/install.sh | sudo sh -s --", url.trim_end_matches('/')),
        None => "get the install.sh of this cluster's release, and run:\n  sudo sh install.sh".to_owned(),
    }
}

pub async fn list(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let tokens = fetch(&Client::new(&api)?).await?;
    let rows = tokens.iter().map(|token| [token.id.clone(), cell(token.uses_left), cell(token.expires_at)]);
    show(output.unwrap_or(Output::Table), &tokens, || Table::new(["ID", "USES", "EXPIRES"], rows))
}

pub async fn revoke(tokens_or_ids: &[String], api: &ApiArgs) -> Result<()> {
    let client = Client::new(api)?;
    let tokens = fetch(&client).await?;
    let to_id = |text: &String| match text.parse::<JoinToken>() {
        Ok(token) => token.hash().id().to_string(),
        Err(_) => text.clone(),
    };
    let ids: Vec<String> = tokens_or_ids.iter().map(to_id).collect();
    batch::for_each(&ids, "Revoked join token", async |id: &str| {
        let is_listed = tokens.iter().any(|token| token.id == id);
        ensure!(is_listed, "there is no usable join token {id}; see `atoll cluster token list`");
        credentials::revoke(&client, id).await
    })
    .await
}

async fn fetch(client: &Client) -> Result<Vec<crate::client::Received<ClusterCredential>>> {
    let mut tokens = credentials::fetch(client).await?;
    tokens.retain(|credential| credential.kind == ClusterCredentialKind::JoinToken);
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installer_is_downloaded_only_over_https() {
        assert!(installer(Some("https://example.org/1/")).contains(" https://example.org/1/install.sh | "));
        for url in [None, Some("http://example.org/1")] {
            assert!(installer(url).ends_with("sudo sh install.sh"));
        }
    }
}
