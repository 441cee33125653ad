//! Finds out whether host-based preview URLs work from this machine.

use reqwest::Url;

use super::http::Roots;
use super::probe::{self, NodeConfig};

#[derive(Debug, PartialEq, Eq)]
pub enum PreviewHosts {
    /// Previews are paths on a node's own host.
    Absent,
    /// Names below `localhost`, which browsers resolve to this machine and other clients may not resolve.
    Localhost { is_https: bool },
    /// Names that need wildcard DNS. Every node serves the URL, whose host is such a name.
    Wildcard(String),
}

impl PreviewHosts {
    pub fn of(config: &NodeConfig) -> PreviewHosts {
        let template = config.proxy_template_url.as_deref().unwrap_or_default();
        let Some((scheme, domain)) = template.split_once("://{{PORT}}-{{sandboxId}}.") else {
            return PreviewHosts::Absent;
        };
        let url = format!("{scheme}://api.{domain}");
        if Url::parse(&url).is_ok_and(|url| url.domain().is_some_and(|host| host.ends_with(".localhost"))) {
            PreviewHosts::Localhost { is_https: scheme == "https" }
        } else {
            PreviewHosts::Wildcard(url)
        }
    }

    /// Returns whether the hosts resolve, and serve HTTPS with a certificate that `roots` accept.
    pub async fn serve_https(&self, roots: Roots<'_>) -> bool {
        match self {
            PreviewHosts::Wildcard(url) if url.starts_with("https://") => probe::responds(url, roots).await,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::PreviewHosts::{Absent, Localhost, Wildcard};
    use super::*;

    #[test]
    fn the_template_determines_the_preview_hosts() {
        for (template, expected) in [
            ("https://node:9101/preview/{{sandboxId}}/{{PORT}}/", Absent),
            ("http://{{PORT}}-{{sandboxId}}.preview.localhost:9100", Localhost { is_https: false }),
            ("https://{{PORT}}-{{sandboxId}}.p.example:9101", Wildcard("https://api.p.example:9101".into())),
        ] {
            let config = NodeConfig { proxy_template_url: Some(template.into()), ..NodeConfig::default() };

            assert_eq!(PreviewHosts::of(&config), expected);
        }
    }
}
