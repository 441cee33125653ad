//! The addresses of a saved login's nodes, cached in a file.

use std::path::{Path, PathBuf};

use atoll_api_rest::Cluster;
use atoll_portable::files::{private_dir, write_private};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::address::is_loopback_url;
use super::config::trim;
use crate::commands::login;

const DIR: &str = "nodes";
const MAX_NODES: usize = 64;

#[derive(Default, Serialize, Deserialize)]
pub struct KnownNodes {
    /// Identifies the set of nodes that was cached.
    pub digest: String,
    /// The cluster's CA, which signs the certificates for the nodes' own addresses.
    pub ca_pem: Option<String>,
    /// In order of preference.
    pub api_urls: Vec<String>,
    /// The nodes' plain HTTP addresses, which are recognized but never selected.
    pub http_urls: Vec<String>,
}

/// The key identifies the cluster, because a URL can later belong to another one.
pub fn file(api_key: &str) -> Option<PathBuf> {
    let name = hex::encode(&Sha256::digest(trim(api_key))[..16]);
    Some(login::config_dir()?.join(DIR).join(format!("{name}.json")))
}

pub fn forget(api_key: &str) {
    if let Some(path) = file(api_key) {
        let _ = std::fs::remove_file(path);
    }
}

impl KnownNodes {
    /// Prefers the region of the node that responded.
    pub fn new(mut cluster: Cluster, digest: String, ca_pem: Option<String>) -> KnownNodes {
        let home = cluster.nodes.iter().find(|node| node.is_self).map(|node| node.region.clone());
        cluster.nodes.sort_by_key(|node| Some(&node.region) != home.as_ref());
        let bases = cluster.nodes.iter().map(|node| node.https.as_ref().unwrap_or(&node.http));
        let api_urls =
            bases.take(MAX_NODES).map(|base| format!("{}/api", base.trim_end_matches('/'))).collect();
        let http_urls = cluster.nodes.iter().take(MAX_NODES).map(|node| node.http.clone()).collect();
        KnownNodes { digest, ca_pem, api_urls, http_urls }
    }

    /// A missing or damaged file is an empty cache.
    pub fn load(path: &Path) -> KnownNodes {
        std::fs::read(path).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    pub fn save(&self, path: &Path) -> std::io::Result<()> {
        path.parent().map_or(Ok(()), private_dir)?;
        write_private(path, &serde_json::to_vec_pretty(self)?)
    }

    /// Returns the URLs that protect the key at least as well as `primary` does.
    pub fn alternatives(&self, primary: &str) -> Vec<String> {
        let is_plain = |url: &str| !url.starts_with("https://");
        let is_usable = |url: &&String| match is_plain(url) {
            true => is_plain(primary) && is_loopback_url(url) == is_loopback_url(primary),
            false => is_loopback_url(primary) || !is_loopback_url(url),
        };
        self.api_urls.iter().filter(is_usable).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternatives_never_weaken_the_connection() {
        let urls = ["https://b/api", "http://b/api", "https://127.0.0.1:2/api", "http://127.0.0.1:3/api"];
        let known = KnownNodes { api_urls: urls.map(String::from).into(), ..KnownNodes::default() };

        assert_eq!(known.alternatives("https://a/api"), [urls[0]]);
        assert_eq!(known.alternatives("http://a/api"), [urls[0], urls[1]]);
        assert_eq!(known.alternatives("http://127.0.0.1:1/api"), [urls[0], urls[2], urls[3]]);
    }
}
