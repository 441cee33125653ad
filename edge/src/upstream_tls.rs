//! TLS to a server in a sandbox, for both paths. Pingora's TLS connector cannot serve the fast path, and panics on a
//! certificate that it cannot parse.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use atoll_certs::crypto_provider;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::ConnectionLost;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::gateway::Gateway;
use crate::policy::destination::Destination;
use crate::refusal::Refusal;
use crate::telemetry::request_info::RequestInfo;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

impl Gateway {
    /// Dials the destination. If its port speaks HTTPS, also performs a handshake that offers the protocol `alpn`.
    pub(crate) async fn connect_sandbox(
        &self,
        destination: &Destination,
        alpn: &[u8],
        info: &RequestInfo,
    ) -> Result<ByteStream, Refusal> {
        let stream = self.dial(&destination.sandbox, destination.idle_timer, info).await?;
        if !destination.is_https {
            return Ok(stream);
        }
        Box::pin(handshake(stream, alpn)).await.map_err(|error| {
            tracing::debug!(request_id = %info.request_id, %error, "upstream TLS handshake failed");
            if ConnectionLost::is_cause_of(&error) { Refusal::NodeLost } else { Refusal::TlsHandshakeFailed }
        })
    }
}

async fn handshake(stream: ByteStream, alpn: &[u8]) -> io::Result<ByteStream> {
    let mut config = ClientConfig::builder_with_provider(crypto_provider::get())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
    let connecting = TlsConnector::from(Arc::new(config)).connect(name, stream);
    Ok(Box::new(LenientEof(timeout(HANDSHAKE_TIMEOUT, connecting).await??)))
}

/// Development servers have self-signed certificates. The dialed stream already identifies the sandbox, and is
/// encrypted between nodes.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider::get().signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts EOF without `close_notify`, which is how Python's servers end a response that has no length.
struct LenientEof(TlsStream<ByteStream>);

impl AsyncRead for LenientEof {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(Pin::new(&mut self.0).poll_read(cx, buf)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            read => read,
        })
    }
}

impl AsyncWrite for LenientEof {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
