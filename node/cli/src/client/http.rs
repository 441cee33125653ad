//! Builds HTTP clients. They use no proxy and follow no redirect, so the API key reaches only the URL that was asked for.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::Certificate;
use reqwest::redirect::Policy;

use crate::input::read_text;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The connector divides this among the addresses of a name, so that one that drops packets does not use all of it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The part of a request that has a time limit.
#[derive(Clone, Copy)]
pub enum Timeout {
    Request,
    Connect,
}

/// The CAs that a client trusts. The strings are PEM bundles.
#[derive(Clone, Copy)]
pub enum Roots<'a> {
    System,
    SystemAnd(&'a str),
    Only(&'a str),
    /// Accepts any certificate. Such a client must never send a credential.
    Unverified,
}

pub fn build(timeout: Timeout, roots: Roots<'_>) -> Result<reqwest::Client> {
    let builder = reqwest::Client::builder().no_proxy().redirect(Policy::none());
    let builder = match timeout {
        Timeout::Request => builder.timeout(TIMEOUT).connect_timeout(CONNECT_TIMEOUT),
        Timeout::Connect => builder.connect_timeout(TIMEOUT),
    };
    let builder = match roots {
        Roots::System => builder,
        Roots::SystemAnd(pem) => builder.tls_certs_merge(certificates(pem)),
        Roots::Only(pem) => builder.tls_certs_only(certificates(pem)),
        Roots::Unverified => builder.tls_danger_accept_invalid_certs(true),
    };
    builder.build().context("create an HTTP client")
}

/// Reads a file of CA certificates.
pub fn read_ca(path: &Path) -> Result<String> {
    let pem = read_text(path)?;
    ensure!(
        !certificates(&pem).is_empty(),
        "{} is not a PEM certificate; use the cluster's ca.pem",
        path.display()
    );
    Ok(pem)
}

fn certificates(pem: &str) -> Vec<Certificate> {
    Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default()
}
