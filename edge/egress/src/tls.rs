//! TLS configs for an intercepted connection. The proxy is the sandbox's server and the upstream's client.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use atoll_certs::sandbox_authority::SandboxAuthority;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

pub(crate) const HTTP_1_0: &[u8] = b"http/1.0";
pub(crate) const HTTP_1_1: &[u8] = b"http/1.1";
pub(crate) const HTTP_2: &[u8] = b"h2";

/// The capacity of the leaf certificate cache, which avoids signing on every connection.
const LEAVES_MAX: usize = 1024;
/// Must be shorter than a leaf certificate's validity.
const LEAF_TTL: Duration = Duration::from_secs(86_400);

pub(crate) struct Tls {
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    leaves: Mutex<HashMap<(Vec<u8>, String), Leaf>>,
}

#[derive(Clone)]
struct Leaf {
    issued_at: Instant,
    key: Arc<CertifiedKey>,
}

impl Tls {
    pub(crate) fn new(roots: Arc<RootCertStore>) -> Tls {
        Tls { provider: atoll_certs::crypto_provider::get(), roots, leaves: Mutex::default() }
    }

    /// Builds the config for connecting to the upstream and verifying its certificate.
    pub(crate) fn client_config(&self, protocols: Vec<Vec<u8>>) -> Arc<ClientConfig> {
        let config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .with_root_certificates(self.roots.clone());
        let mut config = config.with_no_client_auth();
        config.alpn_protocols = protocols;
        Arc::new(config)
    }

    /// Builds the config for accepting the sandbox's connection as `host`.
    pub(crate) fn server_config(
        &self,
        authority: &SandboxAuthority,
        host: &str,
        protocol: Option<&[u8]>,
    ) -> io::Result<Arc<ServerConfig>> {
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCert(self.leaf(authority, host)?)));
        config.alpn_protocols = protocol.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    fn leaf(&self, authority: &SandboxAuthority, host: &str) -> io::Result<Arc<CertifiedKey>> {
        let name = (authority.certificate().to_vec(), host.to_owned());
        let leaves = || self.leaves.lock();
        if let Some(leaf) = leaves().get(&name).filter(|leaf| leaf.issued_at.elapsed() < LEAF_TTL) {
            return Ok(leaf.key.clone());
        }
        let signed = authority.sign(host, SystemTime::now()).map_err(io::Error::other)?;
        let key = signed.certified().map_err(io::Error::other)?;
        let mut leaves = leaves();
        if leaves.len() >= LEAVES_MAX {
            leaves.clear();
        }
        leaves.insert(name, Leaf { issued_at: Instant::now(), key: key.clone() });
        Ok(key)
    }
}

#[derive(Debug)]
struct SingleCert(Arc<CertifiedKey>);

impl ResolvesServerCert for SingleCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}
