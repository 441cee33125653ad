//! A node's private key, which never leaves the node, and the certificate that proves its membership.
//!
//! A [`NodeKey`] produces a CSR, and the chain that the cluster returns turns the key into a
//! [`NodeIdentity`]. The certificate is renewed after two thirds of its lifetime.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atoll_api::ids::NodeId;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use ring::hkdf;
use rustls::client::danger::ServerCertVerifier as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};

use crate::ca::{self, CaCertificate, NODE_SERVER_NAME, node_id_of_certificate, node_id_of_spki};
use crate::{pem, private_file, tls};

const KEY_FILE: &str = "node.key";
const CHAIN_FILE: &str = "node.pem";
/// Exists only while a second CA is trusted.
const OTHER_CA_FILE: &str = "other-ca.pem";

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A disk or permission error that the operator must fix.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The file was modified externally. The operator must fix it.
    #[error("{} is damaged: {cause}", path.display())]
    Corrupt { path: PathBuf, cause: String },
    /// The chain is not valid for this key. The peer sent a bad chain, or the data directory is stale.
    #[error("the node's certificate is not usable: {0}")]
    BadChain(String),
}

/// The key of a node that may not be a member yet.
#[derive(Clone, PartialEq, Eq)]
pub struct NodeKey {
    pkcs8: Vec<u8>,
    spki: Vec<u8>,
}

impl NodeKey {
    pub fn generate() -> NodeKey {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the system RNG is available");
        NodeKey { spki: key.subject_public_key_info(), pkcs8: key.serialize_der() }
    }

    /// Loads the key from `dir`, or generates and persists a new key. A retried join therefore keeps its node
    /// ID.
    pub fn load_or_generate(dir: &Path) -> Result<NodeKey, IdentityError> {
        if let Some(key) = NodeKey::load(dir)? {
            return Ok(key);
        }
        let key = NodeKey::generate();
        key.save(dir)?;
        Ok(key)
    }

    fn load(dir: &Path) -> Result<Option<NodeKey>, IdentityError> {
        let path = dir.join(KEY_FILE);
        let Some(text) =
            private_file::read(&path).map_err(|source| IdentityError::Io { path: path.clone(), source })?
        else {
            return Ok(None);
        };
        let corrupt = |cause: String| IdentityError::Corrupt { path: path.clone(), cause };
        let PrivateKeyDer::Pkcs8(pkcs8) = pem::decode_private_key(&text).map_err(corrupt)? else {
            return Err(corrupt("it is not a PKCS#8 key".into()));
        };
        let pair = key_pair(pkcs8.secret_pkcs8_der()).map_err(|e| corrupt(e.to_string()))?;
        Ok(Some(NodeKey { spki: pair.subject_public_key_info(), pkcs8: pkcs8.secret_pkcs8_der().to_vec() }))
    }

    fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        write(dir, KEY_FILE, pem::encode_private_key(&self.pkcs8).as_bytes())
    }

    pub fn node_id(&self) -> NodeId {
        node_id_of_spki(&self.spki)
    }

    /// A certificate request (PKCS#10, DER), signed with this key.
    pub fn csr(&self) -> Vec<u8> {
        let pair = key_pair(&self.pkcs8).expect("the key is a valid P-256 key");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("atoll node {}", self.node_id()));
        params.serialize_request(&pair).expect("a P-256 key signs").der().to_vec()
    }

    /// Combines the key with its signed chain: the node certificate followed by the CA certificate. The chain
    /// must be valid at `now`. The caller must check that the CA is the expected one.
    pub fn certify(self, chain_pem: &str, now: SystemTime) -> Result<NodeIdentity, IdentityError> {
        let identity = NodeIdentity::assemble(self, chain_pem)?;
        let bad = |e: rustls::Error| IdentityError::BadChain(e.to_string());
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        tls::server_verifier([&identity.ca])
            .map_err(|e| IdentityError::BadChain(e.to_string()))?
            .verify_server_cert(
                &identity.chain[0],
                &[],
                &ServerName::try_from(NODE_SERVER_NAME).expect("the name is a DNS name"),
                &[],
                UnixTime::since_unix_epoch(since_epoch),
            )
            .map_err(bad)?;
        Ok(identity)
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.node_id())
    }
}

