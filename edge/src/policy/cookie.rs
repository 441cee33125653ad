//! The session cookie that a browser receives after opening a preview with a query token or a signed link.
//!
//! The name is `daytona-sandbox-auth-{sandbox id or signed token}`, as in the host label. The value is
//! `{sandbox id}.{port}.{expiry, Unix seconds}.{base64url HMAC-SHA-256}.{source}`. The MAC also covers the label,
//! so a value is valid for one label, sandbox and port. Every request checks the source again, so the cookie ends
//! with it. It is stateless, so all nodes must share the key.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox_token::SandboxToken;
use atoll_api::tokens::SignedPreviewToken;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::message::fields::{Fields, Name};
use crate::policy::warning;

pub const PREFIX: &str = "daytona-sandbox-auth-";
pub const MAX_AGE_S: u64 = 3600;

/// The cookie signing key, shared by all nodes.
#[derive(Clone)]
pub struct CookieKey([u8; 32]);

impl CookieKey {
    pub fn new(key: [u8; 32]) -> CookieKey {
        CookieKey(key)
    }

    fn mac(&self, label: &str, claim: &Claim) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes a key of any length");
        mac.update(b"atoll preview cookie 1\0");
        mac.update(
            format!("{label}\0{}\0{}\0{}", claim.sandbox_id, claim.port, claim.expires_at_s).as_bytes(),
        );
        mac.update(claim.source.suffix().as_bytes());
        mac
    }

    fn scope_mac(&self, scope: &str) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes a key of any length");
        mac.update(b"atoll preview page 1\0");
        mac.update(scope.as_bytes());
        mac
    }

    /// Signs the scope of an accepted [`warning`] page.
    pub fn sign_scope(&self, scope: &str) -> String {
        URL_SAFE_NO_PAD.encode(self.scope_mac(scope).finalize().into_bytes())
    }

    pub fn verify_scope(&self, scope: &str, signature: &str) -> bool {
        let signature = URL_SAFE_NO_PAD.decode(signature).unwrap_or_default();
        self.scope_mac(scope).verify_slice(&signature).is_ok()
    }
}

impl std::fmt::Debug for CookieKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CookieKey(…)")
    }
}

/// The contents of a valid cookie.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub expires_at_s: u64,
    pub source: Source,
}

/// The credential that was exchanged for a cookie.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A token that is narrowed to the cookie's port.
    Token(SandboxToken),
    SignedUrl(SignedPreviewToken),
    /// A legacy preview token, or any credential before the cluster is upgraded.
    Legacy,
}

impl Source {
    fn suffix(&self) -> String {
        match self {
            Source::Token(token) => format!(".{}", token.reveal()),
            Source::SignedUrl(token) => format!(".{}", token.reveal()),
            Source::Legacy => String::new(),
        }
    }

    fn parse(text: Option<&str>) -> Option<Source> {
        let Some(text) = text else { return Some(Source::Legacy) };
        text.parse().map(Source::Token).or_else(|_| text.parse().map(Source::SignedUrl)).ok()
    }
}

impl Claim {
    pub fn issued_at_ms(&self) -> u64 {
        self.expires_at_s.saturating_sub(MAX_AGE_S).saturating_mul(1000)
    }
}

/// How the client is connected. Cookies that are issued over TLS are never sent over plain HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Tls,
}

impl Transport {
    pub fn scheme(self) -> &'static str {
        match self {
            Transport::Plain => "http",
            Transport::Tls => "https",
        }
    }
}

/// Returns the `Set-Cookie` value for `claim`.
pub fn issue(key: &CookieKey, label: &str, claim: &Claim, transport: Transport) -> String {
    let signature = URL_SAFE_NO_PAD.encode(key.mac(label, claim).finalize().into_bytes());
    let secure = match transport {
        Transport::Plain => "",
        Transport::Tls => "; Secure",
    };
    let Claim { sandbox_id, port, expires_at_s, source } = claim;
    let source = source.suffix();
    format!(
        "{PREFIX}{label}={sandbox_id}.{port}.{expires_at_s}.{signature}{source}; Path=/; Max-Age={MAX_AGE_S}; HttpOnly; SameSite=Lax{secure}"
    )
}

/// Returns the claim in the client's cookie for this label and port, if it is validly signed and unexpired.
pub fn find_valid(key: &CookieKey, fields: &Fields, label: &str, port: u16, now_s: u64) -> Option<Claim> {
    let name = format!("{PREFIX}{label}");
    cookies(fields)
        .filter_map(|cookie| std::str::from_utf8(cookie).ok()?.trim().split_once('='))
        .filter(|(found, _)| *found == name)
        .find_map(|(_, value)| verify(key, label, value))
        .filter(|claim| claim.port == port && now_s < claim.expires_at_s)
}

fn verify(key: &CookieKey, label: &str, value: &str) -> Option<Claim> {
    let mut parts = value.splitn(5, '.');
    let sandbox_id = parts.next()?.parse().ok()?;
    let port = parts.next()?.parse().ok()?;
    let expires_at_s = parts.next()?.parse().ok()?;
    let signature = URL_SAFE_NO_PAD.decode(parts.next()?).ok()?;
    let claim = Claim { sandbox_id, port, expires_at_s, source: Source::parse(parts.next())? };
    key.mac(label, &claim).verify_slice(&signature).is_ok().then_some(claim)
}

