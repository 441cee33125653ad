//! Extractors for path parameters, query parameters and bodies. Their errors name the invalid input.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use atoll_api::ids::RegionName;
use atoll_api::restrictions::{is_restriction, is_same_field};
use atoll_api_rest::Timestamp;
use atoll_common::body_limit::is_too_long;
use atoll_ops::{OpError, SandboxReference};
use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, Query, RawPathParams, Request};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use serde::de::DeserializeOwned;

use super::errors::ApiError;
use super::strict::{Strict, ignored_restriction};
use crate::RestState;

pub(crate) const BODY_BYTES_MAX: usize = 1 << 20;
const BODY_TIMEOUT_MS: u64 = 10_000;
/// The maximum length of a sandbox or snapshot name.
pub(crate) const NAME_CHARS_MAX: usize = 128;
/// The maximum length of a query parameter value.
const FILTER_CHARS_MAX: usize = 256;

/// The percent-decoded path parameters.
pub struct PathParams(BTreeMap<String, String>);

impl FromRequestParts<RestState> for PathParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        let raw = RawPathParams::from_request_parts(parts, state)
            .await
            .map_err(|_| ApiError::Invalid("the path is not valid UTF-8 after decoding".to_owned()))?;
        Ok(PathParams(raw.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }
}

impl PathParams {
    /// Text that is too long for a name is reported as an unknown sandbox, not as malformed.
    pub fn sandbox(&self) -> Result<SandboxReference, ApiError> {
        let text = self.text("sandboxIdOrName").or_else(|_| self.text("sandboxId"))?;
        if text.chars().count() > NAME_CHARS_MAX {
            return Err(ApiError::NotFound("sandbox not found".to_owned()));
        }
        Ok(SandboxReference::parse(text))
    }

    pub(crate) fn port(&self) -> Result<u16, ApiError> {
        let port = number("port", self.text("port")?, 1..=u16::MAX.into())?;
        Ok(u16::try_from(port).expect("the range admits only ports"))
    }

    pub fn number(&self, name: &str, range: RangeInclusive<i64>) -> Result<i64, ApiError> {
        number(name, self.text(name)?, range)
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool, ApiError> {
        flag(name, self.text(name)?)
    }

    pub fn text(&self, name: &str) -> Result<&str, ApiError> {
        let text = self.0.get(name).map(String::as_str);
        text.ok_or_else(|| ApiError::Bug(format!("the route has no segment {name}")))
    }
}

/// The query parameters. A name may occur more than once.
pub struct QueryParams(Vec<(String, String)>);

impl FromRequestParts<RestState> for QueryParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        let Query(pairs) = Query::from_request_parts(parts, state)
            .await
            .map_err(|rejection| ApiError::Invalid(rejection.body_text()))?;
        Ok(QueryParams(pairs))
    }
}

impl QueryParams {
    /// Fails if a list lacks regions, unless the request accepts that. Otherwise, a client would conclude that their
    /// objects are gone.
    pub fn check_complete(&self, unreachable: &[RegionName]) -> Result<(), ApiError> {
        let accepts_partial = self.flag("partial")? == Some(true);
        let Some(region) = unreachable.first().filter(|_| !accepts_partial) else { return Ok(()) };
        let message = format!(
            "the list is incomplete, because region {region} is unreachable; try again later, or add partial=true"
        );
        Err(OpError::unavailable(message, 5).into())
    }

    /// Returns the parameter's last value. An empty value counts as absent.
    pub fn text(&self, name: &str) -> Result<Option<&str>, ApiError> {
        let misspelled = self.0.iter().find(|(key, _)| key != name && is_same_field(key, name));
        if let Some((key, _)) = misspelled.filter(|_| is_restriction(name)) {
            return Err(ApiError::Invalid(ignored_restriction(key)));
        }
        let last = self.0.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        match last.filter(|value| !value.is_empty()) {
            Some(value) => validate_value(name, value).map(Some),
            None => Ok(None),
        }
    }

