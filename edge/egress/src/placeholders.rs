//! Substitutes secret values for their placeholders.

use std::fmt::Write as _;

use atoll_api::percent;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderName};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Request, Uri};

use crate::Secret;
use crate::body::Rewrite;
use crate::needles::Needles;

/// How a value is escaped for its context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Escaping {
    Plain,
    /// JSON string escaping.
    Json,
    /// Percent-encoding, for URLs and forms.
    Url,
}

impl Escaping {
    pub(crate) fn for_body(headers: &HeaderMap) -> Escaping {
        let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let media_type = media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        match media_type.as_str() {
            "application/x-www-form-urlencoded" => Escaping::Url,
            json if json.ends_with("/json") || json.ends_with("+json") => Escaping::Json,
            _ => Escaping::Plain,
        }
    }

    pub(crate) fn escape(self, value: &str) -> String {
        match self {
            Escaping::Plain => value.to_owned(),
            Escaping::Json => escape_json(value),
            Escaping::Url => percent::encode_except(value.as_bytes(), b":"),
        }
    }
}

fn escape_json(value: &str) -> String {
    let mut escaped = String::with_capacity(value.len());
    for char in value.chars() {
        let added = match char {
            '"' | '\\' => write!(escaped, "\\{char}"),
            '\0'..='\x1f' => write!(escaped, "\\u{:04x}", u32::from(char)),
            char => write!(escaped, "{char}"),
        };
        added.expect("writing to a string cannot fail");
    }
    escaped
}

/// The secret is not a valid header value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidHeader {
    pub(crate) header: HeaderName,
}

/// Substitutes secrets in `headers`, and returns `None` if there were no placeholders. Otherwise returns the
/// base64-encoded credentials it produced, which must also be masked in the response.
pub(crate) fn substitute_headers(
    headers: &mut HeaderMap,
    secrets: &[Secret],
) -> Result<Option<Vec<Vec<u8>>>, InvalidHeader> {
    let (mut substituted, mut encoded_values) = (false, Vec::new());
    for (name, value) in headers.iter_mut() {
        let new = match basic_credentials(value.as_bytes()) {
            Some(credentials) => substitute(&credentials, secrets, Escaping::Plain).map(|credentials| {
                let encoded = STANDARD.encode(credentials);
                encoded_values.push(encoded.clone().into_bytes());
                format!("Basic {encoded}").into_bytes()
            }),
            None => substitute(value.as_bytes(), secrets, Escaping::Plain),
        };
        if let Some(new) = new {
            let mut new =
                HeaderValue::from_bytes(&new).map_err(|_| InvalidHeader { header: name.clone() })?;
            new.set_sensitive(true);
            (*value, substituted) = (new, true);
        }
    }
    Ok(substituted.then_some(encoded_values))
}

/// Sets the headers of the secrets' rules. Returns whether one of them holds a secret's value.
pub(crate) fn set_rule_headers(headers: &mut HeaderMap, secrets: &[Secret]) -> Result<bool, InvalidHeader> {
    let mut has_secret = false;
    for secret in secrets {
        let Some(rule) = &secret.rule else { continue };
        let Ok(header) = HeaderName::from_bytes(rule.header.as_bytes()) else { continue };
        let Ok(mut value) = HeaderValue::from_bytes(rule.value_with(&secret.value).as_bytes()) else {
            return Err(InvalidHeader { header });
        };
        value.set_sensitive(true);
        headers.insert(header, value);
        has_secret |= rule.secret_name().is_some();
    }
    Ok(has_secret)
}

/// Returns whether the secret would be substituted in the request's headers or URI.
pub(crate) fn has_placeholder<B>(request: &Request<B>, secret: &Secret) -> bool {
    let is_in = |text: &[u8]| memchr::memmem::find(text, secret.placeholder.as_bytes()).is_some();
    let mut values = request.headers().values().map(HeaderValue::as_bytes);
    values.any(|value| is_in(basic_credentials(value).as_deref().unwrap_or(value)))
        || secret.everywhere && is_in(request.uri().to_string().as_bytes())
}

/// Decodes HTTP Basic credentials, as sent by `curl -u` and git.
fn basic_credentials(value: &[u8]) -> Option<Vec<u8>> {
    let (scheme, encoded) = value.split_at_checked(6)?;
    let encoded = encoded.trim_ascii();
    let decoded = || STANDARD.decode(encoded).or_else(|_| STANDARD_NO_PAD.decode(encoded)).ok();
    scheme.eq_ignore_ascii_case(b"basic ").then(decoded)?
}

/// Substitutes secrets in the path and query. Returns whether the URI changed.
pub(crate) fn substitute_uri(uri: &mut Uri, secrets: &[Secret]) -> bool {
    let Some(path) = uri.path_and_query() else { return false };
    let Some(substituted) = substitute(path.as_str().as_bytes(), secrets, Escaping::Url) else {
        return false;
    };
    let Ok(substituted) = PathAndQuery::try_from(substituted) else { return false };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(substituted);
    let new = Uri::from_parts(parts);
    new.map(|new| *uri = new).is_ok()
}

/// Substitutes secrets in `text`. Returns `None` if it has no placeholders.
fn substitute(text: &[u8], secrets: &[Secret], escaping: Escaping) -> Option<Vec<u8>> {
    let mut stream = Substituter::new(secrets, escaping);
    let found = stream.placeholders.find(text);
    (!found.is_empty()).then(|| {
        let mut substituted = stream.feed(Bytes::copy_from_slice(text)).to_vec();
        substituted.extend(stream.finish());
        substituted
    })
}

