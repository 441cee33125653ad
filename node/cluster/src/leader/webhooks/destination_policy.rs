//! SSRF protection for user-supplied URLs. Without it, any user who can create an endpoint could make nodes
//! send requests to loopback, the cloud metadata service or the operator's private network.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use atoll_api::public_address::{is_public, literal_address};
use ipnet::IpNet;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Url};

const MAX_URL_CHARS: usize = 2_000;

/// Permits public addresses and the networks on the operator's allowlist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DestinationPolicy {
    pub allow: Vec<IpNet>,
    /// Name of the allowlist setting, for error messages.
    pub setting: &'static str,
}

impl DestinationPolicy {
    pub fn permits(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.allow.iter().any(|network| network.contains(&address)) || is_public(address)
    }

    /// Parses and validates an endpoint URL. Host names are checked later, each time they are resolved.
    pub fn validate_url(&self, text: &str) -> Result<Url, String> {
        let url: Url = text.trim().parse().map_err(|error| {
            format!("url must be an absolute URL, such as https://example.org/hook: {error}")
        })?;
        if !matches!(url.scheme(), "http" | "https") || url.as_str().len() > MAX_URL_CHARS {
            return Err(format!(
                "url must begin with https:// or http://, and have at most {MAX_URL_CHARS} characters"
            ));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err("url must not contain credentials; verify the message signature instead".to_owned());
        }
        let host = url.host_str().unwrap_or_default();
        match literal_address(host).is_none_or(|address| self.permits(address)) {
            true => Ok(url),
            false => Err(self.rejection_message(host)),
        }
    }

    /// Returns a client builder for URLs from [`DestinationPolicy::validate_url`]. Redirects are disabled,
    /// because their targets have not been validated.
    pub fn client(self: &Arc<DestinationPolicy>) -> ClientBuilder {
        Client::builder().redirect(Policy::none()).no_proxy().dns_resolver(Arc::new(Resolver(self.clone())))
    }

    pub fn rejection_message(&self, host: &str) -> String {
        format!("{host} is not at a public address: the operator may allow its network in {}", self.setting)
    }
}

/// Wraps the system resolver and filters out forbidden addresses. The client connects only to the addresses
/// it returns.
pub struct Resolver(pub Arc<DestinationPolicy>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let policy = self.0.clone();
        Box::pin(async move {
            let resolved = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let permitted: Vec<SocketAddr> =
                resolved.filter(|address| policy.permits(address.ip())).collect();
            match permitted.is_empty() {
                true => Err(std::io::Error::other(policy.rejection_message(name.as_str())).into()),
                false => Ok(Box::new(permitted.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTING: &str = "[webhooks] allow";

    #[test]
    fn only_public_or_allowlisted_addresses_are_permitted() {
        let strict = DestinationPolicy { allow: Vec::new(), setting: SETTING };
        let lenient = DestinationPolicy { allow: vec!["10.0.0.0/8".parse().unwrap()], setting: SETTING };
        for private in [
            "http://127.0.0.1:8080/",
            "http://2130706433/",
            "http://0x7f.1/",
            "http://0/",
            "http://192.168.1.1/",
            "http://169.254.169.254/latest/meta-data/",
            "http://100.64.0.1/",
            "http://224.0.0.1/",
            "http://255.255.255.255/",
            "http://[::1]/",
            "http://[::]/",
            "http://[fe80::1]/",
            "http://[fd00:ec2::254]/",
            "http://[ff02::1]/",
            "http://[::ffff:127.0.0.1]/",
            "http://[64:ff9b::a9fe:a9fe]/",
        ] {
            assert!(strict.validate_url(private).unwrap_err().contains("[webhooks] allow"), "{private}");
            assert!(lenient.validate_url(private).is_err(), "{private}");
        }
        for allowed in ["http://10.1.2.3/", "http://[::ffff:10.1.2.3]:80/"] {
            assert!(
                strict.validate_url(allowed).is_err() && lenient.validate_url(allowed).is_ok(),
                "{allowed}"
            );
        }
        for public in ["https://example.org/hook?a=b", "http://8.8.8.8", "https://[2606:4700::1]:8443/"] {
            assert!(strict.validate_url(public).is_ok(), "{public}");
        }
    }

    #[test]
    fn invalid_url_error_explains_the_problem() {
        let policy = DestinationPolicy { allow: Vec::new(), setting: SETTING };
        for (invalid, expected) in [
            ("", "https://example.org"),
            ("example.org/hook", "https://example.org"),
            ("ftp://example.org", "https://"),
            ("https://me:secret@example.org", "credentials"),
            (&format!("https://example.org/{}", "a".repeat(MAX_URL_CHARS)), "at most"),
        ] {
            assert!(policy.validate_url(invalid).unwrap_err().contains(expected), "{invalid}");
        }
    }
}
