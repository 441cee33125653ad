//! SSRF protection for image pulls. Without it, any user who can name an image could make the node send
//! requests to its loopback interface, the cloud metadata service or its private network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use atoll_api::public_address::{is_public, literal_address};
use atoll_outbound::AddressPolicy;

/// The hosts allowed as registries and redirect targets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum HostPolicy {
    #[default]
    AllowAll,
    /// Allows public addresses, plus an allowlist of host names and addresses (without ports) that may be
    /// private.
    PublicOrListed(BTreeSet<String>),
}

impl HostPolicy {
    /// Whether the host of a URL may be contacted. The addresses of a name are checked when it is resolved.
    pub fn permits_host(&self, host: &str) -> bool {
        let name = without_port(host);
        // The HTTP client normalizes forms such as `127.1`, and does not call the resolver for them.
        let is_permitted = |url: reqwest::Url| url.host_str().and_then(literal_address).is_none_or(is_public);
        self.trusts_host(name) || format!("https://{host}/").parse().is_ok_and(is_permitted)
    }

    /// Returns a copy with `hosts` added to the allowlist.
    pub(super) fn with_allowed<'a>(&self, hosts: impl Iterator<Item = &'a str>) -> HostPolicy {
        match self {
            HostPolicy::AllowAll => HostPolicy::AllowAll,
            HostPolicy::PublicOrListed(allowlist) => {
                let hosts = hosts.map(|host| without_port(host).to_owned());
                HostPolicy::PublicOrListed(allowlist.iter().cloned().chain(hosts).collect())
            }
        }
    }
}

impl AddressPolicy for HostPolicy {
    fn trusts_host(&self, name: &str) -> bool {
        match self {
            HostPolicy::AllowAll => true,
            HostPolicy::PublicOrListed(allowlist) => allowlist.contains(name),
        }
    }

    fn permits(&self, address: IpAddr) -> bool {
        is_public(address)
    }

    fn denial_message(&self, host: &str) -> String {
        format!("{host} is not at a public address: the operator may list it in runtime.private_registries")
    }
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() && !name.ends_with(':') => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_addresses_require_allowlisting() {
        let policy = HostPolicy::PublicOrListed(["10.0.0.5".to_owned(), "registry.lan".to_owned()].into());
        for denied in [
            "127.0.0.1:5000",
            "127.9.9.9",
            "127.1:5000",
            "2130706433:5000",
            "0x7f.1",
            "0177.0.0.1",
            "127.0.0.1.",
            "168.63.129.16",
            "10.0.0.6",
            "172.16.0.1:80",
            "192.168.1.1",
            "169.254.169.254",
            "100.64.0.1",
            "0.0.0.0:1",
            "198.18.0.1",
            "192.0.0.192",
            "224.0.0.1",
            "255.255.255.255",
            "[::1]:5000",
            "[::]",
            "[fe80::1]",
            "[fd00::1]:443",
            "[::ffff:10.0.0.6]",
            "[64:ff9b::7f00:1]",
            "[2002:a00:1::]",
            "[2001:db8::1]",
        ] {
            assert!(!policy.permits_host(denied), "{denied}");
            assert!(HostPolicy::AllowAll.permits_host(denied));
        }
        for permitted in
            ["10.0.0.5:5000", "8.8.8.8", "registry.example:5000", "[2606:4700::1]:443", "ghcr.io"]
        {
            assert!(policy.permits_host(permitted), "{permitted}");
        }
    }
}
