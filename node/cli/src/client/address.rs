//! Converts the addresses that users type into API URLs.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use reqwest::Url;

use super::config::trim;

pub(crate) const DEFAULT_BASE_PORT: u16 = 9100;

/// Completes an address that has no scheme. A full URL is kept, because a reverse proxy may serve the API at
/// any path.
pub fn normalize(address: &str, ca_cert: Option<&Path>) -> Result<String> {
    let completed = complete(address, ca_cert)?;
    Ok(if address.contains("://") { trim(address).trim_end_matches('/').to_owned() } else { completed })
}

/// Returns the standard API URL for a host, or for a link to its dashboard or manual. The scheme defaults to
/// HTTPS except on loopback, so that a guess never sends a key over the network unencrypted.
pub fn complete(address: &str, ca_cert: Option<&Path>) -> Result<String> {
    let address = trim(address);
    let url = match address.contains("://") {
        true => Url::parse(address),
        false => match Url::parse(&format!("http://{address}")) {
            Ok(url) if is_loopback(&url) && ca_cert.is_none() => Ok(url),
            _ => Url::parse(&format!("https://{address}")),
        },
    };
    let url = url.ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.with_context(|| format!("invalid API URL {address:?}; expected https://HOST:PORT/api"))?;
    let segments = url.path().split('/').filter(|segment| !segment.is_empty());
    let prefix = segments.take_while(|segment| !matches!(*segment, "api" | "dashboard" | "docs"));
    Ok(format!(
        "{}/{}",
        url.origin().ascii_serialization(),
        prefix.chain(["api"]).collect::<Vec<_>>().join("/")
    ))
}

/// Returns the API URLs that an address may mean. Without a port, those are the scheme's port and Atoll's.
pub fn candidates(address: &str, ca_cert: Option<&Path>) -> Result<Vec<String>> {
    let mut candidates = vec![complete(address, ca_cert)?];
    let mut url = Url::parse(&candidates[0])?;
    let after_scheme = trim(address).split_once("://").map_or(trim(address), |(_, rest)| rest);
    let authority = after_scheme.split('/').next().unwrap_or_default();
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let port = DEFAULT_BASE_PORT + u16::from(url.scheme() == "https");
    if !has_port && url.path() == "/api" && url.set_port(Some(port)).is_ok() {
        candidates.push(url.into());
    }
    Ok(candidates)
}

/// Returns the URL under which a node serves its toolbox, registry and manual.
pub fn root(api_url: &str) -> &str {
    api_url.strip_suffix("/api").unwrap_or(api_url)
}

pub fn is_loopback_url(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| is_loopback(&url))
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_and_path_are_completed() {
        for (address, expected) in [
            ("example.org", "https://example.org/api"),
            ("10.0.0.1:9101/api/\r", "https://10.0.0.1:9101/api"),
            ("localhost:9100", "http://localhost:9100/api"),
            ("localhost.example.org", "https://localhost.example.org/api"),
            ("[::1]:9100", "http://[::1]:9100/api"),
            ("http://example.org/atoll/dashboard/keys#a", "http://example.org/atoll/api"),
        ] {
            assert_eq!(complete(address, None).unwrap(), expected);
        }
        assert_eq!(complete("localhost", Some(Path::new("ca.pem"))).unwrap(), "https://localhost/api");
        for address in ["", "ssh://example.org", "a b", "host:port"] {
            assert!(complete(address, None).is_err(), "{address}");
        }
    }

    #[test]
    fn only_an_address_without_a_port_has_two_candidates() {
        let candidates = |address| candidates(address, None).unwrap();

        assert_eq!(candidates("example.org"), ["https://example.org/api", "https://example.org:9101/api"]);
        assert_eq!(candidates("[::1]"), ["http://[::1]/api", "http://[::1]:9100/api"]);
        assert_eq!(candidates("https://example.org:443"), ["https://example.org/api"]);
        assert_eq!(candidates("example.org/atoll"), ["https://example.org/atoll/api"]);
    }

    #[test]
    fn full_url_keeps_its_path() {
        assert_eq!(normalize("https://api.example.org/", None).unwrap(), "https://api.example.org");
    }
}
