//! Substitutes secret values for their placeholders.

use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderName};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Uri};

use crate::Secret;
use crate::body::Rewrite;
use crate::needles::Needles;

/// How a value is escaped for its context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    /// JSON string escaping.
    Json,
    /// Percent-encoding, for URLs and forms.
    Url,
}

impl Form {
    pub(crate) fn of_body(headers: &HeaderMap) -> Form {
        let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let media_type = media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        match media_type.as_str() {
            "application/x-www-form-urlencoded" => Form::Url,
            json if json.ends_with("/json") || json.ends_with("+json") => Form::Json,
            _ => Form::Plain,
        }
    }

    pub(crate) fn write(self, value: &str) -> String {
        let mut written = String::with_capacity(value.len());
        for char in value.chars() {
            let added = match (self, char) {
                (Form::Json, '"' | '\\') => write!(written, "\\{char}"),
                (Form::Json, '\0'..='\x1f') => write!(written, "\\u{:04x}", u32::from(char)),
                (Form::Url, char) if !(char.is_ascii_alphanumeric() || "-._~:".contains(char)) => {
                    let mut utf8 = [0; 4];
                    char.encode_utf8(&mut utf8).bytes().try_for_each(|byte| write!(written, "%{byte:02X}"))
                }
                (_, char) => write!(written, "{char}"),
            };
            added.expect("writing to a string cannot fail");
        }
        written
    }
}

/// The secret is not a valid header value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoHeaderValue {
    pub(crate) header: HeaderName,
}

/// Substitutes secrets in `headers`, and returns `None` if there were no placeholders. Otherwise returns the
/// base64-encoded credentials it produced, which must also be masked in the response.
pub(crate) fn fill_headers(
    headers: &mut HeaderMap,
    secrets: &[Secret],
) -> Result<Option<Vec<Vec<u8>>>, NoHeaderValue> {
    let (mut filled, mut disguised) = (false, Vec::new());
    for (name, value) in headers.iter_mut() {
        let new = match basic_credentials(value.as_bytes()) {
            Some(credentials) => fill(&credentials, secrets, Form::Plain).map(|credentials| {
                let encoded = STANDARD.encode(credentials);
                disguised.push(encoded.clone().into_bytes());
                format!("Basic {encoded}").into_bytes()
            }),
            None => fill(value.as_bytes(), secrets, Form::Plain),
        };
        if let Some(new) = new {
            let mut new =
                HeaderValue::from_bytes(&new).map_err(|_| NoHeaderValue { header: name.clone() })?;
            new.set_sensitive(true);
            (*value, filled) = (new, true);
        }
    }
    Ok(filled.then_some(disguised))
}

/// Decodes HTTP Basic credentials, as sent by `curl -u` and git.
fn basic_credentials(value: &[u8]) -> Option<Vec<u8>> {
    let (scheme, encoded) = value.split_at_checked(6)?;
    let encoded = encoded.trim_ascii();
    let decoded = || STANDARD.decode(encoded).or_else(|_| STANDARD_NO_PAD.decode(encoded)).ok();
    scheme.eq_ignore_ascii_case(b"basic ").then(decoded)?
}

/// Substitutes secrets in the path and query. Returns whether the URI changed.
pub(crate) fn fill_uri(uri: &mut Uri, secrets: &[Secret]) -> bool {
    let Some(path) = uri.path_and_query() else { return false };
    let Some(filled) = fill(path.as_str().as_bytes(), secrets, Form::Url) else { return false };
    let Ok(filled) = PathAndQuery::try_from(filled) else { return false };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(filled);
    let new = Uri::from_parts(parts);
    new.map(|new| *uri = new).is_ok()
}

/// Substitutes secrets in `text`. Returns `None` if it has no placeholders.
fn fill(text: &[u8], secrets: &[Secret], form: Form) -> Option<Vec<u8>> {
    let mut stream = FilledStream::new(secrets, form);
    let found = stream.placeholders.find(text);
    (!found.is_empty()).then(|| {
        let mut filled = stream.next(Bytes::copy_from_slice(text)).to_vec();
        filled.extend(stream.rest());
        filled
    })
}

pub(crate) struct FilledStream {
    placeholders: Needles,
    values: Vec<String>,
    kept: BytesMut,
}

impl FilledStream {
    pub(crate) fn new(secrets: &[Secret], form: Form) -> FilledStream {
        FilledStream {
            placeholders: Needles::new(secrets.iter().map(|secret| secret.placeholder.clone().into_bytes())),
            values: secrets.iter().map(|secret| form.write(&secret.value)).collect(),
            kept: BytesMut::new(),
        }
    }
}

