//! TLS for the public listener.
//!
//! A publicly trusted certificate, from the operator's files or a public CA, is served for the names it
//! covers. Other names get a certificate signed by the cluster CA. Both can be replaced at runtime.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_api::ids::ParseIdError;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use x509_parser::extensions::ParsedExtension;

use crate::ca::{self, NODE_SERVER_NAME};
use crate::crypto_provider;
use crate::pem;
use crate::tls::TlsError;

/// The ALPN protocol of ACME TLS-ALPN-01 validation requests.
const ACME_PROTOCOL: &[u8] = b"acme-tls/1";

/// A name served by the public listener: a hostname, a wildcard hostname or an IP address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PublicName {
    Dns(String),
    Ip(IpAddr),
}

impl FromStr for PublicName {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        const ERROR: ParseIdError = ParseIdError {
            what: "public name",
            expected: "a host name in lower case, *. and a host name, or an IP address",
        };
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(PublicName::Ip(ip));
        }
        let host = text.strip_prefix("*.").unwrap_or(text);
        let is_label_byte = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_';
        let label = |l: &str| {
            (1..=63).contains(&l.len())
                && l.bytes().all(is_label_byte)
                && !l.starts_with('-')
                && !l.ends_with('-')
        };
        let ok = text.len() <= 253 && host.split('.').all(label);
        // A public certificate must never cover the mesh's server name.
        let is_reserved = NODE_SERVER_NAME.split_once('.').is_some_and(|(_, zone)| host.ends_with(zone));
        if ok && !is_reserved { Ok(PublicName::Dns(text.to_owned())) } else { Err(ERROR) }
    }
}

impl fmt::Display for PublicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PublicName::Dns(name) => f.write_str(name),
            PublicName::Ip(ip) => ip.fmt(f),
        }
    }
}

/// A certificate or key file is missing or invalid. The operator must fix it.
#[derive(Debug, thiserror::Error)]
pub enum PublicCertificateError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{item} cannot be used: {cause}")]
    Malformed { item: String, cause: String },
}

/// A certificate chain, leaf first, and the leaf's private key.
#[derive(PartialEq, Eq)]
pub struct PublicCertificate {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl PublicCertificate {
    pub(crate) fn from_parts(chain: Vec<CertificateDer<'static>>, pkcs8: Vec<u8>) -> PublicCertificate {
        PublicCertificate { chain, key: PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8)) }
    }

    pub fn from_files(chain: &Path, key: &Path) -> Result<PublicCertificate, PublicCertificateError> {
        let read = |path: &Path| {
            fs::read(path).map_err(|source| PublicCertificateError::Io { path: path.to_owned(), source })
        };
        let malformed = |path: &Path, cause| PublicCertificateError::Malformed {
            item: path.display().to_string(),
            cause,
        };
        let certificate = PublicCertificate {
            chain: pem::decode_certificates(&read(chain)?).map_err(|cause| malformed(chain, cause))?,
            key: pem::decode_private_key(&read(key)?).map_err(|cause| malformed(key, cause))?,
        };
        certificate.certified().map_err(|e| malformed(key, e.to_string()))?;
        Ok(certificate)
    }

    /// Parses a chain that a CA issued for `key`.
    pub fn from_pem(chain_pem: &str, key: &CsrKey) -> Result<PublicCertificate, PublicCertificateError> {
        let malformed = |cause| PublicCertificateError::Malformed { item: "the certificate".into(), cause };
        let chain = pem::decode_certificates(chain_pem.as_bytes()).map_err(malformed)?;
        let certificate = PublicCertificate::from_parts(chain, key.pkcs8.clone());
        certificate.certified().map_err(|e| malformed(e.to_string()))?;
        Ok(certificate)
    }

    /// Returns whether the certificate covers `host`.
    fn covers(&self, host: &str) -> bool {
        let leaf = self.chain.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let host = ServerName::try_from(host).ok();
        leaf.zip(host).is_some_and(|(leaf, host)| verify_server_name(&leaf, &host).is_ok())
    }

    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    pub fn chain_pem(&self) -> String {
        self.chain.iter().map(pem::encode_certificate).collect()
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    /// Returns the renewal time, at two thirds of the lifetime, or `None` if the dates cannot be parsed.
    pub fn renew_after(&self) -> Option<SystemTime> {
        let (not_before, not_after) = ca::validity(self.chain.first()?).ok()?;
        let lifetime = not_after.duration_since(not_before).unwrap_or(Duration::ZERO);
        Some(not_before + lifetime * 2 / 3)
    }

    /// Returns the certificate's ID for ACME Renewal Information (RFC 9773), if it names its issuer's key.
    pub fn renewal_id(&self) -> Option<String> {
        let leaf = ca::parse_certificate(self.chain.first()?).ok()?;
        let issuer = leaf.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        })?;
        Some(format!("{}.{}", URL_SAFE_NO_PAD.encode(issuer.0), URL_SAFE_NO_PAD.encode(leaf.raw_serial())))
    }

    pub fn expires_at(&self) -> Option<SystemTime> {
        ca::validity(self.chain.first()?).ok().map(|(_, not_after)| not_after)
    }

    pub fn certified(&self) -> Result<Arc<CertifiedKey>, TlsError> {
        CertifiedKey::from_der(self.chain.clone(), self.private_key(), &crypto_provider::get())
            .map(Arc::new)
            .map_err(|e| TlsError::Certificate(e.to_string()))
    }
}

