//! Mutual TLS 1.3 between nodes, using certificates from the cluster CA. Session resumption is disabled
//! because it would skip the certificate and membership checks.
//!
//! A joining node is the one exception: it has no certificate yet and trusts the CA that its token pins.

use std::sync::Arc;

use atoll_api::ids::NodeId;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::ca::{CaCertificate, CaFingerprint, node_id_of_certificate};
use crate::crypto_provider;
use crate::identity::NodeIdentity;

/// rustls never reports this error itself, so its alert identifies a pin mismatch.
const PIN_MISMATCH: CertificateError = CertificateError::ApplicationVerificationFailure;

/// The node's certificate or CA is unusable. The operator must check the data directory.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TlsError {
    #[error("the cluster's CA certificate cannot be used: {0}")]
    Ca(String),
    #[error("the certificate cannot be used: {0}")]
    Certificate(String),
}

/// The peer has an unexpected identity. Shown to the operator as the cause of a failed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WrongPeer {
    #[error("the peer is node {found}, not node {expected}")]
    OtherNode { expected: NodeId, found: NodeId },
    #[error("the peer's certificate is not a node's")]
    NotANode,
}

/// Builds the server config. Client certificates are optional, but a peer without one may only join.
pub fn mesh_server_config(identity: &NodeIdentity, alpn: &[&[u8]]) -> Result<ServerConfig, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(
        root_store(identity.trusted_cas())?,
        crypto_provider::get(),
    )
    .allow_unauthenticated()
    .build()
    .map_err(|e| TlsError::Ca(e.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(crypto_provider::get())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain().to_vec(), identity.private_key())
        .map_err(|e| TlsError::Certificate(e.to_string()))?;
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

/// Builds a client config that accepts only the node `peer`.
pub fn mesh_client_config(
    identity: &NodeIdentity,
    peer: NodeId,
    alpn: &[u8],
) -> Result<ClientConfig, TlsError> {
    let verifier = NodeVerifier { inner: server_verifier(identity.trusted_cas())?, expected: peer };
    let config = client_builder(Arc::new(verifier))
        .with_client_auth_cert(identity.chain().to_vec(), identity.private_key())
        .map_err(|e| TlsError::Certificate(e.to_string()))?;
    Ok(without_resumption(config, alpn))
}

/// Builds a client config for joining. It accepts any node under the pinned CA and sends no client
/// certificate.
pub fn join_client_config(pinned: CaFingerprint, alpn: &[u8]) -> ClientConfig {
    let config = client_builder(Arc::new(PinnedCaVerifier { pinned })).with_no_client_auth();
    without_resumption(config, alpn)
}

/// Returns the TLS alert with which a joining node ends the handshake if the peer lacks the pinned CA.
pub fn pin_mismatch_alert() -> u8 {
    AlertDescription::from(PIN_MISMATCH).into()
}

/// Returns the peer's node ID from a chain that TLS has already verified.
pub fn peer_node(chain: &[CertificateDer<'_>]) -> Result<NodeId, WrongPeer> {
    let leaf = chain.first().ok_or(WrongPeer::NotANode)?;
    node_id_of_certificate(leaf).map_err(|_| WrongPeer::NotANode)
}

pub(crate) fn server_verifier<'a>(
    cas: impl IntoIterator<Item = &'a CaCertificate>,
) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    WebPkiServerVerifier::builder_with_provider(root_store(cas)?, crypto_provider::get())
        .build()
        .map_err(|e| TlsError::Ca(e.to_string()))
}

fn root_store<'a>(cas: impl IntoIterator<Item = &'a CaCertificate>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for ca in cas {
        roots.add(ca.der().clone()).map_err(|e| TlsError::Ca(e.to_string()))?;
    }
    Ok(Arc::new(roots))
}

fn client_builder(
    verifier: Arc<dyn ServerCertVerifier>,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(crypto_provider::get())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
}

fn without_resumption(mut config: ClientConfig, alpn: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_early_data = false;
    config
}

fn reject(cause: WrongPeer) -> rustls::Error {
    // Operators read this message, and `CertificateError::Other` would print the cause in `Debug` format.
    rustls::Error::General(cause.to_string())
}

/// Verifies the chain against the cluster CA, then checks that the peer is the dialed node.
#[derive(Debug)]
struct NodeVerifier {
    inner: Arc<WebPkiServerVerifier>,
    expected: NodeId,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified =
            self.inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        match node_id_of_certificate(end_entity) {
            Ok(found) if found == self.expected => Ok(verified),
            Ok(found) => Err(reject(WrongPeer::OtherNode { expected: self.expected, found })),
            Err(_) => Err(reject(WrongPeer::NotANode)),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("nodes speak TLS 1.3 only".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Finds the pinned CA in the peer's chain and verifies the peer against it.
#[derive(Debug)]
struct PinnedCaVerifier {
    pinned: CaFingerprint,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let other_cluster = || rustls::Error::InvalidCertificate(PIN_MISMATCH);
        let ca = intermediates
            .iter()
            .find(|certificate| CaFingerprint::of(certificate) == self.pinned)
            .ok_or_else(other_cluster)?;
        let ca = CaCertificate::from_der(ca.clone().into_owned()).map_err(|_| other_cluster())?;
        let verified = server_verifier([&ca]).map_err(|_| other_cluster())?.verify_server_cert(
            end_entity,
            &[],
            server_name,
            ocsp_response,
            now,
        )?;
        node_id_of_certificate(end_entity).map_err(|_| reject(WrongPeer::NotANode))?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("nodes speak TLS 1.3 only".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &crypto_provider::get().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider::get().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
#[path = "tls_tests.rs"]
mod tests;