pub(crate) struct Substituter {
    placeholders: Needles,
    values: Vec<String>,
    buffered: BytesMut,
}

impl Substituter {
    pub(crate) fn new(secrets: &[Secret], escaping: Escaping) -> Substituter {
        Substituter {
            placeholders: Needles::new(secrets.iter().map(|secret| secret.placeholder.clone().into_bytes())),
            values: secrets.iter().map(|secret| escaping.escape(&secret.value)).collect(),
            buffered: BytesMut::new(),
        }
    }
}

impl Rewrite for Substituter {
    fn feed(&mut self, chunk: Bytes) -> Bytes {
        let bytes = match self.buffered.is_empty() {
            true => chunk,
            false => {
                let mut bytes = std::mem::take(&mut self.buffered);
                bytes.extend_from_slice(&chunk);
                bytes.freeze()
            }
        };
        let emit_len = bytes.len() - self.placeholders.partial_match_len(&bytes);
        let found = self.placeholders.find(&bytes);
        if found.is_empty() && emit_len == bytes.len() {
            return bytes;
        }
        let (mut substituted, mut from) = (BytesMut::with_capacity(bytes.len()), 0);
        // Skip a match that overlaps the one just replaced.
        for found in found {
            if found.range.start < from {
                continue;
            }
            substituted.extend_from_slice(&bytes[from..found.range.start]);
            substituted.extend_from_slice(self.values[found.needle].as_bytes());
            from = found.range.end;
        }
        let emit_len = emit_len.max(from);
        substituted.extend_from_slice(&bytes[from..emit_len]);
        self.buffered = BytesMut::from(&bytes[emit_len..]);
        substituted.freeze()
    }

    fn finish(&mut self) -> Bytes {
        std::mem::take(&mut self.buffered).freeze()
    }

    fn buffered_bytes(&self) -> Option<u64> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(value: &str) -> Secret {
        Secret {
            placeholder: "dtn_secret_1".into(),
            value: value.into(),
            hosts: Vec::new(),
            everywhere: true,
            rule: None,
        }
    }

    fn headers(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn substitutes_in_headers_and_basic_credentials() {
        let mut plain = headers(http::header::AUTHORIZATION, "Bearer dtn_secret_1");
        assert_eq!(substitute_headers(&mut plain, &[secret("s3cret")]), Ok(Some(vec![])));
        assert_eq!(plain["authorization"], "Bearer s3cret");

        let input = format!("basic {}", STANDARD.encode("me:dtn_secret_1"));
        let mut basic = headers(http::header::AUTHORIZATION, &input);
        let expected = STANDARD.encode("me:s3cret");
        assert_eq!(
            substitute_headers(&mut basic, &[secret("s3cret")]),
            Ok(Some(vec![expected.clone().into_bytes()]))
        );
        assert_eq!(basic["authorization"], format!("Basic {expected}"));

        let mut other = headers(http::header::ACCEPT, "dtn_secret_2");
        assert_eq!(substitute_headers(&mut other, &[secret("s3cret")]), Ok(None));
        assert_eq!(other["accept"], "dtn_secret_2");
    }

    #[test]
    fn invalid_header_value_is_rejected() {
        let mut headers = headers(http::header::AUTHORIZATION, "dtn_secret_1");
        let result = substitute_headers(&mut headers, &[secret("a\r\nHost: other")]);
        assert_eq!(result, Err(InvalidHeader { header: http::header::AUTHORIZATION }));
    }

    #[test]
    fn value_is_escaped_for_its_context() {
        let value = "a\"\\\n&é:";
        assert_eq!(Escaping::Json.escape(value), "a\\\"\\\\\\u000a&é:");
        assert_eq!(Escaping::Url.escape(value), "a%22%5C%0A%26%C3%A9:");
        let mut uri: Uri = "/bot.dtn_secret_1/send?key=dtn_secret_1&x=1".parse().unwrap();
        assert!(substitute_uri(&mut uri, &[secret("1:a&b")]));
        assert_eq!(uri, "/bot.1:a%26b/send?key=1:a%26b&x=1");
        for (media_type, escaping) in [
            ("application/json; charset=utf-8", Escaping::Json),
            ("application/vnd.api+json", Escaping::Json),
            ("application/x-www-form-urlencoded", Escaping::Url),
            ("text/plain", Escaping::Plain),
        ] {
            assert_eq!(Escaping::for_body(&headers(CONTENT_TYPE, media_type)), escaping, "{media_type}");
        }
    }

    #[test]
    fn only_first_overlapping_placeholder_is_replaced() {
        let secret = |placeholder: &str| Secret { placeholder: placeholder.into(), ..secret("value") };
        let secrets = [secret("dtn_secret_d"), secret("dtn_secret_1")];
        assert_eq!(
            substitute(b"dtn_secret_dtn_secret_1", &secrets, Escaping::Plain).unwrap(),
            b"valuetn_secret_1"
        );
    }

    #[test]
    fn placeholder_split_across_chunks_is_replaced() {
        let mut stream = Substituter::new(&[secret("value")], Escaping::Plain);
        let mut out: Vec<u8> = Vec::new();
        for chunk in ["a dtn_sec", "ret_1 b dtn_", "secret_2 dtn"] {
            out.extend(stream.feed(Bytes::from_static(chunk.as_bytes())));
        }
        out.extend(stream.finish());
        assert_eq!(out, b"a value b dtn_secret_2 dtn");
    }
}