impl Clone for PublicCertificate {
    fn clone(&self) -> PublicCertificate {
        PublicCertificate { chain: self.chain.clone(), key: self.private_key() }
    }
}

impl fmt::Debug for PublicCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicCertificate({} in the chain)", self.chain.len())
    }
}

/// The PKCS#8 private key of a certificate signing request.
#[derive(Clone, PartialEq, Eq)]
pub struct CsrKey {
    pkcs8: Vec<u8>,
}

impl CsrKey {
    /// Generates a key and a DER-encoded CSR for `names`.
    pub fn generate(names: &[PublicName]) -> Result<(CsrKey, Vec<u8>), TlsError> {
        let (pkcs8, request) =
            ca::generate_server_csr(names).map_err(|e| TlsError::Certificate(e.to_string()))?;
        Ok((CsrKey { pkcs8 }, request))
    }

    pub fn from_pkcs8(pkcs8: Vec<u8>) -> CsrKey {
        CsrKey { pkcs8 }
    }

    /// Returns the raw key so that it can be sealed.
    pub fn reveal(&self) -> &[u8] {
        &self.pkcs8
    }
}

impl fmt::Debug for CsrKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CsrKey(…)")
    }
}

/// The certificates that the listener currently serves. Updates apply from the next handshake.
pub struct PublicCertificates {
    fallback: RwLock<Arc<CertifiedKey>>,
    trusted: RwLock<Option<Trusted>>,
    cluster_domain: RwLock<Option<Trusted>>,
    challenges: RwLock<ByName>,
    custom_domains: RwLock<ByName>,
}

type ByName = BTreeMap<String, Arc<CertifiedKey>>;

struct Trusted {
    certificate: PublicCertificate,
    certified: Arc<CertifiedKey>,
}

impl PublicCertificates {
    /// Creates a resolver. `fallback` is the certificate signed by the cluster CA.
    pub fn new(fallback: PublicCertificate) -> Result<Arc<PublicCertificates>, TlsError> {
        Ok(Arc::new(PublicCertificates {
            fallback: RwLock::new(fallback.certified()?),
            trusted: RwLock::new(None),
            cluster_domain: RwLock::new(None),
            challenges: RwLock::default(),
            custom_domains: RwLock::default(),
        }))
    }

    /// Replaces the fallback certificate. On error, the current certificate stays in use.
    pub fn replace(&self, fallback: PublicCertificate) -> Result<(), TlsError> {
        let certified = fallback.certified()?;
        *self.fallback.write() = certified;
        Ok(())
    }

    /// Sets the publicly trusted certificate, which overrides the fallback for the names it covers.
    pub fn set_trusted(&self, certificate: PublicCertificate) -> Result<(), TlsError> {
        let trusted = Trusted { certified: certificate.certified()?, certificate };
        *self.trusted.write() = Some(trusted);
        Ok(())
    }

    /// Sets or removes the certificate of the cluster's own domain, which overrides the others for the names it covers.
    pub fn set_for_cluster_domain(&self, certificate: Option<PublicCertificate>) -> Result<(), TlsError> {
        let trusted = match certificate {
            Some(certificate) => Some(Trusted { certified: certificate.certified()?, certificate }),
            None => None,
        };
        *self.cluster_domain.write() = trusted;
        Ok(())
    }

    /// Sets the certificate of a custom domain, or removes it if `certificate` is `None`.
    pub fn set_for_domain(&self, name: &str, certificate: Option<Arc<CertifiedKey>>) {
        let mut custom_domains = self.custom_domains.write();
        match certificate {
            Some(certificate) => custom_domains.insert(name.to_owned(), certificate),
            None => custom_domains.remove(name),
        };
    }

