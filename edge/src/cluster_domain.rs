//! The cluster's domain, which an operator can enable while the edge runs. It adds a second preview domain and further
//! HTTPS listeners.

use std::borrow::Cow;
use std::net::TcpListener;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use atoll_api::cluster_domain::{DomainName, PREVIEW_LABEL, REGION_LABEL};
use atoll_api::preview_host::{PreviewHost, PreviewHostError};
use tokio::sync::watch;

/// A handle; clones share the domain.
#[derive(Debug, Clone, Default)]
pub struct EdgeDomain {
    name: Arc<ArcSwapOption<DomainName>>,
    listeners: watch::Sender<Vec<Arc<TcpListener>>>,
}

impl EdgeDomain {
    pub fn set_name(&self, name: Option<DomainName>) {
        self.name.store(name.map(Arc::new));
    }

    /// Replaces the additional HTTPS listeners, which must be non-blocking. Open connections are unaffected. An edge
    /// without TLS ignores the listeners.
    pub fn set_listeners(&self, listeners: Vec<Arc<TcpListener>>) {
        self.listeners.send_replace(listeners);
    }

    pub(crate) fn listeners(&self) -> watch::Receiver<Vec<Arc<TcpListener>>> {
        self.listeners.subscribe()
    }
}

/// The parent domains of preview hosts: the configured one, and the one below the cluster's domain.
#[derive(Debug, Clone)]
pub struct PreviewDomains {
    pub configured: String,
    pub cluster: EdgeDomain,
}

impl PreviewDomains {
    /// Returns the preview domain that decides how `host` is routed. The cluster's names take precedence, because they
    /// may be below the configured domain.
    pub fn for_host(&self, host: &str) -> Cow<'_, str> {
        let is_own = |name: &DomainName| {
            host == name.as_str() || matches!(name.child_label(host), Some(PREVIEW_LABEL | REGION_LABEL))
        };
        match self.cluster.name.load().as_deref() {
            Some(name) if is_own(name) => name.preview_domain().into(),
            _ => self.configured.as_str().into(),
        }
    }

    /// Returns the preview domain that most requests use.
    pub fn primary(&self) -> Cow<'_, str> {
        match self.cluster.name.load().as_deref() {
            Some(name) => name.preview_domain().into(),
            None => self.configured.as_str().into(),
        }
    }

    /// Parses a host name in lower case, without a port.
    pub fn parse(&self, host: &str) -> Result<PreviewHost, PreviewHostError> {
        PreviewHost::parse(host, &self.for_host(host))
    }

    /// Returns the login page for a preview below the cluster's domain.
    pub fn login_page(&self, host: &str) -> Option<String> {
        let name =
            self.cluster.name.load_full().filter(|name| name.child_label(host) == Some(PREVIEW_LABEL))?;
        Some(format!("{}/dashboard/preview", name.url()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LABEL: &str = "80-00000000-0000-8000-8000-000000000000";

    #[test]
    fn both_domains_serve_previews_even_if_one_contains_the_other() {
        for configured in ["old.example", "box.example", "example"] {
            let domains = PreviewDomains { configured: configured.into(), cluster: EdgeDomain::default() };
            let (old, new) = (format!("{LABEL}.{configured}"), format!("{LABEL}.preview.box.example"));
            assert!(domains.parse(&new).is_err());

            domains.cluster.set_name(Some("box.example".parse().unwrap()));

            assert!(domains.parse(&old).is_ok() && domains.parse(&new).is_ok(), "{configured}");
            for api in ["box.example", "eu.region.box.example"] {
                assert_eq!(domains.parse(api), Err(PreviewHostError::NotPreview), "{configured}");
            }
            assert_eq!(domains.login_page(&old), None);
            assert_eq!(domains.login_page(&new).as_deref(), Some("https://box.example/dashboard/preview"));
        }
    }
}
