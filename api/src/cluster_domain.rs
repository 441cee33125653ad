//! The domain that an operator delegates to the nodes, and the names below it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{ParseIdError, RegionName};

pub const DNS_PORT: u16 = 53;
pub const HTTPS_PORT: u16 = 443;

/// The label above preview hosts.
pub const PREVIEW_LABEL: &str = "preview";
/// The label above the names of regions.
pub const REGION_LABEL: &str = "region";
pub const SSH_LABEL: &str = "ssh";

/// Leaves room for a preview host within the 253 characters of a DNS name.
const NAME_BYTES_MAX: usize = 180;

/// The cluster's domain, in lower case and without a trailing dot. It is also the host name of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DomainName(String);

impl DomainName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the URL of the API and the dashboard, without a trailing slash.
    pub fn url(&self) -> String {
        format!("https://{self}")
    }

    pub fn preview_domain(&self) -> String {
        format!("{PREVIEW_LABEL}.{self}")
    }

    pub fn ssh_host(&self) -> String {
        format!("{SSH_LABEL}.{self}")
    }

    pub fn region_host(&self, region: &RegionName) -> String {
        format!("{region}.{REGION_LABEL}.{self}")
    }

    /// Returns the host name of the name server at this zero-based position.
    pub fn name_server(&self, position: usize) -> String {
        format!("ns{}.{self}", position + 1)
    }

    /// Returns the names that a certificate must cover, in sorted order.
    pub fn certificate_names(&self) -> Vec<String> {
        let mut names =
            vec![self.0.clone(), format!("*.{PREVIEW_LABEL}.{self}"), format!("*.{REGION_LABEL}.{self}")];
        names.sort();
        names
    }

    /// Returns whether `host`, in lower case, is this domain or a name below it.
    pub fn contains(&self, host: &str) -> bool {
        host == self.0 || self.child_label(host).is_some()
    }

    /// Returns the label of `host` that is directly below this domain, such as `preview`.
    pub fn child_label<'a>(&self, host: &'a str) -> Option<&'a str> {
        host.strip_suffix(self.as_str())?.strip_suffix('.')?.rsplit('.').next()
    }
}

impl FromStr for DomainName {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        // A numeric top-level label would make the name an IP address.
        let has_parent =
            name.rsplit_once('.').is_some_and(|(_, top)| !top.bytes().all(|b| b.is_ascii_digit()));
        let is_valid = name.len() <= NAME_BYTES_MAX && has_parent && name.split('.').all(is_label);
        is_valid.then_some(DomainName(name)).ok_or(ParseIdError {
            what: "domain",
            expected: "a host name of at most 180 characters, such as sandboxes.example.org",
        })
    }
}

impl fmt::Display for DomainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A TXT record that answers an ACME DNS-01 challenge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsChallenge {
    pub name: String,
    pub value: String,
}

impl DnsChallenge {
    /// Returns the record for a certificate's `name`. A domain and its wildcard share a record name.
    pub fn new(name: &str, value: String) -> DnsChallenge {
        DnsChallenge { name: format!("_acme-challenge.{}", name.trim_start_matches("*.")), value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized_and_malformed_names_are_rejected() {
        assert_eq!("Box.Example.ORG.".parse::<DomainName>().unwrap().as_str(), "box.example.org");
        let long = ["a".repeat(60), "b".repeat(60), "c".repeat(60)].join(".");
        for bad in ["", "org", "a..org", "*.a.org", "-a.org", "a_b.org", "192.0.2.1", "https://a.org", &long]
        {
            assert!(bad.parse::<DomainName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn containment_respects_label_boundaries() {
        let domain: DomainName = "box.example".parse().unwrap();

        assert!(domain.contains("box.example") && domain.contains("a.b.box.example"));
        assert!(!domain.contains("sandbox.example") && !domain.contains("example"));
        assert_eq!(domain.child_label("80-x.preview.box.example"), Some("preview"));
        assert_eq!(domain.child_label("box.example"), None);
    }
}
