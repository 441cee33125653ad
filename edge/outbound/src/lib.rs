//! The HTTP client for user-supplied URLs: registries, `ADD` sources, webhooks, collectors and buckets.
//!
//! For direct connections, the DNS resolver enforces the [`AddressPolicy`]. An HTTP proxy resolves names itself, so
//! a proxied request is checked before it is sent. The proxy's own address is exempt, because the operator chose it.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod redirects;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{fmt, io};

use atoll_api::public_address::{is_public, literal_address};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Proxy, Url};
use tokio::sync::OnceCell;

/// Decides which destinations users may make the node contact.
pub trait AddressPolicy: Send + Sync + 'static {
    /// Whether the operator allows this host regardless of its addresses.
    fn trusts_host(&self, _host: &str) -> bool {
        false
    }

    fn permits(&self, address: IpAddr) -> bool;

    /// Explains why `host` is blocked, and which setting allows it.
    fn denial_message(&self, host: &str) -> String;
}

pub struct GuardedClient {
    policy: Arc<dyn AddressPolicy>,
    proxies: Matcher,
    builder: Box<dyn Fn() -> ClientBuilder + Send + Sync>,
    direct: Client,
    via_http_proxy: OnceCell<Client>,
    via_https_proxy: OnceCell<Client>,
}

impl fmt::Debug for GuardedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuardedClient").field("proxies", &self.proxies).finish_non_exhaustive()
    }
}

impl GuardedClient {
    /// Creates a client that obeys `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. `configure` sets options such as
    /// timeouts.
    pub fn new(
        policy: Arc<dyn AddressPolicy>,
        configure: impl Fn(ClientBuilder) -> ClientBuilder + Send + Sync + 'static,
    ) -> reqwest::Result<GuardedClient> {
        let builder = move || configure(Client::builder()).redirect(Policy::none()).no_proxy();
        Ok(GuardedClient {
            direct: builder().dns_resolver(Arc::new(Resolver(policy.clone()))).build()?,
            policy,
            proxies: Matcher::from_env(),
            builder: Box::new(builder),
            via_http_proxy: OnceCell::new(),
            via_https_proxy: OnceCell::new(),
        })
    }

    /// Returns the client for a request to `url`. It does not follow redirects, and must not be used for other hosts.
    ///
    /// Only public and trusted hosts are sent to the proxy.
    pub async fn client_for(&self, url: &Url) -> Result<&Client, String> {
        if !is_http(url) {
            return Err("only HTTP and HTTPS URLs are supported".to_owned());
        }
        let host = url.host_str().unwrap_or_default();
        let is_trusted = self.policy.trusts_host(host);
        // The resolver is not called for IP literals.
        if !is_trusted && literal_address(host).is_some_and(|address| !self.policy.permits(address)) {
            return Err(self.policy.denial_message(host));
        }
        let Some(proxy) = url.as_str().parse().ok().and_then(|uri| self.proxies.intercept(&uri)) else {
            return Ok(&self.direct);
        };
        if !is_trusted && !is_public_host(host).await? {
            return Ok(&self.direct);
        }
        let client = if url.scheme() == "https" { &self.via_https_proxy } else { &self.via_http_proxy };
        let client = client.get_or_try_init(|| async { self.build_proxied(&proxy) }).await;
        client.map_err(|error| format!("cannot use the HTTP proxy: {}", root_cause(&error)))
    }

    fn build_proxied(&self, server: &Intercept) -> reqwest::Result<Client> {
        let mut proxy = Proxy::all(server.uri().to_string())?;
        if let Some(authorization) = server.basic_auth() {
            proxy = proxy.custom_http_auth(authorization.clone());
        }
        (self.builder)().proxy(proxy).build()
    }
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

/// Whether all addresses of `host` are public, since a proxy may pick any of them.
async fn is_public_host(host: &str) -> Result<bool, String> {
    match tokio::net::lookup_host((host.trim_matches(['[', ']']), 0)).await {
        Ok(mut addresses) => Ok(addresses.all(|address| is_public(address.ip()))),
        Err(error) => Err(format!("the node must resolve {host} before it uses the HTTP proxy: {error}")),
    }
}

/// The system's resolver, filtered to the addresses that the policy permits.
struct Resolver(Arc<dyn AddressPolicy>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let policy = self.0.clone();
        Box::pin(async move {
            let host = name.as_str();
            let resolved = tokio::net::lookup_host((host, 0)).await?;
            let permitted: Vec<SocketAddr> =
                resolved.filter(|address| policy.trusts_host(host) || policy.permits(address.ip())).collect();
            match permitted.is_empty() {
                true => Err(io::Error::other(policy.denial_message(host)).into()),
                false => Ok(Box::new(permitted.into_iter()) as Addrs),
            }
        })
    }
}

/// Returns the innermost cause of an error, which is the most actionable.
pub fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
