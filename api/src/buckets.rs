//! Buckets of S3-compatible services that sandboxes mount like volumes.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::sandbox::VolumeMount;

/// A bucket mounted as a directory in a sandbox. Unlike a volume, a bucket is not stored on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketMount {
    /// `mount.volume` is the bucket's ID.
    pub mount: VolumeMount,
    /// Set only in the spec that the owner sends to its runner, never in the sandbox record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<BucketAccess>,
}

/// The location and credentials needed to mount a bucket.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketAccess {
    pub endpoint: Endpoint,
    pub region: String,
    pub bucket: String,
    /// The key prefix to mount, without leading or trailing slashes. Empty for the whole bucket.
    pub prefix: String,
    pub read_only: bool,
    pub access_key_id: String,
    pub secret_access_key: String,
}

impl fmt::Debug for BucketAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BucketAccess")
            .field("endpoint", &self.endpoint.to_string())
            .field("bucket", &self.bucket)
            .finish_non_exhaustive()
    }
}

/// The origin of an S3 service: `https://host` or `http://host:port`, with no other URL components.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub tls: bool,
    /// A lowercase host name or an IP address. IPv6 addresses have no brackets.
    pub host: String,
    pub port: u16,
}

const HOST_CHARS_MAX: usize = 253;

impl Endpoint {
    /// Returns the literal IP address, or `None` for a host name, whose addresses must be validated after
    /// resolution.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    fn default_port(tls: bool) -> u16 {
        if tls { 443 } else { 80 }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be https:// or http://, a host and possibly a port, such as https://s3.example.org:9000")]
pub struct ParseEndpointError;

impl FromStr for Endpoint {
    type Err = ParseEndpointError;

    fn from_str(text: &str) -> Result<Endpoint, ParseEndpointError> {
        let (scheme, rest) = text.split_once("://").ok_or(ParseEndpointError)?;
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "https" => true,
            "http" => false,
            _ => return Err(ParseEndpointError),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.strip_prefix('[') {
            Some(rest) => {
                let (host, after) = rest.split_once(']').ok_or(ParseEndpointError)?;
                let host: Ipv6Addr = host.parse().map_err(|_| ParseEndpointError)?;
                let port = if after.is_empty() {
                    None
                } else {
                    Some(after.strip_prefix(':').ok_or(ParseEndpointError)?)
                };
                (host.to_string(), port)
            }
            None => {
                let (host, port) =
                    rest.split_once(':').map_or((rest, None), |(host, port)| (host, Some(port)));
                let host = host.to_ascii_lowercase();
                if !is_host(&host) {
                    return Err(ParseEndpointError);
                }
                (host, port)
            }
        };
        let port = match port {
            None => Endpoint::default_port(tls),
            Some(port) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
                port.parse().ok().filter(|port| *port != 0).ok_or(ParseEndpointError)?
            }
            Some(_) => return Err(ParseEndpointError),
        };
        Ok(Endpoint { tls, host, port })
    }
}

/// Accepts a host name or a dotted-decimal IPv4 address. Notations such as `0x7f.1` are rejected because
/// parsers disagree on them.
fn is_host(host: &str) -> bool {
    if host.parse::<Ipv4Addr>().is_ok() {
        return true;
    }
    let is_label = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let last = host.rsplit('.').next().unwrap_or_default();
    host.len() <= HOST_CHARS_MAX
        && host.split('.').all(is_label)
        && !last.starts_with(|first: char| first.is_ascii_digit())
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.tls { "https://" } else { "http://" })?;
        match self.host.contains(':') {
            true => write!(f, "[{}]", self.host)?,
            false => f.write_str(&self.host)?,
        }
        match self.port == Endpoint::default_port(self.tls) {
            true => Ok(()),
            false => write!(f, ":{}", self.port),
        }
    }
}

impl Serialize for Endpoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Endpoint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Endpoint, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parses_scheme_host_and_port() {
        for (text, host, port, canonical) in [
            ("https://s3.example.org", "s3.example.org", 443, "https://s3.example.org"),
            ("HTTP://Store:9000/", "store", 9000, "http://store:9000"),
            ("http://10.0.0.5:80", "10.0.0.5", 80, "http://10.0.0.5"),
            ("https://[2001:DB8::1]:9000", "2001:db8::1", 9000, "https://[2001:db8::1]:9000"),
            ("https://[::1]", "::1", 443, "https://[::1]"),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.host.as_str(), endpoint.port), (host, port), "{text}");
            assert_eq!(endpoint.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(endpoint));
        }
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        for text in [
            "",
            "s3.example.org",
            "ftp://s3.example.org",
            "https://",
            "https://me:secret@s3.example.org",
            "https://s3.example.org/bucket",
            "https://s3.example.org?x",
            "https://s3.example.org#x",
            "https://s3.example.org:0",
            "https://s3.example.org:+80",
            "https://s3.example.org:70000",
            "https://a b",
            "https://a\nb",
            "https://-a",
            "https://a..b",
            "http://2130706433",
            "http://0x7f.1",
            "http://127.1",
            "https://[::1",
            "https://[::1]9000",
            "https://[::1%eth0]",
            "https://::1",
        ] {
            assert_eq!(text.parse::<Endpoint>(), Err(ParseEndpointError), "{text}");
        }
    }
}
