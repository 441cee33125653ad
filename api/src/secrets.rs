//! Secrets that sandboxes can use but not read. The sandbox sees a placeholder, which the node replaces with
//! the value in requests to allowed hosts.

mod attached;
mod header_rule;

use std::fmt;
use std::str::FromStr;

pub use attached::{AttachedSecrets, SealedRule};
pub use header_rule::HeaderRule;

use crate::egress::{Domain, Scope};

/// The prefix of every placeholder. Random hex digits follow it.
pub const PLACEHOLDER_PREFIX: &str = "dtn_secret_";
pub const HTTPS_PORT: u16 = 443;
/// Allows any host on [`HTTPS_PORT`]. It is stored as an empty list of hosts.
pub const ANY_HOST: &str = "*";

/// A host that may receive a secret, such as `api.example.org`, `*.example.org` or `example.org:8443`. The
/// port defaults to 443. Methods and a path limit the requests, as in `GET example.org/docs/**`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretHost {
    pub domain: Domain,
    pub port: u16,
    pub scope: Scope,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a host such as api.example.org, *.example.org, example.org:8443 or GET example.org/docs/**"
)]
pub struct ParseSecretHostError(String);

impl SecretHost {
    pub fn matches(&self, name: &str, port: u16) -> bool {
        self.port == port && self.domain.matches(name)
    }
}

impl FromStr for SecretHost {
    type Err = ParseSecretHostError;

    fn from_str(text: &str) -> Result<SecretHost, ParseSecretHostError> {
        let invalid = || ParseSecretHostError(text.chars().take(64).collect());
        let (host, scope) = Scope::split(text).map_err(|_| invalid())?;
        let (name, port) = match host.split_once(':') {
            None => (host, HTTPS_PORT),
            Some((name, port)) => {
                let is_number = port.bytes().all(|b| b.is_ascii_digit()) && !port.starts_with('0');
                (name, port.parse().ok().filter(|_| is_number).ok_or_else(invalid)?)
            }
        };
        Ok(SecretHost { domain: name.parse().map_err(|_| invalid())?, port, scope })
    }
}

impl fmt::Display for SecretHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            HTTPS_PORT => self.scope.write(f, &self.domain),
            port => self.scope.write(f, format_args!("{}:{port}", self.domain)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_with_optional_port() {
        for (text, canonical) in [
            ("API.example.org", "api.example.org"),
            ("*.example.org:443", "*.example.org"),
            ("example.org:8443", "example.org:8443"),
            ("GET Example.org:8443/a/**", "GET example.org:8443/a/**"),
        ] {
            assert_eq!(text.parse::<SecretHost>().unwrap().to_string(), canonical);
        }
        for invalid in [
            "",
            "*",
            "10.0.0.1",
            "a.org:",
            "a.org:0",
            "a.org:+1",
            "a.org:65536",
            "https://a.org",
            "a.org/x?y",
        ] {
            assert!(invalid.parse::<SecretHost>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn host_match_includes_port() {
        let host: SecretHost = "*.example.org".parse().unwrap();
        assert!(host.matches("a.example.org", 443));
        assert!(!host.matches("a.example.org", 8443) && !host.matches("example.org", 443));
    }
}
