//! SSRF protection for user-supplied URLs. Without it, any user who can create an endpoint could make nodes
//! send requests to loopback, the cloud metadata service or the operator's private network.

use std::net::IpAddr;
use std::sync::Arc;

use atoll_api::public_address::{is_public, literal_address};
use atoll_outbound::AddressPolicy;
use ipnet::IpNet;
use reqwest::Url;

use crate::settings::Live;

const MAX_URL_CHARS: usize = 2_000;

/// Permits public addresses and the networks on the operator's allowlist.
#[derive(Clone)]
pub struct DestinationPolicy {
    pub allow: Live<Vec<IpNet>>,
    /// Name of the allowlist setting, for error messages.
    pub setting: &'static str,
}

impl DestinationPolicy {
    /// Creates a policy whose allowlist never changes.
    pub fn fixed(allow: Vec<IpNet>, setting: &'static str) -> DestinationPolicy {
        DestinationPolicy { allow: Arc::new(move || allow.clone()), setting }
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
            false => Err(self.denial_message(host)),
        }
    }
}

impl AddressPolicy for DestinationPolicy {
    fn permits(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        is_public(address) || (self.allow)().iter().any(|network| network.contains(&address))
    }

    fn denial_message(&self, host: &str) -> String {
        format!("{host} is not at a public address: the operator may allow its network in {}", self.setting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTING: &str = "[webhooks] allow";

    #[test]
    fn only_public_or_allowlisted_addresses_are_permitted() {
        let strict = DestinationPolicy::fixed(Vec::new(), SETTING);
        let lenient = DestinationPolicy::fixed(vec!["10.0.0.0/8".parse().unwrap()], SETTING);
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
        let policy = DestinationPolicy::fixed(Vec::new(), SETTING);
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
