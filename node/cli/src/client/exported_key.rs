//! Decides whether a URL belongs to the cluster of the key in `DAYTONA_API_KEY`.

use std::path::Path;

use super::address;
use super::config::is_from_env;
use super::known_nodes::{self, KnownNodes};
use crate::commands::login::SavedLogin;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    /// An address of the key's cluster.
    Own,
    /// Possibly another node of a cluster whose nodes are not known.
    Unknown,
    /// Neither the key's URL nor one of the cluster's known nodes.
    Foreign,
}

pub fn exported_url() -> Option<String> {
    std::env::var("DAYTONA_API_URL").ok().filter(|url| !url.is_empty())
}

/// Returns whether `key` was given for `url`, or for a cluster that is known to include it.
pub fn is_own(key: &str, url: &str, ca_cert: Option<&Path>) -> bool {
    url_exported_with(key)
        .is_none_or(|exported| classify(url, &exported, &nodes(key), ca_cert) == Destination::Own)
}

/// Returns whether a saved login shows that `key` was exported for another cluster. Without that evidence, scripts can
/// still select any node of their cluster with `--api-url`.
pub fn is_foreign(
    key: &str,
    url: &str,
    ca_cert: Option<&Path>,
    login_for_url: impl FnOnce() -> Option<SavedLogin>,
) -> bool {
    let Some(exported) = url_exported_with(key) else { return false };
    match classify(url, &exported, &nodes(key), ca_cert) {
        Destination::Own => false,
        Destination::Unknown => login_for_url().is_some_and(|login| {
            classify(&exported, url, &nodes(&login.api_key), ca_cert) == Destination::Foreign
        }),
        Destination::Foreign => true,
    }
}

fn url_exported_with(key: &str) -> Option<String> {
    exported_url().filter(|_| is_from_env("--api-key", &key, "DAYTONA_API_KEY"))
}

fn nodes(key: &str) -> Vec<String> {
    let known = known_nodes::file(key).map(|file| KnownNodes::load(&file)).unwrap_or_default();
    [known.api_urls, known.http_urls].concat()
}

fn classify(url: &str, key_url: &str, nodes: &[String], ca_cert: Option<&Path>) -> Destination {
    let canonical = |url: &str| {
        let url = address::complete(url, ca_cert).unwrap_or_else(|_| url.to_owned());
        url.replace("://localhost:", "://127.0.0.1:")
    };
    let url = canonical(url);
    if url == canonical(key_url) || nodes.iter().any(|node| url == canonical(node)) {
        Destination::Own
    } else if nodes.is_empty() {
        Destination::Unknown
    } else {
        Destination::Foreign
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exported_url_and_known_nodes_belong_to_the_key() {
        let (exported, nodes) = ("https://a:9101/api", ["http://127.0.0.1:9110".to_owned()]);

        for url in ["a:9101", "https://A:9101/api/", "localhost:9110"] {
            assert_eq!(classify(url, exported, &nodes, None), Destination::Own, "{url}");
        }
        for url in ["b:9101", "a:9201", "http://a:9101", "https://a:9101/other/api", "https://a:9101@b"] {
            assert_eq!(classify(url, exported, &nodes, None), Destination::Foreign, "{url}");
            assert_eq!(classify(url, exported, &[], None), Destination::Unknown, "{url}");
        }
    }
}