    /// Replaces the pending ACME challenges. `digests` maps each name to the digest of its key authorization.
    pub fn set_challenges(&self, digests: &BTreeMap<String, [u8; 32]>) -> Result<(), TlsError> {
        let mut challenges = ByName::new();
        for (name, digest) in digests {
            let (certificate, pkcs8) = ca::acme_challenge_certificate(name, digest)
                .map_err(|e| TlsError::Certificate(e.to_string()))?;
            let key =
                crypto_provider::get().key_provider.load_private_key(PrivatePkcs8KeyDer::from(pkcs8).into());
            let key = key.map_err(|e| TlsError::Certificate(e.to_string()))?;
            // Skip validation, because rustls refuses to parse a certificate with the ACME extension.
            challenges.insert(name.clone(), Arc::new(CertifiedKey::new(vec![certificate], key)));
        }
        *self.challenges.write() = challenges;
        Ok(())
    }

    /// Returns the earliest expiry time of the cluster's publicly trusted certificates.
    pub fn trusted_until(&self) -> Option<SystemTime> {
        let slots = [&self.cluster_domain, &self.trusted];
        slots.into_iter().filter_map(|slot| slot.read().as_ref()?.certificate.expires_at()).min()
    }

    /// Returns the start and the end of the validity of each of the cluster's publicly trusted certificates.
    pub fn trusted_validities(&self) -> Vec<(SystemTime, SystemTime)> {
        let slots = [&self.cluster_domain, &self.trusted];
        slots
            .into_iter()
            .filter_map(|slot| ca::validity(slot.read().as_ref()?.certificate.chain.first()?).ok())
            .collect()
    }

    fn trusted_for(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        if let Some(custom) = self.custom_domains.read().get(host) {
            return Some(custom.clone());
        }
        [&self.cluster_domain, &self.trusted].into_iter().find_map(|slot| {
            let trusted = slot.read();
            Some(trusted.as_ref().filter(|trusted| trusted.certificate.covers(host))?.certified.clone())
        })
    }
}

impl ResolvesServerCert for PublicCertificates {
    fn resolve(&self, client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if client_hello.alpn().is_some_and(|offered| offered.eq([ACME_PROTOCOL])) {
            let challenges = self.challenges.read();
            return challenges.get(client_hello.server_name()?).cloned();
        }
        let trusted = client_hello.server_name().and_then(|host| self.trusted_for(host));
        Some(trusted.unwrap_or_else(|| self.fallback.read().clone()))
    }
}

impl fmt::Debug for PublicCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PublicCertificates")
    }
}