/// Returns the `Cookie` header without the edge's cookies, or `None` if no cookies remain.
pub fn strip_edge_cookies(fields: &Fields) -> Option<Vec<u8>> {
    let retained: Vec<&[u8]> = cookies(fields)
        .map(<[u8]>::trim_ascii)
        .filter(|cookie| !cookie.is_empty() && !is_edge_cookie(cookie))
        .collect();
    (!retained.is_empty()).then(|| retained.join(b"; ".as_slice()))
}

fn is_edge_cookie(cookie: &[u8]) -> bool {
    // Servers differ in how they treat quotes and case in names, so match all such variants.
    let name = cookie.split(|b| *b == b'=').next().unwrap_or_default();
    let name: Vec<u8> = name.iter().filter(|b| !b.is_ascii_whitespace() && **b != b'"').copied().collect();
    name.get(..PREFIX.len()).is_some_and(|head| head.eq_ignore_ascii_case(PREFIX.as_bytes()))
        || name.eq_ignore_ascii_case(warning::ACCEPTED_COOKIE.as_bytes())
}

fn cookies(fields: &Fields) -> impl Iterator<Item = &[u8]> {
    fields.all(Name::Cookie).flat_map(|value| value.split(|b| *b == b';'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_api::ids::RegionOrdinal;

    const NOW_S: u64 = 1_000;

    fn claim(port: u16) -> Claim {
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        let source = Source::Token("sbx_a.bc".parse().unwrap());
        Claim { sandbox_id, port, expires_at_s: NOW_S + MAX_AGE_S, source }
    }

    fn key() -> CookieKey {
        CookieKey::new([7; 32])
    }

    fn headers(values: &[&str]) -> Fields {
        Fields::from_pairs(&values.iter().map(|value| ("cookie", *value)).collect::<Vec<_>>())
    }

    fn pair(label: &str, port: u16) -> String {
        issue(&key(), label, &claim(port), Transport::Plain).split(';').next().unwrap().to_owned()
    }

    #[test]
    fn cookie_is_valid_until_expiry() {
        let headers = headers(&[&format!("a=b; {}", pair("l", 80)), "c=d"]);

        assert_eq!(find_valid(&key(), &headers, "l", 80, NOW_S), Some(claim(80)));
        assert_eq!(find_valid(&key(), &headers, "l", 80, NOW_S + MAX_AGE_S), None);
    }

    #[test]
    fn cookie_is_bound_to_label_port_and_key() {
        let headers = headers(&[&pair("l", 80)]);
        let renamed = self::headers(&[&pair("l", 80).replace("auth-l", "auth-m")]);

        assert_eq!(find_valid(&key(), &headers, "l", 81, NOW_S), None);
        assert_eq!(find_valid(&key(), &headers, "m", 80, NOW_S), None);
        assert_eq!(find_valid(&key(), &renamed, "m", 80, NOW_S), None);
        assert_eq!(find_valid(&CookieKey::new([8; 32]), &headers, "l", 80, NOW_S), None);
    }

    #[test]
    fn tampered_cookie_is_rejected() {
        let good = pair("l", 80);
        for bad in [
            good.replace(".80.", ".81."),
            good.replace(".sbx_a.bc", ""),
            good[..good.len() - 1].to_owned(),
            format!("{PREFIX}l="),
            "x".into(),
        ] {
            assert_eq!(find_valid(&key(), &headers(&[&bad]), "l", 80, NOW_S), None, "{bad}");
        }
    }

    #[test]
    fn forged_cookie_does_not_shadow_valid_cookie() {
        let headers = headers(&[&format!("{PREFIX}l=forged; {}", pair("l", 80))]);

        assert!(find_valid(&key(), &headers, "l", 80, NOW_S).is_some());
    }

    #[test]
    fn only_edge_cookies_are_stripped() {
        for (input, expected) in [
            (vec!["a=b; daytona-sandbox-auth-x=1; c=d"], Some("a=b; c=d")),
            (vec!["daytona-sandbox-auth-x=1; daytona-preview-page-accepted=true"], None),
            (vec!["a=b", "Daytona-Sandbox-Auth-y=2;c=\"d e\""], Some("a=b; c=\"d e\"")),
            (vec!["\"daytona-sandbox-auth-x\"=1; =; e"], Some("=; e")),
            (vec![], None),
        ] {
            let got = strip_edge_cookies(&headers(&input));
            assert_eq!(got.as_deref(), expected.map(str::as_bytes), "{input:?}");
        }
    }

    #[test]
    fn cookie_has_security_attributes() {
        let plain = issue(&key(), "l", &claim(80), Transport::Plain);
        let tls = issue(&key(), "l", &claim(80), Transport::Tls);

        assert!(plain.ends_with("; Path=/; Max-Age=3600; HttpOnly; SameSite=Lax"), "{plain}");
        assert!(tls.ends_with("; Secure"), "{tls}");
    }
}
