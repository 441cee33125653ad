//! The cluster CA, which signs only node certificates and server certificates for public listeners.
//!
//! A node's ID is derived from its public key; see [`node_id_of_spki`]. A node certificate repeats the ID in
//! a URI SAN, so a server certificate from the same CA cannot be used to impersonate a node.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use atoll_api::ids::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
    SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use uuid::Uuid;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509CertificationRequest};

use crate::pem;
use crate::public_tls::{PublicCertificate, PublicName};

/// The TLS server name shared by all mesh endpoints. The certificate's URI SAN identifies the node.
pub const NODE_SERVER_NAME: &str = "node.atoll.internal";
/// Certificates are backdated by this much to tolerate clock skew between nodes.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);
pub const NODE_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(90 * 86_400);
pub const SERVER_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(90 * 86_400);
pub const CA_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(20 * 365 * 86_400);

const NODE_URI_PREFIX: &str = "atoll://node/";

/// The SHA-256 hash of the DER-encoded CA certificate. Join tokens include it to pin the CA.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CaFingerprint(pub [u8; 32]);

impl CaFingerprint {
    pub fn of(certificate: &CertificateDer<'_>) -> CaFingerprint {
        CaFingerprint(Sha256::digest(certificate).into())
    }
}

impl fmt::Display for CaFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for CaFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A CA certificate, key or fingerprint could not be parsed. The operator must check its source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{item} cannot be read: {cause}")]
pub struct ParseCaError {
    pub item: &'static str,
    pub cause: String,
}

/// The CA's public certificate, which every node holds.
#[derive(Clone, PartialEq, Eq)]
pub struct CaCertificate {
    der: CertificateDer<'static>,
}

impl CaCertificate {
    pub fn from_pem(text: &str) -> Result<CaCertificate, ParseCaError> {
        const ITEM: &str = "the cluster's CA certificate";
        let chain =
            pem::decode_certificates(text.as_bytes()).map_err(|cause| ParseCaError { item: ITEM, cause })?;
        let [der] = <[_; 1]>::try_from(chain)
            .map_err(|_| ParseCaError { item: ITEM, cause: "it holds more than one certificate".into() })?;
        CaCertificate::from_der(der)
    }

    pub fn from_der(der: CertificateDer<'static>) -> Result<CaCertificate, ParseCaError> {
        const ITEM: &str = "the cluster's CA certificate";
        let certificate = parse_certificate(&der).map_err(|cause| ParseCaError { item: ITEM, cause })?;
        if !certificate.is_ca() {
            return Err(ParseCaError { item: ITEM, cause: "it is not the certificate of a CA".into() });
        }
        Ok(CaCertificate { der })
    }

    pub fn to_pem(&self) -> String {
        pem::encode_certificate(&self.der)
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    pub fn fingerprint(&self) -> CaFingerprint {
        CaFingerprint::of(&self.der)
    }
}

impl fmt::Debug for CaCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CaCertificate({})", self.fingerprint())
    }
}

/// An error from signing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SignError {
    /// The CSR is malformed, is not for a P-256 key, or has an invalid signature.
    #[error("the certificate request is not acceptable: {0}")]
    BadRequest(String),
    /// The requested node ID does not match the CSR's key.
    #[error("the key of the request is that of node {derived}, not of {requested}")]
    NodeIdMismatch { requested: NodeId, derived: NodeId },
    /// Signing failed for a valid request. This indicates a bug.
    #[error("signing failed: {0}")]
    Failed(String),
}

