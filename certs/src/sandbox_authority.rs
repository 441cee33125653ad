//! The per-sandbox CA, which lets the node intercept the sandbox's TLS traffic to the hosts of its secrets.
//!
//! The CA is derived from a seed in the cluster state, so it is byte-for-byte identical on every node and is
//! never stored.

use std::time::{Duration, SystemTime};

use atoll_api::ids::SandboxId;
use p256::ecdsa::signature::Signer;
use p256::ecdsa::{Signature, SigningKey};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
};
use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

use crate::ca::{SignError, common_name, leaf_params};
use crate::pem;
use crate::public_tls::PublicCertificate;
use crate::seal::ClusterSecret;

/// The CA's common name, which appears in trust stores and TLS errors. OpenSSL's hashed file name depends on
/// it (see the daemon's `trust` module).
pub const SANDBOX_AUTHORITY_NAME: &str = "Atoll sandbox secrets";
/// Leaf certificates are issued on demand for the hosts that the sandbox connects to.
const LEAF_VALIDITY: Duration = Duration::from_secs(7 * 86_400);
/// The validity period is fixed at 2020 to 2049 to keep the certificate deterministic.
const NOT_BEFORE_UNIX_S: i64 = 1_577_836_800;
const NOT_AFTER_UNIX_S: i64 = 2_493_072_000;

pub struct SandboxAuthority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, DerivedKey>,
}

impl SandboxAuthority {
    /// Derives the sandbox's CA, using `secret` as the seed.
    pub fn derive(secret: &ClusterSecret, sandbox_id: SandboxId) -> SandboxAuthority {
        let key = DerivedKey::derive(secret, sandbox_id);
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(SANDBOX_AUTHORITY_NAME);
        params.not_before = from_unix_seconds(NOT_BEFORE_UNIX_S);
        params.not_after = from_unix_seconds(NOT_AFTER_UNIX_S);
        let digest = Sha256::digest(&key.public);
        let mut serial: [u8; 16] = digest[..16].try_into().expect("a digest has 32 bytes");
        serial[0] = (serial[0] & 0x7f) | 0x40;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).expect("these parameters can be signed with a P-256 key");
        SandboxAuthority { certificate: certificate.der().clone(), issuer: Issuer::new(params, key) }
    }

    pub fn certificate_pem(&self) -> String {
        pem::encode_certificate(&self.certificate)
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Issues the certificate that this node presents to the sandbox on behalf of `host`.
    pub fn sign(&self, host: &str, now: SystemTime) -> Result<PublicCertificate, SignError> {
        let failed = |error: rcgen::Error| SignError::Failed(error.to_string());
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let name = SanType::DnsName(host.try_into().map_err(failed)?);
        let mut params = leaf_params(host, vec![name], LEAF_VALIDITY, now);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok(PublicCertificate::from_parts(vec![certificate.der().clone()], key.serialize_der()))
    }
}

/// A signing key with deterministic signatures, which ring does not provide.
struct DerivedKey {
    key: SigningKey,
    public: Vec<u8>,
}

impl DerivedKey {
    fn derive(secret: &ClusterSecret, sandbox_id: SandboxId) -> DerivedKey {
        // About one in 2³² candidates is not a valid P-256 key, so retry with a counter.
        let attempts =
            (0u32..).map(|n| secret.derive(&format!("certificate authority {n} of sandbox {sandbox_id}")));
        let key = attempts.filter_map(|bytes| SigningKey::from_slice(&bytes).ok()).next();
        let key = key.expect("the counter is unbounded");
        let public = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
        DerivedKey { key, public }
    }
}

impl PublicKeyData for DerivedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for DerivedKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: Signature = self.key.try_sign(message).map_err(|_| rcgen::Error::RingUnspecified)?;
        Ok(signature.to_der().as_bytes().to_vec())
    }
}

fn from_unix_seconds(unix_s: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(unix_s).expect("the timestamp is in range")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use atoll_api::ids::RegionOrdinal;
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls_pki_types::UnixTime;

    use super::*;

    fn sandbox(number: u8) -> SandboxId {
        SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14])
    }

    #[test]
    fn ca_is_deterministic_and_unique_per_sandbox() {
        let secret = ClusterSecret::from_bytes([7; 32]);
        let one = SandboxAuthority::derive(&secret, sandbox(1));

        assert_eq!(one.certificate_pem(), SandboxAuthority::derive(&secret, sandbox(1)).certificate_pem());
        assert_ne!(one.certificate_pem(), SandboxAuthority::derive(&secret, sandbox(2)).certificate_pem());
        let other = ClusterSecret::from_bytes([8; 32]);
        assert_ne!(one.certificate_pem(), SandboxAuthority::derive(&other, sandbox(1)).certificate_pem());
    }

    #[test]
    fn leaf_is_valid_only_for_its_sandbox_and_host() {
        let secret = ClusterSecret::generate();
        let (one, other) =
            (SandboxAuthority::derive(&secret, sandbox(1)), SandboxAuthority::derive(&secret, sandbox(2)));
        let verifies = |root: &SandboxAuthority, host: &str| {
            let mut roots = RootCertStore::empty();
            roots.add(root.certificate().clone()).unwrap();
            let provider = crate::crypto_provider::get();
            let verifier =
                WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
            let leaf = one.sign("api.example.org", SystemTime::now()).unwrap();
            let name = host.to_owned().try_into().unwrap();
            verifier.verify_server_cert(&leaf.chain()[0], &[], &name, &[], UnixTime::now()).is_ok()
        };

        assert!(verifies(&one, "api.example.org"));
        assert!(!verifies(&one, "example.org") && !verifies(&other, "api.example.org"));
    }
}
