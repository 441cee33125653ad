//! Validates user certificates signed by an organization's SSH CA. russh has already verified that the client
//! holds the private key.

use atoll_api::access::SandboxFacts;
use russh::keys::{Certificate, HashAlg, PublicKey};

use crate::refusal::Refusal;

/// Enough for RSA with 8192 bits.
const KEY_BYTES_MAX: usize = 2048;
/// The gateway cannot restrict these features, so it rejects certificates that lack any of them.
const REQUIRED_EXTENSIONS: [&str; 3] = ["permit-agent-forwarding", "permit-port-forwarding", "permit-pty"];

/// Normalizes a CA public key to the canonical form used for comparisons.
pub fn normalize_ca_key(text: &str) -> Option<String> {
    let key = PublicKey::from_openssh(text.trim()).ok()?;
    PublicKey::from(key.key_data().clone()).to_openssh().ok().filter(|key| key.len() <= KEY_BYTES_MAX)
}

/// Validates a certificate and returns its CA. Specific errors are revealed only for certificates from a
/// trusted CA.
pub(crate) fn validate(
    certificate: &Certificate,
    sandbox: &SandboxFacts,
    is_trusted: impl Fn(&str) -> bool,
    now_s: u64,
) -> Result<String, Refusal> {
    let signer = certificate.signature_key();
    let authority = PublicKey::from(signer.clone()).to_openssh().ok().filter(|key| is_trusted(key));
    let authority = authority.ok_or(Refusal::WrongCertificate)?;
    certificate
        .validate_at(now_s, [&signer.fingerprint(HashAlg::Sha256)])
        .map_err(|_| Refusal::WrongCertificate)?;
    let names = [sandbox.sandbox_id.to_string(), sandbox.organization_id.to_string()];
    if !certificate.cert_type().is_user()
        || !certificate.valid_principals().iter().any(|name| names.contains(name))
    {
        return Err(Refusal::WrongPrincipal);
    }
    let permits_all = REQUIRED_EXTENSIONS.iter().all(|permit| certificate.extensions().contains_key(*permit));
    if !permits_all || !certificate.critical_options().is_empty() {
        return Err(Refusal::RestrictedCertificate);
    }
    Ok(authority)
}