/// The CA and its private key. The cluster state stores the key only in sealed form.
pub struct ClusterCa {
    certificate: CaCertificate,
    key_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl ClusterCa {
    pub fn generate(cluster_id: Uuid, now: SystemTime) -> ClusterCa {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the system RNG is available");
        let mut params = params_valid_for(CA_CERTIFICATE_VALIDITY, now);
        params.distinguished_name = common_name(&format!("atoll cluster {cluster_id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).expect("these parameters can be signed with a P-256 key");
        ClusterCa::assemble(CaCertificate { der: certificate.der().clone() }, key)
            .expect("a newly generated certificate is valid")
    }

    /// Loads the CA from the output of [`ClusterCa::certificate`] and [`ClusterCa::private_key_pem`]. The key
    /// must match the certificate.
    pub fn from_pem(certificate_pem: &str, private_key_pem: &str) -> Result<ClusterCa, ParseCaError> {
        const ITEM: &str = "the cluster's CA key";
        let malformed = |cause: String| ParseCaError { item: ITEM, cause };
        let certificate = CaCertificate::from_pem(certificate_pem)?;
        let key = KeyPair::from_pkcs8_pem_and_sign_algo(private_key_pem, &PKCS_ECDSA_P256_SHA256)
            .map_err(|e| malformed(e.to_string()))?;
        let parsed = parse_certificate(certificate.der()).map_err(malformed)?;
        if parsed.public_key().raw != key.subject_public_key_info() {
            return Err(malformed("it is not the key of the CA certificate".into()));
        }
        ClusterCa::assemble(certificate, key)
    }

    fn assemble(certificate: CaCertificate, key: KeyPair) -> Result<ClusterCa, ParseCaError> {
        let key_pem = pem::encode_private_key(key.serialized_der());
        let issuer = Issuer::from_ca_cert_der(certificate.der(), key)
            .map_err(|e| ParseCaError { item: "the cluster's CA certificate", cause: e.to_string() })?;
        Ok(ClusterCa { certificate, key_pem, issuer })
    }

    pub fn certificate(&self) -> &CaCertificate {
        &self.certificate
    }

    pub fn fingerprint(&self) -> CaFingerprint {
        self.certificate.fingerprint()
    }

    /// Returns the private key as PKCS#8 PEM. Seal it before it leaves this process.
    pub fn private_key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Issues a node certificate. Only the public key is taken from the CSR; its other fields are ignored.
    /// Returns a PEM chain with the node certificate followed by the CA certificate.
    pub fn sign_node(&self, csr_der: &[u8], node_id: NodeId, now: SystemTime) -> Result<String, SignError> {
        let derived = node_id_of_request(csr_der)?;
        if derived != node_id {
            return Err(SignError::NodeIdMismatch { requested: node_id, derived });
        }
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr_der))
            .map_err(|e| SignError::BadRequest(e.to_string()))?;
        let mut params = leaf_params(
            &format!("atoll node {node_id}"),
            vec![
                SanType::DnsName(NODE_SERVER_NAME.try_into().expect("the name is ASCII")),
                SanType::URI(format!("{NODE_URI_PREFIX}{node_id}").try_into().expect("the URI is ASCII")),
            ],
            NODE_CERTIFICATE_VALIDITY,
            now,
        );
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params
            .signed_by(&request.public_key, &self.issuer)
            .map_err(|e| SignError::Failed(e.to_string()))?;
        // The signer re-encoded the key, and a different encoding would yield a different node ID.
        match node_id_of_certificate(certificate.der()) {
            Ok(signed) if signed == node_id => {}
            other => return Err(SignError::Failed(format!("the certificate names {other:?}"))),
        }
        Ok(pem::encode_certificate(certificate.der()) + &self.certificate.to_pem())
    }

    /// Generates a key and certificate for a node's public TLS listeners. The first name is the common name.
    pub fn sign_server(&self, names: &[PublicName], now: SystemTime) -> Result<PublicCertificate, SignError> {
        let Some(first) = names.first() else {
            return Err(SignError::BadRequest("a server certificate needs a name".into()));
        };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(sign_error)?;
        let mut params =
            leaf_params(&first.to_string(), subject_alt_names(names)?, SERVER_CERTIFICATE_VALIDITY, now);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(sign_error)?;
        Ok(PublicCertificate::from_parts(
            vec![certificate.der().clone(), self.certificate.der().clone()],
            key.serialize_der(),
        ))
    }
}

fn sign_error(error: rcgen::Error) -> SignError {
    SignError::Failed(error.to_string())
}

fn subject_alt_names(names: &[PublicName]) -> Result<Vec<SanType>, SignError> {
    let name = |name: &PublicName| match name {
        PublicName::Ip(ip) => Ok(SanType::IpAddress(*ip)),
        PublicName::Dns(dns) => Ok(SanType::DnsName(dns.as_str().try_into().map_err(sign_error)?)),
    };
    names.iter().map(name).collect()
}

/// Generates a PKCS#8 key and a DER-encoded CSR for an external CA.
pub(crate) fn generate_server_csr(names: &[PublicName]) -> Result<(Vec<u8>, Vec<u8>), SignError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(sign_error)?;
    let mut params = CertificateParams::default();
    // CAs read the names from the SAN extension and reject some subject values.
    params.distinguished_name = DistinguishedName::new();
    params.subject_alt_names = subject_alt_names(names)?;
    let request = params.serialize_request(&key).map_err(sign_error)?;
    Ok((key.serialize_der(), request.der().to_vec()))
}