/// Builds a server config for TLS 1.2 and 1.3 with HTTP/2 and HTTP/1.1. Certificates are resolved on each
/// handshake.
pub fn edge_server_config(certificates: Arc<PublicCertificates>) -> ServerConfig {
    let mut config = ServerConfig::builder_with_provider(crypto_provider::get())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .expect("ring supports both versions")
        .with_no_client_auth()
        .with_cert_resolver(certificates);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), ACME_PROTOCOL.to_vec()];
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::ClusterCa;
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};
    use uuid::Uuid;
    use x509_parser::prelude::FromDer;

    fn names(names: &[&str]) -> Vec<PublicName> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    /// Performs a handshake with `host` as a client that trusts `ca`, like `curl --cacert`.
    fn handshake(
        ca: &ClusterCa,
        certificates: &Arc<PublicCertificates>,
        host: &str,
    ) -> Result<Vec<u8>, String> {
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate().der().clone()).unwrap();
        let mut client = ClientConfig::builder_with_provider(crypto_provider::get())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        client.alpn_protocols = vec![b"http/1.1".to_vec()];
        let host = ServerName::try_from(host.to_owned()).unwrap();
        let mut client = ClientConnection::new(Arc::new(client), host).unwrap();
        let mut server = ServerConnection::new(Arc::new(edge_server_config(certificates.clone()))).unwrap();
        while client.is_handshaking() {
            let mut wire = Vec::new();
            client.write_tls(&mut wire).unwrap();
            server.read_tls(&mut &wire[..]).unwrap();
            server.process_new_packets().map_err(|e| e.to_string())?;
            wire.clear();
            server.write_tls(&mut wire).unwrap();
            client.read_tls(&mut &wire[..]).unwrap();
            client.process_new_packets().map_err(|e| e.to_string())?;
        }
        Ok(client.alpn_protocol().unwrap_or_default().to_vec())
    }

    #[test]
    fn certificate_is_valid_for_all_its_names() {
        let ca = ClusterCa::generate(Uuid::nil(), SystemTime::now());
        let certificate = ca
            .sign_server(&names(&["localhost", "*.preview.localhost", "127.0.0.1", "::1"]), SystemTime::now())
            .unwrap();
        let certificates = PublicCertificates::new(certificate).unwrap();

        for host in ["localhost", "3000-abc.preview.localhost", "127.0.0.1", "::1"] {
            assert_eq!(handshake(&ca, &certificates, host), Ok(b"http/1.1".to_vec()), "{host}");
        }
        assert!(handshake(&ca, &certificates, "example.com").unwrap_err().contains("not valid for name"));
    }

    #[test]
    fn replaced_certificate_applies_to_next_handshake() {
        let ca = ClusterCa::generate(Uuid::nil(), SystemTime::now());
        let sign = |name| ca.sign_server(&names(&[name]), SystemTime::now()).unwrap();
        let certificates = PublicCertificates::new(sign("a.example")).unwrap();
        assert!(handshake(&ca, &certificates, "b.example").is_err());

        certificates.replace(sign("b.example")).unwrap();

        assert!(handshake(&ca, &certificates, "b.example").is_ok());
    }

    /// A second CA plays the role of a public CA.
    #[test]
    fn trusted_certificate_overrides_fallback_for_its_names() {
        let (ca, public_ca) = [(); 2].map(|()| ClusterCa::generate(Uuid::nil(), SystemTime::now())).into();
        let fallback = ca.sign_server(&names(&["localhost", "a.example"]), SystemTime::now()).unwrap();
        let certificates = PublicCertificates::new(fallback).unwrap();
        let trusted =
            public_ca.sign_server(&names(&["a.example", "*.p.example"]), SystemTime::now()).unwrap();
        certificates.set_trusted(trusted).unwrap();

        assert!(handshake(&public_ca, &certificates, "a.example").is_ok());
        assert!(handshake(&public_ca, &certificates, "3000-x.p.example").is_ok());
        assert!(handshake(&ca, &certificates, "a.example").is_err());
        assert!(handshake(&ca, &certificates, "localhost").is_ok());
        assert!(certificates.trusted_until().unwrap() > SystemTime::now());
    }

    #[test]
    fn the_cluster_domain_has_its_own_certificate_until_it_is_removed() {
        let [ca, files, acme] = [(); 3].map(|()| ClusterCa::generate(Uuid::nil(), SystemTime::now()));
        let sign = |ca: &ClusterCa, hosts: &[&str]| ca.sign_server(&names(hosts), SystemTime::now()).unwrap();
        let certificates = PublicCertificates::new(sign(&ca, &["box.example"])).unwrap();
        certificates.set_trusted(sign(&files, &["a.example"])).unwrap();

        certificates.set_for_cluster_domain(Some(sign(&acme, &["box.example"]))).unwrap();
        assert!(handshake(&acme, &certificates, "box.example").is_ok());
        assert!(handshake(&files, &certificates, "a.example").is_ok());

        certificates.set_for_cluster_domain(None).unwrap();
        assert!(handshake(&ca, &certificates, "box.example").is_ok());
    }

    #[test]
    fn csr_is_valid_and_chain_must_match_key() {
        let (key, request) = CsrKey::generate(&names(&["a.example", "*.a.example"])).unwrap();
        let (_, parsed) =
            x509_parser::certification_request::X509CertificationRequest::from_der(&request).unwrap();
        parsed.verify_signature().unwrap();
        let ca = ClusterCa::generate(Uuid::nil(), SystemTime::now());
        let other = ca.sign_server(&names(&["a.example"]), SystemTime::now()).unwrap();

        assert!(PublicCertificate::from_pem(&other.chain_pem(), &key).is_err());
        let own_key = CsrKey::from_pkcs8(other.private_key().secret_der().to_vec());
        assert!(PublicCertificate::from_pem(&other.chain_pem(), &own_key).is_ok());
        assert!(PublicCertificate::from_pem("", &own_key).is_err());
    }

    #[test]
    fn from_files_requires_matching_key() {
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::generate(Uuid::nil(), SystemTime::now());
        let sign = || ca.sign_server(&names(&["a.example"]), SystemTime::now()).unwrap();
        let (one, two) = (sign(), sign());
        let file = |name: &str, text: String| {
            fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let chain = file("chain.pem", one.chain_pem());
        let key = file("key.pem", pem::encode_private_key(one.private_key().secret_der()));
        let other_key = file("other.pem", pem::encode_private_key(two.private_key().secret_der()));

        assert_eq!(PublicCertificate::from_files(&chain, &key).unwrap().chain(), one.chain());
        assert!(PublicCertificate::from_files(&chain, &other_key).is_err());
        assert!(PublicCertificate::from_files(&key, &key).is_err());
        assert!(PublicCertificate::from_files(&dir.path().join("absent"), &key).is_err());
        assert!(one.renew_after().unwrap() > SystemTime::now());
    }

    #[test]
    fn malformed_and_reserved_names_are_rejected() {
        for bad in [
            "",
            ".",
            "a..b",
            "-a",
            "A.example",
            "*.*.a",
            "a b",
            "é",
            "*",
            "node.atoll.internal",
            "*.atoll.internal",
        ] {
            assert!(bad.parse::<PublicName>().is_err(), "{bad}");
        }
    }
}
