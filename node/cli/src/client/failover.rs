//! Sends each request to a node that responds.
//!
//! A node is probed before it is used, because a request that gets no response may still have taken effect. Only
//! reads, and requests whose connection failed, are repeated on another node.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::Result;
use reqwest::{Request, Response, Url};
use tokio::sync::Mutex;

use super::address::root;
use super::http::{self, Roots, Timeout};
use super::known_nodes::KnownNodes;
use super::probe::{self, NodeConfig};
use crate::terminal;

/// The number of nodes on which one operation is tried.
pub const MAX_ATTEMPTS: usize = 3;
/// A node that has responded this recently is used without a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Node {
    pub api_url: String,
    pub http: reqwest::Client,
    /// The API URLs of the nodes that this node stands in for.
    replaces: Vec<String>,
}

pub struct Failover {
    /// The node that the user chose.
    pub primary: Node,
    /// The only CAs that the user trusts for the primary node. `None` selects the system's CAs.
    pub ca_pem: Option<String>,
    /// The cache of [`KnownNodes`]. Without it, every request goes to the primary node.
    file: Option<PathBuf>,
    timeout: Timeout,
    selection: Mutex<Selection>,
}

struct Selection {
    node: Node,
    checked_at: Option<Instant>,
}

/// A request got no response.
pub struct SendError {
    pub source: reqwest::Error,
    pub may_have_taken_effect: bool,
}

impl Failover {
    pub fn new(
        api_url: &str,
        ca_pem: Option<String>,
        file: Option<PathBuf>,
        timeout: Timeout,
    ) -> Result<Failover> {
        let http = http::build(timeout, ca_pem.as_deref().map_or(Roots::System, Roots::Only))?;
        let primary = Node { api_url: canonical(api_url), http, replaces: Vec::new() };
        let selection = Mutex::new(Selection { node: primary.clone(), checked_at: None });
        Ok(Failover { primary, ca_pem, file, timeout, selection })
    }

    pub async fn send(&self, mut request: Request, key: &str) -> Result<Response, SendError> {
        let (mut node, mut attempts) = (self.select(key).await, 1);
        loop {
            node.redirect(&mut request);
            let (copy, is_read) = (request.try_clone(), request.method().is_safe());
            let source = match node.http.execute(request).await {
                Ok(response) => {
                    self.record_response(&node);
                    return Ok(response);
                }
                Err(error) => error,
            };
            let may_have_taken_effect = !is_read && !source.is_connect();
            let next = self.reselect(key).await;
            // Behind a domain or a load balancer, the same URL can lead to another node.
            let may_reach_other_node = next.api_url != node.api_url
                || (attempts == 1 && self.file.is_some() && !source.is_timeout());
            let can_repeat = !may_have_taken_effect && may_reach_other_node && attempts < MAX_ATTEMPTS;
            request = copy.filter(|_| can_repeat).ok_or(SendError { source, may_have_taken_effect })?;
            (node, attempts) = (next, attempts + 1);
        }
    }

    /// Returns the node to use. If no node responds, that is the last one used.
    pub async fn select(&self, key: &str) -> Node {
        let mut selection = self.selection.lock().await;
        if let Some(file) = &self.file
            && selection.checked_at.is_none_or(|at| at.elapsed() > PROBE_INTERVAL)
        {
            if let Some(node) = self.find_node(&selection.node, file, key).await {
                selection.node = node;
            }
            selection.checked_at = Some(Instant::now());
        }
        selection.node.clone()
    }

    /// Like [`Failover::select`], after a connection has failed.
    pub async fn reselect(&self, key: &str) -> Node {
        self.selection.lock().await.checked_at = None;
        self.select(key).await
    }

    fn record_response(&self, node: &Node) {
        // If the selection is locked, a probe is about to update it.
        if let Ok(mut selection) = self.selection.try_lock()
            && selection.node.api_url == node.api_url
        {
            selection.checked_at = Some(Instant::now());
        }
    }