/// Generates an ACME TLS-ALPN-01 challenge certificate (RFC 8737) and its key.
pub(crate) fn acme_challenge_certificate(
    name: &str,
    digest: &[u8; 32],
) -> Result<(CertificateDer<'static>, Vec<u8>), SignError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(sign_error)?;
    let mut params = CertificateParams::new([name.to_owned()]).map_err(sign_error)?;
    params.custom_extensions = vec![rcgen::CustomExtension::new_acme_identifier(digest)];
    Ok((params.self_signed(&key).map_err(sign_error)?.der().clone(), key.serialize_der()))
}

impl fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterCa({})", self.fingerprint())
    }
}

pub(crate) fn leaf_params(
    name: &str,
    names: Vec<SanType>,
    validity: Duration,
    now: SystemTime,
) -> CertificateParams {
    let mut params = params_valid_for(validity, now);
    params.distinguished_name = common_name(name);
    params.subject_alt_names = names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params
}

fn params_valid_for(validity: Duration, now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = OffsetDateTime::from(now - CLOCK_SKEW_MAX);
    params.not_after = OffsetDateTime::from(now + validity);
    // Renewal reuses the key, so the default serial number would be the same as the old certificate's.
    let mut serial: [u8; 16] = rand::random();
    serial[0] = (serial[0] & 0x7f) | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

pub(crate) fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished_name = DistinguishedName::new();
    // A common name is limited to 64 characters. It is only used for display.
    distinguished_name.push(DnType::CommonName, name.chars().take(64).collect::<String>());
    distinguished_name
}

/// Derives a node ID from a public key: the first eight bytes of the SHA-256 hash of its
/// SubjectPublicKeyInfo, big endian.
pub fn node_id_of_spki(spki_der: &[u8]) -> NodeId {
    let digest = Sha256::digest(spki_der);
    NodeId(u64::from_be_bytes(digest[..8].try_into().expect("a digest has 32 bytes")))
}

/// Derives the node ID from the key in a CSR. Does not verify the CSR's signature; [`ClusterCa::sign_node`]
/// does.
pub fn node_id_of_request(csr_der: &[u8]) -> Result<NodeId, SignError> {
    // The SubjectPublicKeyInfo of an uncompressed P-256 point has a fixed length and prefix.
    const P256_SPKI_BYTES: usize = 91;
    const P256_SPKI_PREFIX: &str = "3059301306072a8648ce3d020106082a8648ce3d03010703420004";
    let (rest, request) = X509CertificationRequest::from_der(csr_der)
        .map_err(|e| SignError::BadRequest(format!("it cannot be parsed: {e}")))?;
    if !rest.is_empty() {
        return Err(SignError::BadRequest("it has trailing bytes".into()));
    }
    let spki = request.certification_request_info.subject_pki.raw;
    if spki.len() != P256_SPKI_BYTES || !hex::encode(spki).starts_with(P256_SPKI_PREFIX) {
        return Err(SignError::BadRequest("its key is not of the curve P-256".into()));
    }
    Ok(node_id_of_spki(spki))
}

/// The certificate is not a node certificate, so the peer that presented it is not a cluster member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotANode {
    #[error("the certificate cannot be parsed: {0}")]
    Malformed(String),
    #[error("the certificate names no node")]
    MissingNodeId,
    #[error("the certificate names node {claimed} and holds the key of node {derived}")]
    KeyMismatch { claimed: NodeId, derived: NodeId },
}

/// Returns the node ID in a certificate. Does not check the issuer, so verify the chain first.
pub fn node_id_of_certificate(certificate: &CertificateDer<'_>) -> Result<NodeId, NotANode> {
    let parsed = parse_certificate(certificate).map_err(NotANode::Malformed)?;
    let names = parsed.subject_alternative_name().map_err(|e| NotANode::Malformed(e.to_string()))?;
    let claimed = names
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(NODE_URI_PREFIX)?.parse::<NodeId>().ok(),
            _ => None,
        })
        .ok_or(NotANode::MissingNodeId)?;
    let derived = node_id_of_spki(parsed.public_key().raw);
    if claimed == derived { Ok(claimed) } else { Err(NotANode::KeyMismatch { claimed, derived }) }
}

/// Returns the start and end of a certificate's validity period.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Result<(SystemTime, SystemTime), String> {
    let parsed = parse_certificate(certificate)?;
    let at = |time: x509_parser::time::ASN1Time| SystemTime::from(time.to_datetime());
    Ok((at(parsed.validity().not_before), at(parsed.validity().not_after)))
}

pub(crate) fn parse_certificate<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    let (rest, certificate) = X509Certificate::from_der(der).map_err(|e| e.to_string())?;
    if rest.is_empty() { Ok(certificate) } else { Err("bytes follow the certificate".into()) }
}

impl FromStr for CaFingerprint {
    type Err = ParseCaError;

