//! The cryptography behind all TLS and QUIC connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the provider, for a configuration that names one.
pub fn get() -> Arc<CryptoProvider> {
    Arc::new(ring())
}

/// Makes the provider the process's default, which libraries such as reqwest use. Later calls have no effect.
pub fn install() {
    let _ = ring().install_default();
}

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but the alternative, aws-lc-rs, is a large C build"
)]
fn ring() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
