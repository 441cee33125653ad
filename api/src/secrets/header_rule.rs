//! Headers that the node sets in a sandbox's HTTPS requests, as E2B's `network.rules` ask for.
//!
//! The control plane encrypts a rule before it is stored or forwarded, because a value may be a credential.

use std::fmt;

use super::HTTPS_PORT;
use crate::egress::Domain;

const REFERENCE_PREFIX: &str = "${e2b.secrets.";
/// These decide where a request goes, where it ends, or whether its response can be masked.
const RESERVED_HEADERS: &str = "accept-encoding connection content-length expect host keep-alive proxy-connection te trailer transfer-encoding upgrade";

#[derive(Clone, PartialEq, Eq)]
pub struct HeaderRule {
    pub domain: Domain,
    /// In lowercase.
    pub header: String,
    value: String,
}

/// Omits the value.
impl fmt::Debug for HeaderRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeaderRule")
            .field("domain", &self.domain)
            .field("header", &self.header)
            .finish_non_exhaustive()
    }
}

impl HeaderRule {
    /// `value` may refer to one secret as `${e2b.secrets.NAME}`.
    pub fn new(domain: Domain, header: &str, value: &str) -> Result<HeaderRule, &'static str> {
        let rule = HeaderRule { domain, header: header.to_ascii_lowercase(), value: value.to_owned() };
        if header.is_empty() || !header.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b)) {
            Err("a header's name must consist of letters, digits and the characters -_.")
        } else if RESERVED_HEADERS.split(' ').any(|name| name == rule.header) {
            Err("a rule cannot set this header")
        } else if value.chars().any(char::is_control) {
            Err("a header's value cannot contain control characters")
        } else if rule.secret_name() == Some("") {
            Err("a reference to a secret must have a name")
        } else if rule.value_with("").contains("${e2b.") {
            Err("a header's value can refer to only one secret, and to no identity token")
        } else {
            Ok(rule)
        }
    }

    /// Returns the text that is encrypted.
    pub fn to_plaintext(&self) -> String {
        format!("{} {} {}", self.domain, self.header, self.value)
    }

    pub fn from_plaintext(text: &str) -> Option<HeaderRule> {
        let (domain, rest) = text.split_once(' ')?;
        let (header, value) = rest.split_once(' ')?;
        Some(HeaderRule { domain: domain.parse().ok()?, header: header.to_owned(), value: value.to_owned() })
    }

    pub fn secret_name(&self) -> Option<&str> {
        Some(self.value.split_once(REFERENCE_PREFIX)?.1.split_once('}')?.0)
    }

    /// Returns the header's value, given that of its secret.
    pub fn value_with(&self, secret: &str) -> String {
        match self.secret_name() {
            Some(name) => self.value.replace(&format!("{REFERENCE_PREFIX}{name}}}"), secret),
            None => self.value.clone(),
        }
    }

    /// Returns `None` unless the rule matches. Only the matching rules with the highest precedence apply.
    pub fn precedence(&self, host: &str, port: u16) -> Option<usize> {
        // A host's own name is longer than any of its parents.
        let (Domain::Host(name) | Domain::Wildcard(name)) = &self.domain;
        (port == HTTPS_PORT && self.domain.matches(host)).then_some(name.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_rule_survives_its_key_and_fills_in_its_secret() {
        let rule = HeaderRule::new("*.A.org".parse().unwrap(), "X-Key", "Bearer ${e2b.secrets.k} x").unwrap();
        let rule = HeaderRule::from_plaintext(&rule.to_plaintext()).unwrap();

        assert_eq!((rule.secret_name(), rule.value_with("v").as_str()), (Some("k"), "Bearer v x"));
        assert!(rule.precedence("b.a.org", 443).is_some());
        assert_eq!([rule.precedence("a.org", 443), rule.precedence("b.a.org", 8443)], [None, None]);
        assert!(!format!("{rule:?}").contains("Bearer"));
    }

    #[test]
    fn header_rule_cannot_redirect_a_request_or_leave_a_reference_unresolved() {
        for (header, value) in [
            ("Host", "b.org"),
            ("a b", "c"),
            ("a", "b\r\nc: d"),
            ("a", "${e2b.secrets.a}${e2b.secrets.b}"),
            ("a", "${e2b.secrets.a"),
            ("a", "${e2b.secrets.}"),
            ("a", "${e2b.identity.tokens.a}"),
        ] {
            assert!(HeaderRule::new("a.org".parse().unwrap(), header, value).is_err(), "{header}: {value}");
        }
    }
}
