//! Finds the port of the node to log in to, and decides which CA to trust. Nothing here knows the API key.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use atoll_certs::ca::{CaCertificate, CaFingerprint};
use atoll_portable::files::{private_dir, write_private};

use super::SavedLogin;
use crate::client::address::{self, root};
use crate::client::config::trim;
use crate::client::http::{self, Roots, Timeout};
use crate::client::probe::{self, NodeConfig};
use crate::{input, terminal};

/// The directory with the CAs that logins have verified.
const CA_DIR: &str = "ca";

/// How the user asked for the node's certificate to be verified.
pub enum Trust {
    Fingerprint(CaFingerprint),
    File(PathBuf),
    /// With the system's CAs, the CA of the login being replaced, or a CA that the user confirms.
    Unspecified {
        previous: Option<SavedLogin>,
    },
}

/// Returns the API URL, and the CA file to use in place of the system's CAs.
pub async fn locate(address: &str, trust: Trust, config_dir: &Path) -> Result<(String, Option<PathBuf>)> {
    let candidates = match &trust {
        Trust::Fingerprint(_) if !address.contains("://") => {
            address::candidates(&format!("https://{}", trim(address)), None)?
        }
        Trust::File(file) => address::candidates(address, Some(file))?,
        _ => address::candidates(address, None)?,
    };
    let is_https = candidates[0].starts_with("https://");
    ensure!(
        is_https || !matches!(trust, Trust::Fingerprint(_)),
        "--ca-fingerprint needs HTTPS; use the node's HTTPS port, which is 9101 by default"
    );
    let found = find_node(&candidates).await?;
    let roots: Vec<&str> = candidates.iter().map(|api_url| root(api_url)).collect();
    let not_found = format!("no Atoll node responds at {}", roots.join(" or "));
    if found.is_none() {
        ensure!(!matches!(trust, Trust::Fingerprint(_)), "{not_found}; check the address and the firewall");
        if candidates.len() > 1 {
            terminal::warn(not_found);
        }
    }
    // A reverse proxy may hide the node's configuration, so the first candidate is still worth trying.
    let (api_url, config) = found.unwrap_or_else(|| (candidates[0].clone(), NodeConfig::default()));
    let ca_cert = match trust {
        Trust::Fingerprint(pin) => Some(save(&verify_pin(&api_url, &config, pin).await?, config_dir)?),
        Trust::File(file) => Some(std::path::absolute(file).context("--ca-cert")?),
        Trust::Unspecified { previous } if is_https && config.is_node() => {
            choose_ca(&api_url, &config, previous, config_dir).await?
        }
        Trust::Unspecified { .. } => None,
    };
    Ok((api_url, ca_cert))
}

async fn find_node(candidates: &[String]) -> Result<Option<(String, NodeConfig)>> {
    let http = &http::build(Timeout::Request, Roots::Unverified)?;
    let probes = candidates.iter().map(|api_url| async move {
        Some((api_url.clone(), probe::config(http, api_url).await.filter(NodeConfig::is_node)?))
    });
    Ok(probe::first(probes.collect()).await)
}

async fn verify_pin(api_url: &str, config: &NodeConfig, pin: CaFingerprint) -> Result<CaCertificate> {
    let node = root(api_url);
    let ca = config.ca().with_context(|| {
        format!("{node} does not publish its CA; check that it runs 0.5.0 or later, or pass its ca.pem with --ca-cert")
    })?;
    ensure!(
        ca.fingerprint() == pin,
        "the CA of {node} does not match the fingerprint, so the key was not sent. The address belongs to another \
         cluster, the CA was rotated, or the connection is intercepted; ask for a new `atoll cluster login-command`"
    );
    // The CA's certificate is public, so only a handshake shows that the server belongs to the cluster.
    ensure!(
        probe::responds(api_url, Roots::Only(&ca.to_pem())).await,
        "{node} has no certificate from the pinned CA for that name, so the key was not sent. Use an address that \
         `atoll node list` shows, or omit --ca-fingerprint if the name has a public certificate"
    );
    Ok(ca)
}

async fn choose_ca(
    api_url: &str,
    config: &NodeConfig,
    previous: Option<SavedLogin>,
    config_dir: &Path,
) -> Result<Option<PathBuf>> {
    let mut issuer = config.ca();
    if let Some(ca) = &issuer
        && !probe::responds(api_url, Roots::Only(&ca.to_pem())).await
    {
        issuer = None;
    }
    if probe::responds(api_url, Roots::System).await {
        // The login must also work in a shell without the variable.
        let issuer = issuer.filter(|_| std::env::var_os("SSL_CERT_FILE").is_some());
        return issuer.map(|ca| save(&ca, config_dir)).transpose();
    }
    if let Some(file) = previous.filter(|login| login.url() == api_url).and_then(|login| login.ca_cert)
        && let Ok(pem) = http::read_ca(&file)
        && probe::responds(api_url, Roots::Only(&pem)).await
    {
        return Ok(Some(file));
    }
    // Without a CA to offer, the first request reports what is wrong with the certificate.
    let Some(ca) = issuer else { return Ok(None) };
    let question = format!(
        "{} has a certificate from a CA that this machine does not trust. The CA's fingerprint is\n  sha256:{}\n\
         Compare it with the output of `atoll cluster login-command` on a node",
        root(api_url),
        ca.fingerprint()
    );
    if !input::can_prompt() {
        bail!("{question}, and pass it with --ca-fingerprint. Or pass the cluster's ca.pem with --ca-cert");
    }
    eprintln!("{question}.");
    let answer = input::prompt("Trust this CA? (yes/no)", "no")?;
    ensure!(matches!(answer.trim(), "yes" | "y"), "the CA is not trusted, so the key was not sent");
    save(&ca, config_dir).map(Some)
}

fn save(ca: &CaCertificate, config_dir: &Path) -> Result<PathBuf> {
    let dir = config_dir.join(CA_DIR);
    let path = dir.join(format!("{}.pem", ca.fingerprint()));
    let written = private_dir(&dir).and_then(|()| write_private(&path, ca.to_pem().as_bytes()));
    written.with_context(|| format!("write {}", path.display()))?;
    Ok(path)
}

/// Parses a SHA-256 fingerprint as Atoll or `openssl x509 -fingerprint` prints it.
pub fn parse_fingerprint(text: &str) -> Result<CaFingerprint, String> {
    let text = trim(text);
    let mut bytes = [0; 32];
    hex::decode_to_slice(text.strip_prefix("sha256:").unwrap_or(text).replace(':', ""), &mut bytes)
        .map_err(|_| "expected sha256: and 64 hexadecimal digits".to_owned())?;
    Ok(CaFingerprint(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_must_be_complete() {
        for text in [format!("sha256:{}", "ab".repeat(32)), ["AB"; 32].join(":")] {
            assert_eq!(parse_fingerprint(&text), Ok(CaFingerprint([0xab; 32])));
        }
        for text in ["", "sha256:", "sha256:abab", &"zz".repeat(32)] {
            assert!(parse_fingerprint(text).is_err(), "{text}");
        }
    }
}