impl Rewrite for FilledStream {
    fn next(&mut self, chunk: Bytes) -> Bytes {
        let bytes = match self.kept.is_empty() {
            true => chunk,
            false => {
                let mut bytes = std::mem::take(&mut self.kept);
                bytes.extend_from_slice(&chunk);
                bytes.freeze()
            }
        };
        let goes = bytes.len() - self.placeholders.open_end(&bytes);
        let found = self.placeholders.find(&bytes);
        if found.is_empty() && goes == bytes.len() {
            return bytes;
        }
        let (mut filled, mut from) = (BytesMut::with_capacity(bytes.len()), 0);
        // Skip a match that overlaps the one just replaced.
        for found in found {
            if found.at.start < from {
                continue;
            }
            filled.extend_from_slice(&bytes[from..found.at.start]);
            filled.extend_from_slice(self.values[found.needle].as_bytes());
            from = found.at.end;
        }
        let goes = goes.max(from);
        filled.extend_from_slice(&bytes[from..goes]);
        self.kept = BytesMut::from(&bytes[goes..]);
        filled.freeze()
    }

    fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.kept).freeze()
    }

    fn kept_bytes(&self) -> Option<u64> {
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
        }
    }

    fn headers(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn a_header_gets_the_value_also_within_basic_credentials() {
        let mut plain = headers(http::header::AUTHORIZATION, "Bearer dtn_secret_1");
        assert_eq!(fill_headers(&mut plain, &[secret("s3cret")]), Ok(Some(vec![])));
        assert_eq!(plain["authorization"], "Bearer s3cret");

        let given = format!("basic {}", STANDARD.encode("me:dtn_secret_1"));
        let mut basic = headers(http::header::AUTHORIZATION, &given);
        let put_in = STANDARD.encode("me:s3cret");
        assert_eq!(
            fill_headers(&mut basic, &[secret("s3cret")]),
            Ok(Some(vec![put_in.clone().into_bytes()]))
        );
        assert_eq!(basic["authorization"], format!("Basic {put_in}"));

        let mut other = headers(http::header::ACCEPT, "dtn_secret_2");
        assert_eq!(fill_headers(&mut other, &[secret("s3cret")]), Ok(None));
        assert_eq!(other["accept"], "dtn_secret_2");
    }

    #[test]
    fn a_value_that_no_header_can_hold_is_not_sent() {
        let mut headers = headers(http::header::AUTHORIZATION, "dtn_secret_1");
        let refused = fill_headers(&mut headers, &[secret("a\r\nHost: other")]);
        assert_eq!(refused, Err(NoHeaderValue { header: http::header::AUTHORIZATION }));
    }

    #[test]
    fn a_value_is_written_as_its_place_needs_it() {
        let value = "a\"\\\n&é:";
        assert_eq!(Form::Json.write(value), "a\\\"\\\\\\u000a&é:");
        assert_eq!(Form::Url.write(value), "a%22%5C%0A%26%C3%A9:");
        let mut uri: Uri = "/bot.dtn_secret_1/send?key=dtn_secret_1&x=1".parse().unwrap();
        assert!(fill_uri(&mut uri, &[secret("1:a&b")]));
        assert_eq!(uri, "/bot.1:a%26b/send?key=1:a%26b&x=1");
        for (media_type, form) in [
            ("application/json; charset=utf-8", Form::Json),
            ("application/vnd.api+json", Form::Json),
            ("application/x-www-form-urlencoded", Form::Url),
            ("text/plain", Form::Plain),
        ] {
            assert_eq!(Form::of_body(&headers(CONTENT_TYPE, media_type)), form, "{media_type}");
        }
    }

    #[test]
    fn placeholders_that_share_a_letter_are_two_texts_and_not_one() {
        let secret = |placeholder: &str| Secret { placeholder: placeholder.into(), ..secret("value") };
        let secrets = [secret("dtn_secret_d"), secret("dtn_secret_1")];
        assert_eq!(fill(b"dtn_secret_dtn_secret_1", &secrets, Form::Plain).unwrap(), b"valuetn_secret_1");
    }

    #[test]
    fn a_placeholder_that_comes_in_pieces_is_found() {
        let mut stream = FilledStream::new(&[secret("value")], Form::Plain);
        let mut out: Vec<u8> = Vec::new();
        for chunk in ["a dtn_sec", "ret_1 b dtn_", "secret_2 dtn"] {
            out.extend(stream.next(Bytes::from_static(chunk.as_bytes())));
        }
        out.extend(stream.rest());
        assert_eq!(out, b"a value b dtn_secret_2 dtn");
    }
}
