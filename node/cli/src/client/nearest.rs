//! Finds the nearest region of a cluster with a domain, by timing requests that carry no credential.

use std::time::{Duration, Instant};

use atoll_api::cluster_domain::REGION_LABEL;
use futures_util::future::join_all;
use reqwest::Url;

use super::{Client, probe};

/// The first sample includes the DNS lookup and the handshakes.
const SAMPLES: usize = 3;
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(3);
const REGIONS_MAX: usize = 64;

/// Returns the API URL of the nearest region, or `None` if the client's address leaves no choice.
pub async fn region_url(client: &Client) -> Option<String> {
    let node = client.node().await;
    // An IP address or `localhost` cannot be a cluster's domain.
    Url::parse(&node.api_url).ok()?.domain().filter(|host| host.contains('.'))?;
    let offered = probe::config(&node.http, &node.api_url).await?.region_api_urls.into_values();
    let urls: Vec<String> =
        offered.filter(|url| is_region_of(url, &node.api_url)).take(REGIONS_MAX).collect();
    let round_trips = join_all(urls.iter().map(|url| round_trip(&node.http, url))).await;
    fastest(urls, round_trips)
}

async fn round_trip(http: &reqwest::Client, api_url: &str) -> Option<Duration> {
    let mut samples = Vec::new();
    let measure = async {
        for _ in 0..SAMPLES {
            let started = Instant::now();
            if probe::config(http, api_url).await.is_some_and(|config| config.is_node()) {
                samples.push(started.elapsed());
            }
        }
    };
    let _ = tokio::time::timeout(MEASUREMENT_TIMEOUT, measure).await;
    samples.into_iter().min()
}

fn fastest(urls: Vec<String>, round_trips: Vec<Option<Duration>>) -> Option<String> {
    round_trips.into_iter().zip(urls).filter_map(|(time, url)| Some((time?, url))).min().map(|(_, url)| url)
}

/// The key goes only to hosts below the domain that the user chose, with the same scheme.
fn is_region_of(url: &str, cluster_url: &str) -> bool {
    let (Ok(url), Ok(cluster)) = (Url::parse(url), Url::parse(cluster_url)) else { return false };
    let (Some(host), Some(domain)) = (url.domain(), cluster.domain()) else { return false };
    url.scheme() == cluster.scheme() && host.ends_with(&format!(".{REGION_LABEL}.{domain}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fastest_region_that_responds_is_chosen() {
        let choose = |millis: [Option<u64>; 3]| {
            fastest(
                ["ap", "eu", "us"].map(String::from).into(),
                millis.map(|ms| ms.map(Duration::from_millis)).into(),
            )
        };

        assert_eq!(choose([None, Some(90), Some(7)]).as_deref(), Some("us"));
        assert_eq!(choose([None; 3]), None);
    }

    #[test]
    fn only_regions_of_the_chosen_domain_are_measured() {
        let cluster = "https://box.example/api";

        assert!(is_region_of("https://eu.region.box.example/api", cluster));
        for url in ["http://eu.region.box.example/api", "https://other.example/.region.box.example", ""] {
            assert!(!is_region_of(url, cluster), "{url}");
        }
    }
}