/// A cluster member's key, certificate and issuing CA.
#[derive(Clone)]
pub struct NodeIdentity {
    key: NodeKey,
    node_id: NodeId,
    chain: Vec<CertificateDer<'static>>,
    ca: CaCertificate,
    /// A second CA that is trusted for peer certificates during CA rotation.
    other_ca: Option<CaCertificate>,
    not_before: SystemTime,
    expires_at: SystemTime,
}

impl NodeIdentity {
    fn assemble(key: NodeKey, chain_pem: &str) -> Result<NodeIdentity, IdentityError> {
        let bad = IdentityError::BadChain;
        let chain = pem::decode_certificates(chain_pem.as_bytes()).map_err(bad)?;
        let [leaf, ca] = chain.as_slice() else {
            return Err(bad("it must hold the node's certificate and the CA's".into()));
        };
        let ca = CaCertificate::from_der(ca.clone()).map_err(|e| bad(e.to_string()))?;
        let node_id = node_id_of_certificate(leaf).map_err(|e| bad(e.to_string()))?;
        if node_id != key.node_id() {
            return Err(bad(format!("it is for node {node_id}, and the key is that of {}", key.node_id())));
        }
        let (not_before, expires_at) = ca::validity(leaf).map_err(bad)?;
        Ok(NodeIdentity { node_id, key, chain, ca, other_ca: None, not_before, expires_at })
    }

    /// Loads the identity from `dir`, or returns `None` if there is no certificate yet. An expired
    /// certificate still loads, so the caller must check [`NodeIdentity::expires_at`].
    pub fn load(dir: &Path) -> Result<Option<NodeIdentity>, IdentityError> {
        let path = dir.join(CHAIN_FILE);
        let chain_pem = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::Io { path, source }),
        };
        let key = NodeKey::load(dir)?.ok_or_else(|| IdentityError::Corrupt {
            path: dir.join(KEY_FILE),
            cause: "it is missing, although its certificate exists".into(),
        })?;
        let identity = NodeIdentity::assemble(key, &chain_pem)?;
        let path = dir.join(OTHER_CA_FILE);
        let other_ca = match fs::read_to_string(&path) {
            Ok(text) => Some(
                CaCertificate::from_pem(&text)
                    .map_err(|error| IdentityError::Corrupt { path, cause: error.to_string() })?,
            ),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(IdentityError::Io { path, source }),
        };
        Ok(Some(identity.with_other_ca(other_ca)))
    }

    /// Durably writes the key and the chain.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        self.key.save(dir)?;
        let path = dir.join(OTHER_CA_FILE);
        match &self.other_ca {
            Some(ca) => write(dir, OTHER_CA_FILE, ca.to_pem().as_bytes())?,
            None => match fs::remove_file(&path) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(IdentityError::Io { path, source });
                }
                _ => {}
            },
        }
        write(dir, CHAIN_FILE, self.chain_pem().as_bytes())
    }

    /// Sets a second CA to trust for peer certificates.
    pub fn with_other_ca(self, other_ca: Option<CaCertificate>) -> NodeIdentity {
        NodeIdentity { other_ca, ..self }
    }

    pub fn node_id(&self) -> NodeId {
        self.node_id
    }

    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Returns the node certificate followed by the CA certificate.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    pub fn chain_pem(&self) -> String {
        self.chain.iter().map(pem::encode_certificate).collect()
    }

    pub fn ca(&self) -> &CaCertificate {
        &self.ca
    }

    pub fn other_ca(&self) -> Option<&CaCertificate> {
        self.other_ca.as_ref()
    }

    pub(crate) fn trusted_cas(&self) -> impl Iterator<Item = &CaCertificate> {
        std::iter::once(&self.ca).chain(&self.other_ca)
    }

    /// Returns the time after which the certificate should be renewed with the same key.
    pub fn renew_after(&self) -> SystemTime {
        let lifetime = self.expires_at.duration_since(self.not_before).unwrap_or(Duration::ZERO);
        self.not_before + lifetime * 2 / 3
    }

    pub fn expires_at(&self) -> SystemTime {
        self.expires_at
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.pkcs8.clone()))
    }

    /// Derives a node-local secret for `purpose` that is stable across restarts.
    pub fn derive_secret(&self, purpose: &str) -> [u8; 32] {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"atoll node secret 1");
        let mut secret = [0; 32];
        salt.extract(&self.key.pkcs8)
            .expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut secret))
            .expect("32 bytes is one block of HKDF");
        secret
    }
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeIdentity({}, {:?})", self.node_id(), self.ca)
    }
}

