//! Certificates of users, which an organization's own authority has signed. That the client has the certificate's key, russh has checked.

use atoll_api::access::SandboxFacts;
use russh::keys::{Certificate, HashAlg, PublicKey};

use crate::refusal::Refusal;

/// Enough for RSA with 8192 bits.
const KEY_BYTES_MAX: usize = 2048;
/// A login may do all of this, so a certificate that forbids any of it opens nothing.
const PERMITS: [&str; 3] = ["permit-agent-forwarding", "permit-port-forwarding", "permit-pty"];

/// A public key in the one form in which authorities are compared.
pub fn authority(text: &str) -> Option<String> {
    let key = PublicKey::from_openssh(text.trim()).ok()?;
    PublicKey::from(key.key_data().clone()).to_openssh().ok().filter(|key| key.len() <= KEY_BYTES_MAX)
}

/// Returns the certificate's authority. Only who has one of a trusted authority learns what is wrong with it.
pub(crate) fn judge(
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
    let permits_all = PERMITS.iter().all(|permit| certificate.extensions().contains_key(*permit));
    if !permits_all || !certificate.critical_options().is_empty() {
        return Err(Refusal::RestrictedCertificate);
    }
    Ok(authority)
}