    /// Like `text`, but limited only by the maximum URL length. Used for values that contain a list.
    pub fn long_text(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .rev()
            .find(|(key, value)| key == name && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    pub fn all(&self, name: &str) -> Result<Vec<String>, ApiError> {
        const REPEATED_MAX: usize = 100;
        let values: Vec<&str> = self
            .0
            .iter()
            .filter(|(key, value)| key == name && !value.is_empty())
            .map(|(_, v)| v.as_str())
            .collect();
        if values.len() > REPEATED_MAX {
            return Err(ApiError::Invalid(format!("{name} may be given at most {REPEATED_MAX} times")));
        }
        values.into_iter().map(|value| validate_value(name, value).map(str::to_owned)).collect()
    }

    pub fn number(&self, name: &str, range: RangeInclusive<i64>) -> Result<Option<i64>, ApiError> {
        self.text(name)?.map(|text| number(name, text, range)).transpose()
    }

    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        self.text(name)?.map(|text| flag(name, text)).transpose()
    }

    /// Parses a label filter, which SDKs send as a JSON object of strings. It is limited only by the maximum
    /// URL length.
    pub(crate) fn labels(&self, name: &str) -> Result<BTreeMap<String, String>, ApiError> {
        let Some((_, text)) = self.0.iter().rev().find(|(key, value)| key == name && !value.is_empty())
        else {
            return Ok(BTreeMap::new());
        };
        // Some SDKs send `null` for no labels.
        let labels: Option<BTreeMap<String, String>> = serde_json::from_str(text).map_err(|error| {
            ApiError::Invalid(format!(
                "{name} must be a JSON object of strings, like {{\"a\":\"b\"}}: {error}"
            ))
        })?;
        Ok(labels.unwrap_or_default())
    }

    /// Parses a timestamp into milliseconds since the Unix epoch.
    pub fn timestamp_ms(&self, name: &str) -> Result<Option<u64>, ApiError> {
        self.text(name)?
            .map(|text| {
                parse_timestamp(text).ok_or_else(|| {
                    ApiError::Invalid(format!("{name} must be a date and time such as 2024-01-31T12:00:00Z"))
                })
            })
            .transpose()
    }
}

fn validate_value<'a>(name: &str, value: &'a str) -> Result<&'a str, ApiError> {
    if value.chars().count() > FILTER_CHARS_MAX || value.chars().any(char::is_control) {
        return Err(ApiError::Invalid(format!(
            "{name} must be at most {FILTER_CHARS_MAX} characters, none of them control characters"
        )));
    }
    Ok(value)
}

/// Parses RFC 3339 and the variants that clients send: a date alone, no offset (UTC), an offset without a colon, or one
/// whose unescaped plus sign was decoded as a space.
fn parse_timestamp(text: &str) -> Option<u64> {
    let (date, time) = text.split_at_checked(10)?;
    let time = match time {
        "" => "T00:00:00Z".to_owned(),
        time => {
            let offset = time.get(1..)?.find(['Z', 'z', '+', '-', ' ']).map(|index| index + 1);
            let (clock, offset) = time.split_at(offset.unwrap_or(time.len()));
            let offset = match offset.replace(' ', "+") {
                none if none.is_empty() => "Z".to_owned(),
                offset if offset.len() == 5 && offset.is_ascii() => {
                    format!("{}:{}", &offset[..3], &offset[3..])
                }
                offset => offset,
            };
            format!("{clock}{offset}")
        }
    };
    let Timestamp(ms) = serde_json::from_value(format!("{date}{time}").into()).ok()?;
    Some(ms)
}

fn number(name: &str, text: &str, range: RangeInclusive<i64>) -> Result<i64, ApiError> {
    // Clients that have only floating-point numbers write 2 as 2.0.
    let whole = text.split_once('.').filter(|(_, rest)| !rest.is_empty() && rest.bytes().all(|b| b == b'0'));
    let parsed = i64::from_str(whole.map_or(text, |(whole, _)| whole))
        .map_err(|_| ApiError::Invalid(format!("{name} must be a whole number")))?;
    check_range(name, parsed, range)
}