fn key_pair(pkcs8: &[u8]) -> Result<KeyPair, rcgen::Error> {
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ECDSA_P256_SHA256)
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
    let path = dir.join(name);
    fs::create_dir_all(dir).map_err(|source| IdentityError::Io { path: dir.to_owned(), source })?;
    private_file::write(&path, bytes).map_err(|source| IdentityError::Io { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::{ClusterCa, NODE_CERTIFICATE_VALIDITY};
    use uuid::Uuid;

    fn ca() -> ClusterCa {
        ClusterCa::generate(Uuid::from_u128(7), SystemTime::now())
    }

    fn identity_issued_at(ca: &ClusterCa, now: SystemTime) -> NodeIdentity {
        let key = NodeKey::generate();
        let chain = ca.sign_node(&key.csr(), key.node_id(), now).unwrap();
        key.certify(&chain, now).unwrap()
    }

    #[test]
    fn identity_round_trips_through_disk() {
        let dir = tempfile::tempdir().unwrap();
        let other = ca().certificate().clone();
        let identity = identity_issued_at(&ca(), SystemTime::now()).with_other_ca(Some(other.clone()));

        identity.save(dir.path()).unwrap();

        let reloaded = NodeIdentity::load(dir.path()).unwrap().unwrap();
        assert_eq!(reloaded.other_ca(), Some(&other));
        identity.clone().with_other_ca(None).save(dir.path()).unwrap();
        assert_eq!(NodeIdentity::load(dir.path()).unwrap().unwrap().other_ca(), None);
        assert_eq!(reloaded.node_id(), identity.node_id());
        assert_eq!(reloaded.ca(), identity.ca());
        assert_eq!(reloaded.derive_secret("x"), identity.derive_secret("x"));
        assert_ne!(reloaded.derive_secret("x"), identity.derive_secret("y"));
    }

    #[test]
    fn retried_join_reuses_key() {
        let dir = tempfile::tempdir().unwrap();

        let first = NodeKey::load_or_generate(dir.path()).unwrap();

        assert_eq!(NodeKey::load_or_generate(dir.path()).unwrap(), first);
        assert!(NodeIdentity::load(dir.path()).unwrap().is_none());
    }

    #[test]
    fn certificate_for_another_key_is_rejected() {
        let (ca, key) = (ca(), NodeKey::generate());
        let chain = ca.sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();

        let result = NodeKey::generate().certify(&chain, SystemTime::now());

        assert!(matches!(result, Err(IdentityError::BadChain(_))));
    }

    #[test]
    fn leaf_from_another_ca_is_rejected() {
        let (ours, foreign, key) = (ca(), ca(), NodeKey::generate());
        let chain = foreign.sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();
        let leaf = chain.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap().to_owned();

        let result = key.certify(&(leaf + &ours.certificate().to_pem()), SystemTime::now());

        assert!(matches!(result, Err(IdentityError::BadChain(_))));
    }

    #[test]
    fn expired_certificate_is_rejected() {
        let (ca, key) = (ca(), NodeKey::generate());
        let long_ago = SystemTime::now() - NODE_CERTIFICATE_VALIDITY - Duration::from_secs(60);
        let chain = ca.sign_node(&key.csr(), key.node_id(), long_ago).unwrap();

        let result = key.certify(&chain, SystemTime::now());

        assert!(matches!(result, Err(IdentityError::BadChain(cause)) if cause.contains("expired")));
    }

    #[test]
    fn renewal_is_due_well_before_expiry() {
        let now = SystemTime::now();

        let identity = identity_issued_at(&ca(), now);

        assert!(identity.renew_after() > now + NODE_CERTIFICATE_VALIDITY / 2);
        assert!(identity.renew_after() < identity.expires_at() - NODE_CERTIFICATE_VALIDITY / 4);
    }

    #[test]
    fn corrupt_key_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        NodeKey::load_or_generate(dir.path()).unwrap();
        write(dir.path(), KEY_FILE, b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n")
            .unwrap();

        let error = NodeKey::load_or_generate(dir.path()).unwrap_err();

        assert!(error.to_string().contains("node.key is damaged"), "{error}");
    }

    #[test]
    fn debug_output_omits_private_key() {
        let identity = identity_issued_at(&ca(), SystemTime::now());

        assert!(format!("{identity:?} {:?}", identity.key()).len() < 200);
    }
}