    fn from_str(text: &str) -> Result<Self, ParseCaError> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes)
            .map_err(|e| ParseCaError { item: "a CA fingerprint", cause: e.to_string() })?;
        Ok(CaFingerprint(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::NodeKey;

    fn ca() -> ClusterCa {
        ClusterCa::generate(Uuid::from_u128(7), SystemTime::now())
    }

    #[test]
    fn node_id_is_derived_from_key() {
        let key = NodeKey::generate();

        let chain = ca().sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();

        let chain = pem::decode_certificates(chain.as_bytes()).unwrap();
        assert_eq!(chain.len(), 2);
        assert_eq!(node_id_of_certificate(&chain[0]).unwrap(), key.node_id());
        assert_eq!(node_id_of_request(&key.csr()).unwrap(), key.node_id());
    }

    #[test]
    fn csr_with_mismatched_node_id_is_rejected() {
        let key = NodeKey::generate();
        let other = NodeKey::generate().node_id();

        let result = ca().sign_node(&key.csr(), other, SystemTime::now());

        assert_eq!(result, Err(SignError::NodeIdMismatch { requested: other, derived: key.node_id() }));
    }

    #[test]
    fn csr_with_invalid_signature_is_rejected() {
        let key = NodeKey::generate();
        let mut csr = key.csr();
        let last = csr.len() - 1;
        csr[last] ^= 1;

        let result = ca().sign_node(&csr, key.node_id(), SystemTime::now());

        assert!(matches!(result, Err(SignError::BadRequest(_))), "{result:?}");
    }

    #[test]
    fn csr_with_non_p256_key_is_rejected() {
        for algorithm in [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let csr = CertificateParams::default().serialize_request(&key).unwrap();
            let node_id = node_id_of_spki(&key.subject_public_key_info());

            let result = ca().sign_node(csr.der(), node_id, SystemTime::now());

            assert!(matches!(result, Err(SignError::BadRequest(_))), "{result:?}");
        }
    }

    #[test]
    fn malformed_csr_is_rejected() {
        for bytes in [&b""[..], b"\x30", &[0xff; 300]] {
            assert!(ca().sign_node(bytes, NodeId(1), SystemTime::now()).is_err());
        }
    }

    #[test]
    fn csr_extensions_are_ignored() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(vec!["evil.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let csr = params.serialize_request(&key).unwrap();
        let node_id = node_id_of_spki(&key.subject_public_key_info());

        let chain = ca().sign_node(csr.der(), node_id, SystemTime::now()).unwrap();

        let leaf = &pem::decode_certificates(chain.as_bytes()).unwrap()[0];
        let parsed = parse_certificate(leaf).unwrap();
        assert!(!parsed.is_ca());
        assert!(!format!("{:?}", parsed.subject_alternative_name()).contains("evil"));
    }

    #[test]
    fn reissued_certificate_has_new_serial_number() {
        let (ca, key) = (ca(), NodeKey::generate());
        let serial = || {
            let chain = ca.sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();
            let leaf = pem::decode_certificates(chain.as_bytes()).unwrap().remove(0);
            parse_certificate(&leaf).unwrap().raw_serial().to_vec()
        };

        assert_ne!(serial(), serial());
    }

    #[test]
    fn ca_round_trips_through_pem() {
        let ca = ca();

        let reloaded = ClusterCa::from_pem(&ca.certificate().to_pem(), ca.private_key_pem()).unwrap();

        assert_eq!(reloaded.fingerprint(), ca.fingerprint());
        assert_eq!(ca.fingerprint().to_string().parse(), Ok(ca.fingerprint()));
        let key = NodeKey::generate();
        let chain = reloaded.sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();
        key.certify(&chain, SystemTime::now()).unwrap();
    }

    #[test]
    fn mismatched_ca_key_is_rejected() {
        let result = ClusterCa::from_pem(&ca().certificate().to_pem(), ca().private_key_pem());

        assert_eq!(result.unwrap_err().cause, "it is not the key of the CA certificate");
    }

    #[test]
    fn leaf_certificate_is_rejected_as_ca() {
        let key = NodeKey::generate();
        let chain = ca().sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();
        let leaf = pem::decode_certificates(chain.as_bytes()).unwrap().remove(0);

        assert!(CaCertificate::from_der(leaf).is_err());
        assert!(CaCertificate::from_pem(&chain).is_err());
    }

    #[test]
    fn server_certificate_has_no_node_id() {
        let certificate = ca().sign_server(&["localhost".parse().unwrap()], SystemTime::now()).unwrap();

        assert_eq!(node_id_of_certificate(&certificate.chain()[0]), Err(NotANode::MissingNodeId));
    }
}
