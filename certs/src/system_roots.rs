//! The root CAs that this machine trusts for public internet hosts.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

use crate::pem;

#[derive(Clone)]
pub struct SystemRoots {
    pub store: Arc<RootCertStore>,
    pub pem: Arc<str>,
}

impl SystemRoots {
    /// Loads the system trust store or `SSL_CERT_FILE`, falling back to Mozilla's roots. Blocks for a few
    /// milliseconds.
    pub fn load() -> SystemRoots {
        let native = rustls_native_certs::load_native_certs().certs;
        match native.is_empty() {
            true => SystemRoots::from_certificates(webpki_root_certs::TLS_SERVER_ROOT_CERTS),
            false => SystemRoots::from_certificates(&native),
        }
    }

    fn from_certificates(certificates: &[CertificateDer<'static>]) -> SystemRoots {
        let mut store = RootCertStore::empty();
        // Trust stores may contain certificates that rustls cannot parse. Skip them.
        store.add_parsable_certificates(certificates.iter().cloned());
        SystemRoots {
            store: Arc::new(store),
            pem: certificates.iter().map(pem::encode_certificate).collect::<String>().into(),
        }
    }
}
