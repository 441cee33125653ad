//! The W3C `traceparent` header, which links spans from several processes into one trace.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The `tracing` target of spans that are exported to the operator's collector. Only these spans are
/// exported, and they are not logged. Logs may contain data that a third-party collector should not receive.
pub const SPANS: &str = "atoll::spans";

/// The context of a parent span.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TraceParent {
    pub trace_id: [u8; 16],
    pub span_id: [u8; 8],
    /// Whether the trace is sampled for export.
    pub sampled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a traceparent is like 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")]
pub struct ParseTraceParentError;

impl TraceParent {
    pub const HEADER: &'static str = "traceparent";
}

impl FromStr for TraceParent {
    type Err = ParseTraceParentError;

    /// Also accepts future versions, which may only append fields.
    fn from_str(text: &str) -> Result<TraceParent, ParseTraceParentError> {
        let mut fields = text.split('-');
        let (version, trace_id) = (field(fields.next())?, field(fields.next())?);
        let (span_id, [flags]) = (field(fields.next())?, field(fields.next())?);
        let is_valid_version = match version {
            [0xff] => false,
            [0] => fields.next().is_none(),
            [_] => true,
        };
        let has_ids = trace_id != [0; 16] && span_id != [0; 8];
        let parent = TraceParent { trace_id, span_id, sampled: flags & 1 == 1 };
        (is_valid_version && has_ids).then_some(parent).ok_or(ParseTraceParentError)
    }
}

/// Decodes a field of lowercase hex digits.
fn field<const N: usize>(text: Option<&str>) -> Result<[u8; N], ParseTraceParentError> {
    let mut bytes = [0; N];
    let text = text.filter(|text| !text.bytes().any(|byte| byte.is_ascii_uppercase()));
    hex::decode_to_slice(text.ok_or(ParseTraceParentError)?, &mut bytes)
        .map_err(|_| ParseTraceParentError)?;
    Ok(bytes)
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace_id, span_id) = (hex::encode(self.trace_id), hex::encode(self.span_id));
        write!(f, "00-{trace_id}-{span_id}-{:02x}", u8::from(self.sampled))
    }
}

impl TryFrom<String> for TraceParent {
    type Error = ParseTraceParentError;

    fn try_from(text: String) -> Result<TraceParent, ParseTraceParentError> {
        text.parse()
    }
}

impl From<TraceParent> for String {
    fn from(parent: TraceParent) -> String {
        parent.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn traceparent_round_trips() {
        let parent: TraceParent = TEXT.parse().unwrap();

        assert!(parent.sampled);
        assert_eq!(parent.to_string(), TEXT);
        assert!(!TEXT.replace("-01", "-00").parse::<TraceParent>().unwrap().sampled);
    }

    #[test]
    fn later_versions_may_add_fields_and_flags() {
        let parent = TEXT.parse::<TraceParent>();

        for later in [TEXT.replacen("00", "01", 1), format!("{}-more", TEXT.replacen("00", "cc", 1))] {
            assert_eq!(later.parse(), parent, "{later}");
        }
        assert_eq!(TEXT.replace("-01", "-ff").parse(), parent);
    }

    #[test]
    fn invalid_traceparent_is_rejected() {
        for invalid in [
            "",
            "00",
            &TEXT[..54],
            &format!("{TEXT}0"),
            &format!("{TEXT}-more"),
            &TEXT.to_uppercase(),
            &TEXT.replacen("00", "ff", 1),
            &TEXT.replace("b7ad6b7169203331", "0000000000000000"),
            &TEXT.replace("0af7651916cd43dd8448eb211c80319c", "00000000000000000000000000000000"),
            &TEXT.replace('f', "é"),
        ] {
            assert!(invalid.parse::<TraceParent>().is_err(), "{invalid}");
        }
    }
}
