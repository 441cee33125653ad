//! The base URL that the client used. Links in responses are built from it because the client is known to
//! reach it.

use std::fmt::Display;
use std::str::FromStr;

use atoll_api::cluster_domain::{DomainName, REGION_LABEL};
use atoll_api::ids::{ParseIdError, RegionName, SandboxId};
use http::HeaderMap;

use super::region_hosts::RegionalDomain;

/// Scheme and authority of the address that a client used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseUrl {
    scheme: Scheme,
    /// `host` or `host:port`.
    authority: String,
    /// The domain of a cluster with several regions, if the host belongs to it.
    domain: Option<RegionalDomain>,
}

/// Where a preview URL names its sandbox and port.
#[derive(Debug)]
pub(crate) enum PreviewStyle<'a> {
    Subdomain(&'a str),
    /// A host below the cluster's domain, which is served on port 443 whichever address the client used.
    ClusterDomain(DomainName),
    Path,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
}

impl Scheme {
    fn parse(text: &str) -> Option<Scheme> {
        match text {
            "http" => Some(Scheme::Http),
            "https" => Some(Scheme::Https),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
        }
    }
}

impl FromStr for BaseUrl {
    type Err = ParseIdError;

    /// `http://host:port`, as a node advertises itself.
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let parsed = text.split_once("://").and_then(|(scheme, authority)| {
            BaseUrl::new(scheme, authority.strip_suffix('/').unwrap_or(authority))
        });
        parsed.ok_or(ParseIdError { what: "base URL", expected: "http://host:port or https://host:port" })
    }
}

impl BaseUrl {
    fn new(scheme: &str, authority: &str) -> Option<BaseUrl> {
        is_authority(authority).then(|| Scheme::parse(scheme)).flatten().map(|scheme| BaseUrl {
            scheme,
            authority: authority.to_owned(),
            domain: None,
        })
    }

    /// Reads the headers that our own edge has set. Only the edge can reach our socket, so clients cannot forge them.
    pub(crate) fn from_headers(headers: &HeaderMap, fallback: &BaseUrl) -> BaseUrl {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        text("x-forwarded-proto")
            .zip(text("x-forwarded-host"))
            .and_then(|(scheme, authority)| BaseUrl::new(scheme, authority))
            .unwrap_or_else(|| fallback.clone())
    }

    /// Ignores the domain unless the client used it. Other clients may not resolve it or trust its certificate.
    pub(crate) fn with_domain(mut self, domain: Option<RegionalDomain>) -> BaseUrl {
        self.domain = domain.filter(|domain| domain.name.contains(&self.host_name()));
        self
    }

    fn host_name(&self) -> String {
        self.authority.split(':').next().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
    }

    /// Returns whether DNS, and not the client, chose the region that received the request.
    pub(crate) fn is_cluster_wide(&self) -> bool {
        self.domain
            .as_ref()
            .is_some_and(|domain| domain.name.child_label(&self.host_name()) != Some(REGION_LABEL))
    }

    /// Returns the region's address if this client is known to accept its certificate, and otherwise this address.
    pub(crate) fn near(&self, region: &RegionName) -> BaseUrl {
        let is_certified = self.domain.as_ref().is_some_and(|domain| domain.is_certified);
        match is_certified || !self.is_secure() {
            true => self.in_region(region),
            false => self.clone(),
        }
    }

    /// Returns the address at which this client reaches a region most directly.
    pub(crate) fn in_region(&self, region: &RegionName) -> BaseUrl {
        let mut url = self.clone();
        if let Some(domain) = &self.domain {
            let port = self.port().map(|port| format!(":{port}")).unwrap_or_default();
            url.authority = format!("{}{port}", domain.name.region_host(region));
        }
        url
    }

    pub fn is_secure(&self) -> bool {
        self.scheme == Scheme::Https
    }

    /// `http://host:port`.
    pub fn base(&self) -> String {
        format!("{}://{}", self.scheme.name(), self.authority)
    }

    /// Returns the `host:port` prefix for images pushed to this address.
    pub(crate) fn registry(&self) -> &str {
        &self.authority
    }

    pub(crate) fn toolbox(&self) -> String {
        format!("{}/toolbox", self.base())
    }

    pub(crate) fn toolbox_v2(&self) -> String {
        format!("{}/api/v2/toolbox", self.base())
    }

    pub(crate) fn preview(&self, port: u16, sandbox_id: SandboxId, style: PreviewStyle<'_>) -> String {
        self.preview_url(port, sandbox_id, style)
    }

    pub(crate) fn signed_preview(&self, port: u16, token: &str, style: PreviewStyle<'_>) -> String {
        self.preview_url(port, token, style)
    }

