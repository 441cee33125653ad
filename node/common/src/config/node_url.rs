//! The base URL at which clients reach a node.

use std::fmt;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::str::FromStr;

use atoll_certs::public_tls::PublicName;
use serde::{Deserialize, Serialize};

/// A scheme, a host and an optional port. It is printed in lower case and without a trailing slash.
///
/// Unlike a [`reqwest::Url`], it keeps an explicit default port, which is part of the names of pushed images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeUrl {
    scheme: String,
    host: PublicName,
    authority: String,
}

impl NodeUrl {
    /// Returns `http` or `https`.
    pub fn scheme(&self) -> &str {
        &self.scheme
    }

    /// Returns the name that the node's certificate must cover.
    pub fn host(&self) -> &PublicName {
        &self.host
    }

    /// Returns `host` or `host:port`, with an IPv6 address in brackets.
    pub fn authority(&self) -> &str {
        &self.authority
    }
}

/// The error does not quote the URL, which may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParseNodeUrlError(&'static str);

impl fmt::Display for ParseNodeUrlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; use a URL like https://n1.example.org:9101 or http://[fd00::5]:9100", self.0)
    }
}

impl std::error::Error for ParseNodeUrlError {}

impl FromStr for NodeUrl {
    type Err = ParseNodeUrlError;

    fn from_str(text: &str) -> Result<NodeUrl, ParseNodeUrlError> {
        let text = text.to_ascii_lowercase();
        let Some((scheme @ ("http" | "https"), rest)) = text.split_once("://") else {
            return Err(ParseNodeUrlError("the URL must start with http:// or https://"));
        };
        let authority = rest.trim_end_matches('/');
        if authority.contains(['/', '?', '#', '@']) {
            return Err(ParseNodeUrlError("the URL must not have a path, a query or a user name"));
        }
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => (host, Some(port)),
            _ => (authority, None),
        };
        let host = parse_host(host).ok_or(ParseNodeUrlError(
            "the host must be a name, an IPv4 address or an IPv6 address in brackets",
        ))?;
        if port.is_some_and(|port| port.starts_with('+') || port.parse::<NonZeroU16>().is_err()) {
            return Err(ParseNodeUrlError("the port must be a number from 1 to 65535"));
        }
        Ok(NodeUrl { scheme: scheme.to_owned(), host, authority: authority.to_owned() })
    }
}

fn parse_host(host: &str) -> Option<PublicName> {
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => Some(PublicName::Ip(address.parse::<Ipv6Addr>().ok()?.into())),
        None if host.contains([':', '*']) => None,
        None => host.parse().ok(),
    }
}

impl fmt::Display for NodeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.authority)
    }
}

impl TryFrom<String> for NodeUrl {
    type Error = ParseNodeUrlError;

    fn try_from(text: String) -> Result<NodeUrl, ParseNodeUrlError> {
        text.parse()
    }
}

impl From<NodeUrl> for String {
    fn from(url: NodeUrl) -> String {
        url.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_and_a_trailing_slash_are_optional() {
        for (text, printed, host) in [
            ("https://n1.example.org/", "https://n1.example.org", "n1.example.org"),
            ("https://n1.example.org:9101/", "https://n1.example.org:9101", "n1.example.org"),
            ("HTTPS://N1.Example.org:443", "https://n1.example.org:443", "n1.example.org"),
            ("http://10.0.0.5//", "http://10.0.0.5", "10.0.0.5"),
            ("https://[fd00::5]/", "https://[fd00::5]", "fd00::5"),
            ("https://[fd00::5]:9101", "https://[fd00::5]:9101", "fd00::5"),
        ] {
            let url: NodeUrl = text.parse().unwrap();

            assert_eq!(url.to_string(), printed);
            assert_eq!(*url.host(), host.parse::<PublicName>().unwrap());
        }
    }

    #[test]
    fn an_error_names_the_invalid_part() {
        for (text, part) in [
            ("n1.example.org:9101", "http://"),
            ("ssh://n1.example.org", "http://"),
            ("https://n1.example.org/api", "path"),
            ("https://n1.example.org?a", "query"),
            ("https://me:secret@n1.example.org", "user name"),
            ("https://", "host"),
            ("https://*.example.org", "host"),
            ("https://fd00::5:9101", "brackets"),
            ("https://[10.0.0.5]", "brackets"),
            ("https://n1:", "port"),
            ("https://n1:0", "port"),
            ("https://n1:+1", "port"),
            ("https://n1:65536", "port"),
        ] {
            let ParseNodeUrlError(reason) = text.parse::<NodeUrl>().unwrap_err();

            assert!(reason.contains(part), "{text}: {reason}");
        }
    }
}
