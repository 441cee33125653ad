//! `atoll env`: prints the variables that point the Daytona and E2B SDKs at the cluster.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use atoll_certs::system_roots::SystemRoots;
use atoll_portable::files::{private_dir, write_private};
use reqwest::{Method, Url};
use sha2::{Digest, Sha256};

use super::login;
use crate::args::ApiArgs;
use crate::client::address::{is_loopback_url, root};
use crate::client::config::ClientConfig;
use crate::client::http::{self, Roots};
use crate::client::preview_hosts::PreviewHosts;
use crate::client::probe::{self, NodeConfig};
use crate::client::{Client, nearest, parse};
use crate::input::read_text;
use crate::output::print_line;
use crate::terminal;

const BUNDLES_DIR: &str = "bundles";
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// Variables that replace the default CAs. OpenSSL, httpx, aiohttp, the WebSocket libraries and E2B's transport read
/// the first. Requests, which exports the Daytona SDK's telemetry, reads only the others.
const REPLACING_VARIABLES: [&str; 3] = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"];
/// Node.js adds these CAs to its own, for all of its HTTP and WebSocket clients.
const NODE_VARIABLE: &str = "NODE_EXTRA_CA_CERTS";
/// Lets E2B's SDKs work without wildcard DNS, but makes them omit the sandbox from file links.
const SANDBOX_URL_VARIABLE: &str = "E2B_SANDBOX_URL";

pub async fn run(api: &ApiArgs) -> Result<()> {
    let (client, ClientConfig { key, ca_cert, .. }) = (Client::new(api)?, ClientConfig::resolve(api)?);
    let config: NodeConfig = parse(client.send(Method::GET, "/config", None).await?)?;
    let api_url = match nearest::region_url(&client).await {
        Some(region_url) => region_url,
        None => client.node().await.api_url,
    };
    let mut variables = sdk_variables(&api_url, &key.unwrap_or_default(), &config)?;
    let mut cas = ca_cert.as_deref().map(http::read_ca).transpose()?.unwrap_or_default();
    if let Some(ca) = config.ca().map(|ca| ca.to_pem()) {
        // Uploads use HTTPS even if the API does not. A CA from plain HTTP over a network could be forged.
        let is_needed = match api_url.starts_with("https://") {
            true => probe::responds(&api_url, Roots::Only(&ca)).await,
            false => is_loopback_url(&api_url),
        };
        if is_needed {
            cas = merge(&cas, &ca);
        }
    }
    let has_preview_hosts = PreviewHosts::of(&config).serve_https(Roots::SystemAnd(&cas)).await;
    if has_preview_hosts {
        variables.retain(|(name, _)| *name != SANDBOX_URL_VARIABLE);
    }
    if !cas.is_empty() {
        let system = SystemRoots::load().pem;
        for name in REPLACING_VARIABLES {
            variables.push((name, extend_bundle(name, &system, &cas)?));
        }
        variables.push((NODE_VARIABLE, extend_bundle(NODE_VARIABLE, "", &cas)?));
    }
    // Nothing is printed after an error, so that a shell never evaluates half of the variables.
    for (name, value) in &variables {
        ensure!(!value.contains(char::is_control), "the value of {name} contains a control character");
    }
    if has_preview_hosts && std::env::var_os(SANDBOX_URL_VARIABLE).is_some() {
        print_line(format_args!("unset {SANDBOX_URL_VARIABLE}"));
    }
    for (name, value) in variables {
        print_line(format_args!("export {name}={}", terminal::quote(&value)));
    }
    Ok(())
}

fn sdk_variables(api_url: &str, key: &str, config: &NodeConfig) -> Result<Vec<(&'static str, String)>> {
    let template = config.proxy_template_url.as_deref().unwrap_or_default();
    // Without a domain, E2B's SDKs would send some requests to E2B's own servers.
    let domain = match template.split_once("{{sandboxId}}.") {
        Some((_, preview_domain)) => preview_domain.to_owned(),
        None => Url::parse(api_url)?.authority().to_owned(),
    };
    Ok(vec![
        ("DAYTONA_API_KEY", key.to_owned()),
        ("DAYTONA_API_URL", api_url.to_owned()),
        ("DAYTONA_V0_API_URL", api_url.to_owned()),
        ("DAYTONA_V2_API_URL", format!("{api_url}/v2")),
        // Some releases of E2B's SDKs accept only their own prefix.
        (
            "E2B_API_KEY",
            key.strip_prefix("dtn_").map_or_else(|| key.to_owned(), |rest| format!("e2b_{rest}")),
        ),
        ("E2B_API_URL", format!("{}/e2b", root(api_url))),
        (SANDBOX_URL_VARIABLE, format!("{}/e2b/sandbox", root(api_url))),
        ("E2B_DOMAIN", domain),
    ])
}

/// Writes a bundle with `cas` and the CAs that `variable` selects now, or else `default`. Returns its path.
fn extend_bundle(variable: &str, default: &str, cas: &str) -> Result<String> {
    let current = std::env::var_os(variable).and_then(|path| read_text(Path::new(&path)).ok());
    let bundle = merge(current.as_deref().unwrap_or(default), cas);
    let dir = login::config_dir().context("the user has no home directory")?.join(BUNDLES_DIR);
    // Other shells may use other bundles, so a file's contents never change.
    let path = dir.join(format!("{}.pem", hex::encode(&Sha256::digest(&bundle)[..8])));
    let written = private_dir(&dir).and_then(|()| write_private(&path, bundle.as_bytes()));
    written.with_context(|| format!("write {}", path.display()))?;
    Ok(path.display().to_string())
}

/// Appends the certificates that `bundle` lacks.
fn merge(bundle: &str, more: &str) -> String {
    let mut merged = bundle.to_owned();
    for certificate in more.split_inclusive(END_OF_CERTIFICATE).map(str::trim) {
        if certificate.ends_with(END_OF_CERTIFICATE) && !merged.contains(certificate) {
            merged = format!("{}\n{certificate}\n", merged.trim_end());
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_the_bundle_and_is_idempotent() {
        let pem = |name: &str| format!("-----BEGIN CERTIFICATE-----\n{name}\n{END_OF_CERTIFICATE}\n");

        let merged = merge(pem("public").trim_end(), &pem("cluster"));

        assert_eq!(merged, pem("public") + &pem("cluster"));
        assert_eq!(merge(&merged, &pem("cluster")), merged);
    }

    #[test]
    fn e2b_domain_is_the_preview_domain_or_the_node() {
        let domain = |template: &str| {
            let config = NodeConfig { proxy_template_url: Some(template.into()), ..NodeConfig::default() };
            sdk_variables("https://node:9101/api", "dtn_1", &config).unwrap().pop().unwrap().1
        };

        assert_eq!(domain("https://{{PORT}}-{{sandboxId}}.example.org:9101"), "example.org:9101");
        assert_eq!(domain("https://node:9101/preview/{{sandboxId}}/{{PORT}}/"), "node:9101");
    }
}