    pub(crate) fn preview_template(&self, style: PreviewStyle<'_>) -> String {
        self.preview_url("{{PORT}}", "{{sandboxId}}", style)
    }

    fn preview_url(&self, port: impl Display, subject: impl Display, style: PreviewStyle<'_>) -> String {
        match style {
            PreviewStyle::Subdomain(domain) => self.subdomain_url(domain, &format!("{port}-{subject}")),
            PreviewStyle::ClusterDomain(name) => {
                format!("https://{port}-{subject}.{}", name.preview_domain())
            }
            PreviewStyle::Path => format!("{}/preview/{subject}/{port}/", self.base()),
        }
    }

    fn subdomain_url(&self, domain: &str, label: &str) -> String {
        let port = self.port().map(|port| format!(":{port}")).unwrap_or_default();
        format!("{}://{label}.{domain}{port}", self.scheme.name())
    }

    pub fn port(&self) -> Option<&str> {
        self.authority.rsplit_once(':').map(|(_, port)| port).filter(|port| is_port(port))
    }
}

fn is_port(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()) && text.parse::<u16>().is_ok_and(|p| p > 0)
}

fn is_authority(text: &str) -> bool {
    const AUTHORITY_BYTES_MAX: usize = 255 + 6;
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };
    let host_ok = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
        }
    };
    text.len() <= AUTHORITY_BYTES_MAX && host_ok && port.is_none_or(is_port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_api::ids::RegionOrdinal;
    use http::HeaderValue;

    fn check(proto: &str, host: &str, base: &str, preview: &str) {
        let advertised: BaseUrl = "http://advertised:1".parse().unwrap();
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-proto", HeaderValue::from_str(proto).unwrap());
        headers.insert("x-forwarded-host", HeaderValue::from_bytes(host.as_bytes()).unwrap());
        let id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);

        let base_url = BaseUrl::from_headers(&headers, &advertised);

        assert_eq!(base_url.base(), base, "{proto} {host}");
        assert_eq!(base_url.preview(80, id, PreviewStyle::Path), format!("{base}/preview/{id}/80/"));
        assert_eq!(
            base_url.preview(80, id, PreviewStyle::ClusterDomain("box.example".parse().unwrap())),
            format!("https://80-{id}.preview.box.example")
        );
        assert_eq!(
            base_url.preview(80, id, PreviewStyle::Subdomain("p.example")),
            preview.replace("ID", &id.to_string()),
            "{host}"
        );
    }

    #[test]
    fn links_use_the_forwarded_scheme_and_host() {
        check("https", "a.example", "https://a.example", "https://80-ID.p.example");
        check("http", "127.0.0.1:9100", "http://127.0.0.1:9100", "http://80-ID.p.example:9100");
        check("https", "[::1]:9100", "https://[::1]:9100", "https://80-ID.p.example:9100");
        check("https", "[::1]", "https://[::1]", "https://80-ID.p.example");
    }

    #[test]
    fn invalid_forwarded_host_is_ignored() {
        let advertised = ("http://advertised:1", "http://80-ID.p.example:1");
        let too_long = "a".repeat(300);
        for (proto, host) in [
            ("ftp", "a"),
            ("http", ""),
            ("http", "a b"),
            ("http", "a/b"),
            ("http", "user@a"),
            ("http", "a:"),
            ("http", "a:0"),
            ("http", "a:70000"),
            ("http", "[::1"),
            ("http", "[x]"),
            ("http", "é"),
            ("http", too_long.as_str()),
        ] {
            check(proto, host, advertised.0, advertised.1);
        }
    }

    #[test]
    fn regions_are_named_only_where_the_certificate_cannot_fail() {
        for (base, is_certified, expected) in [
            ("https://a.example", true, "https://eu.region.a.example"),
            ("https://a.example", false, "https://a.example"),
            ("https://us.region.a.example", false, "https://us.region.a.example"),
            ("http://a.example", false, "http://eu.region.a.example"),
        ] {
            let domain = RegionalDomain { name: "a.example".parse().unwrap(), is_certified };
            let url = base.parse::<BaseUrl>().unwrap().with_domain(Some(domain));
            assert_eq!(url.near(&"eu".parse().unwrap()).base(), expected);
        }
    }

    #[test]
    fn base_url_is_parsed_strictly() {
        assert_eq!("https://a.example/".parse::<BaseUrl>().unwrap().base(), "https://a.example");
        for text in ["", "a.example", "http://", "http://a/b", "ws://a"] {
            assert!(text.parse::<BaseUrl>().is_err(), "{text}");
        }
    }
}
