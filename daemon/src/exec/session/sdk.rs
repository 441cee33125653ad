//! Selects the log format and the flow control for the SDK that the client reports.

use axum::http::HeaderMap;

const SPLIT_OUTPUT_HEADER: &str = "x-daytona-split-output";
const VERSION_HEADER: &str = "x-daytona-sdk-version";
const SOURCE_HEADER: &str = "x-daytona-source";

/// How a log's WebSocket waits for a slow client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowControl {
    Tcp,
    /// For the async Python SDK. Once its queue is full, it stops reading the socket, misses the response to its
    /// heartbeat and closes the connection. It responds to a ping only when the application has read the messages
    /// before it, so pings show how full the queue is.
    Pings,
}

impl FlowControl {
    pub fn from_headers(headers: &HeaderMap) -> FlowControl {
        let is_async_python = headers.get(SOURCE_HEADER).is_some_and(|source| source == "sdk-python-async");
        if is_async_python { FlowControl::Pings } else { FlowControl::Tcp }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// `{output, stdout, stderr}`, where `output` is the raw log.
    Json,
    /// The raw log as plain text.
    Marked,
    /// Plain text without stream markers.
    Plain,
}

impl LogFormat {
    pub fn from_headers(headers: &HeaderMap) -> LogFormat {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let wants_split = text(SPLIT_OUTPUT_HEADER).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        LogFormat::for_version(text(VERSION_HEADER), wants_split.then_some(SplitRequested))
    }

    fn for_version(version: Option<&str>, split: Option<SplitRequested>) -> LogFormat {
        let version = version.unwrap_or_default();
        let numbers = parse(version);
        if version.contains("dev") || numbers >= Some((0, 167)) {
            LogFormat::Json
        } else if numbers >= Some((0, 27)) || split.is_some() {
            LogFormat::Marked
        } else {
            LogFormat::Plain
        }
    }
}

struct SplitRequested;

/// Parses the major and minor version, ignoring a leading `v` and further components.
fn parse(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.trim().trim_start_matches('v').split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sdk_version_selects_the_format() {
        for (version, format) in [
            (Some("0.167.0"), LogFormat::Json),
            (Some("0.226.1"), LogFormat::Json),
            (Some("1.0.0"), LogFormat::Json),
            (Some("v0.0.0-dev"), LogFormat::Json),
            (Some("0.166.9"), LogFormat::Marked),
            (Some("0.27.0"), LogFormat::Marked),
            (Some("0.26.9"), LogFormat::Plain),
            (Some("nonsense"), LogFormat::Plain),
            (None, LogFormat::Plain),
        ] {
            assert_eq!(LogFormat::for_version(version, None), format, "{version:?}");
        }
    }

    #[test]
    fn split_output_header_enables_markers() {
        assert_eq!(LogFormat::for_version(None, Some(SplitRequested)), LogFormat::Marked);
    }
}