pub fn check_range<N: PartialOrd + Display>(
    name: &str,
    value: N,
    range: RangeInclusive<N>,
) -> Result<N, ApiError> {
    if range.contains(&value) {
        return Ok(value);
    }
    Err(ApiError::Invalid(format!("{name} must be between {} and {}", range.start(), range.end())))
}

fn flag(name: &str, text: &str) -> Result<bool, ApiError> {
    match text {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(ApiError::Invalid(format!("{name} must be true or false"))),
    }
}

/// A JSON body. An empty body is parsed as `{}` regardless of content type, because SDKs send one for calls
/// without parameters.
pub struct Body<T>(pub T);

impl<T: DeserializeOwned> FromRequest<RestState> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &RestState) -> Result<Self, ApiError> {
        parse(&read_json(request).await?)
    }
}

/// Reads and checks a JSON body. It is separate from `Body`, so that it is not compiled for each body type.
async fn read_json(request: Request) -> Result<Bytes, ApiError> {
    let (parts, body) = request.into_parts();
    let bytes = read(body).await?;
    if bytes.is_empty() {
        return Ok(Bytes::from_static(b"{}"));
    }
    if let Some(content_type) = parts.headers.get(CONTENT_TYPE)
        && !is_json(content_type.as_bytes())
    {
        return Err(ApiError::Invalid("the body must be JSON: Content-Type: application/json".to_owned()));
    }
    // Serde would also accept a list, with its items as the fields in order.
    if bytes.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::Invalid("the body must be a JSON object".to_owned()));
    }
    Ok(bytes)
}

pub(crate) async fn read(body: axum::body::Body) -> Result<Bytes, ApiError> {
    let deadline = Duration::from_millis(BODY_TIMEOUT_MS);
    match tokio::time::timeout(deadline, axum::body::to_bytes(body, BODY_BYTES_MAX)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(error)) if is_too_long(&error) => Err(ApiError::BodyTooLarge { bytes_max: BODY_BYTES_MAX }),
        Ok(Err(_)) => Err(ApiError::Invalid("the body ended before its announced length".to_owned())),
        Err(_) => Err(ApiError::BodyTooSlow),
    }
}

fn parse<T: DeserializeOwned>(bytes: &Bytes) -> Result<Body<T>, ApiError> {
    let Json(Strict(value)) =
        Json::from_bytes(bytes).map_err(|rejection| ApiError::Invalid(rejection.body_text()))?;
    Ok(Body(value))
}

fn is_json(content_type: &[u8]) -> bool {
    let essence = content_type.split(|b| *b == b';').next().unwrap_or_default().trim_ascii();
    essence.eq_ignore_ascii_case(b"application/json")
        || (essence.len() > 5 && essence[essence.len() - 5..].eq_ignore_ascii_case(b"+json"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_client_timestamp_formats() {
        const MS: u64 = 1_704_110_400_000;
        for (text, ms) in [
            ("2024-01-01T12:00:00Z", MS),
            ("2024-01-01T12:00:00.250Z", MS + 250),
            // Python's client.
            ("2024-01-01T12:00:00.000000+0000", MS),
            ("2024-01-01T13:30:00.000000+0130", MS),
            ("2024-01-01T12:00:00.000000", MS),
            ("2024-01-01T10:00:00-02:00", MS),
            // A plus sign that was not escaped.
            ("2024-01-01T12:00:00 00:00", MS),
            ("2024-01-01", MS - 12 * 3_600_000),
        ] {
            assert_eq!(parse_timestamp(text), Some(ms), "{text}");
        }
        for invalid in [
            "",
            "now",
            "2024",
            "2024-13-01",
            "2024-01-01T",
            "2024-01-01Tx",
            "1960-01-01",
            "2024-01-0é",
            "2024-01-01é",
        ] {
            assert_eq!(parse_timestamp(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn integers_accept_only_a_zero_fraction() {
        for (text, value) in [
            ("2", Some(2)),
            ("2.0", Some(2)),
            ("-3.00", Some(-3)),
            ("2.5", None),
            ("2.", None),
            (".0", None),
            ("2.0.0", None),
        ] {
            assert_eq!(number("n", text, -9..=9).ok(), value, "{text}");
        }
    }
}
