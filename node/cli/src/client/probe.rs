//! Finds a node that responds, with requests that carry no credential and have no effect.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_certs::ca::CaCertificate;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use reqwest::StatusCode;
use serde::Deserialize;

use super::http::{self, Roots, Timeout};

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the preferred attempt runs alone.
const HEAD_START: Duration = Duration::from_secs(2);
/// The delay between further attempts.
const STAGGER: Duration = Duration::from_millis(250);
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// The fields of `GET /config` that describe the cluster. All are `None` if the server is not a node.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeConfig {
    pub proxy_template_url: Option<String>,
    pub ca_certificate: Option<String>,
    pub nodes_digest: Option<String>,
    /// The URL of the cluster's domain, if it has one.
    pub cluster_url: Option<String>,
    /// Empty unless the address resolves to several regions.
    #[serde(default)]
    pub region_api_urls: BTreeMap<String, String>,
}

impl NodeConfig {
    pub fn is_node(&self) -> bool {
        self.proxy_template_url.is_some()
    }

    pub fn ca(&self) -> Option<CaCertificate> {
        CaCertificate::from_pem(self.ca_certificate.as_deref()?).ok()
    }
}

/// Returns `None` if the server does not respond, or is a proxy whose node does not.
pub async fn config(http: &reqwest::Client, api: &str) -> Option<NodeConfig> {
    let mut response = http.get(format!("{api}/health/config")).timeout(PROBE_TIMEOUT).send().await.ok()?;
    // E2B's API, which a node serves below the preview domain, responds to unknown paths with 501.
    if response.status().is_server_error() && response.status() != StatusCode::NOT_IMPLEMENTED {
        return None;
    }
    let mut body = Vec::new();
    while body.len() <= MAX_RESPONSE_BYTES
        && let Some(chunk) = response.chunk().await.ok()?
    {
        body.extend_from_slice(&chunk);
    }
    Some(serde_json::from_slice(&body).unwrap_or_default())
}

/// Returns whether the server responds, with a certificate that `roots` accept for its name.
pub async fn responds(api: &str, roots: Roots<'_>) -> bool {
    match http::build(Timeout::Request, roots) {
        Ok(http) => config(&http, api).await.is_some(),
        Err(_) => false,
    }
}

/// Returns the first success. As in Happy Eyeballs, an attempt starts when the previous one fails or is slow.
pub async fn first<T, F: Future<Output = Option<T>>>(attempts: Vec<F>) -> Option<T> {
    let (mut waiting, mut running, mut delay) = (attempts.into_iter(), FuturesUnordered::new(), HEAD_START);
    loop {
        running.extend(waiting.next());
        let has_more = !waiting.as_slice().is_empty();
        tokio::select! {
            finished = running.next() => match finished {
                Some(None) => {}
                finished => return finished.flatten(),
            },
            () = tokio::time::sleep(delay), if has_more => {}
        }
        delay = STAGGER;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_e2b_api_responds_and_a_proxy_without_its_node_does_not() {
        atoll_certs::crypto_provider::install();
        for (status, expected) in [("501 Not Implemented", true), ("502 Bad Gateway", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let server = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").unwrap();
            });

            assert_eq!(responds(&url, Roots::Unverified).await, expected, "{status}");
            server.join().unwrap();
        }
    }
}