    async fn find_node(&self, current: &Node, file: &Path, key: &str) -> Option<Node> {
        let known = KnownNodes::load(file);
        let mut api_urls = vec![current.api_url.clone()];
        let mut others = known.alternatives(&self.primary.api_url);
        others.insert(0, self.primary.api_url.clone());
        for api_url in others {
            let api_url = canonical(&api_url);
            if !api_urls.contains(&api_url) {
                api_urls.push(api_url);
            }
        }
        // Most commands never need the client for the other nodes.
        let other_client = OnceLock::new();
        let mut probes = Vec::new();
        for api_url in api_urls {
            probes.push(self.probe(api_url, current, &known, &other_client));
        }
        let (mut node, config) = probe::first(probes).await?;
        if node.api_url != current.api_url {
            terminal::warn(format!(
                "{} is not responding; using {}",
                root(&current.api_url),
                root(&node.api_url)
            ));
            node.replaces.clone_from(&current.replaces);
            node.replaces.retain(|api_url| *api_url != node.api_url);
            node.replaces.push(current.api_url.clone());
        }
        // The cache is optional, and the next probe tries again.
        let _ = refresh(&node, config, &known, file, key).await;
        Some(node)
    }

    async fn probe(
        &self,
        api_url: String,
        current: &Node,
        known: &KnownNodes,
        other_client: &OnceLock<Option<reqwest::Client>>,
    ) -> Option<(Node, NodeConfig)> {
        let is_primary = api_url == self.primary.api_url;
        let node = if api_url == current.api_url {
            current.clone()
        } else if is_primary {
            self.primary.clone()
        } else {
            let http = other_client.get_or_init(|| self.build_other_client(known)).clone()?;
            Node { api_url, http, replaces: Vec::new() }
        };
        let config = probe::config(&node.http, &node.api_url).await?;
        // The address may now belong to another cluster, which must not get the key.
        let is_member = config.is_node() && (known.ca_pem.is_none() || config.ca_certificate == known.ca_pem);
        (is_primary || is_member).then_some((node, config))
    }

    /// The cluster's CA is trusted only for the other nodes, so a stale copy cannot vouch for the primary node.
    pub fn build_other_client(&self, known: &KnownNodes) -> Option<reqwest::Client> {
        let cluster_ca = known.ca_pem.as_deref().unwrap_or_default();
        let client = match &self.ca_pem {
            Some(chosen) => http::build(self.timeout, Roots::Only(&format!("{chosen}\n{cluster_ca}"))),
            None => http::build(self.timeout, Roots::SystemAnd(cluster_ca)),
        };
        client.ok()
    }
}

impl Node {
    /// Addresses a request for a replaced node to this node.
    fn redirect(&self, request: &mut Request) {
        let url = self.replaces.iter().find_map(|old| rebase(request.url().as_str(), old, &self.api_url));
        if let Some(url) = url {
            *request.url_mut() = url;
        }
    }
}

/// Updates the cache if the nodes or the CA have changed.
async fn refresh(node: &Node, config: NodeConfig, known: &KnownNodes, file: &Path, key: &str) -> Result<()> {
    if let Some(digest) = config.nodes_digest
        && (digest != known.digest || config.ca_certificate != known.ca_pem)
    {
        let request = node.http.get(format!("{}/cluster", node.api_url)).bearer_auth(key);
        let cluster = request.timeout(REFRESH_TIMEOUT).send().await?.error_for_status()?.json().await?;
        KnownNodes::new(cluster, digest, config.ca_certificate).save(file)?;
    }
    Ok(())
}

/// Spells a URL as requests do, for example without the default port.
fn canonical(api_url: &str) -> String {
    Url::parse(api_url)
        .map_or_else(|_| api_url.to_owned(), |url| url.as_str().trim_end_matches('/').to_owned())
}

/// Moves a URL of the node whose API is at `old` to the node whose API is at `new`.
fn rebase(url: &str, old: &str, new: &str) -> Option<Url> {
    [(old, new), (root(old), root(new))].into_iter().find_map(|(old, new)| {
        let rest = url.strip_prefix(old).filter(|rest| rest.starts_with('/'))?;
        Url::parse(&format!("{new}{rest}")).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_of_the_replaced_node_are_moved() {
        let moved = |url| rebase(url, "https://a:1/api", "https://b/api").map(String::from);

        assert_eq!(moved("https://a:1/api/sandbox?x=1").unwrap(), "https://b/api/sandbox?x=1");
        assert_eq!(moved("https://a:1/toolbox/id").unwrap(), "https://b/toolbox/id");
        assert_eq!(moved("https://a:10/api/sandbox"), None);
    }
}
