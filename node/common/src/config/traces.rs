//! Settings for trace export.

use serde::{Deserialize, Serialize};

use crate::traces::Collector;

/// The export of request traces to an OpenTelemetry collector.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TracesConfig {
    /// The collector's OTLP/HTTP URL, such as `http://127.0.0.1:4318`. Default: `OTEL_EXPORTER_OTLP_ENDPOINT`, or
    /// disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Collector>,
    /// The fraction of requests to trace, from 0 to 1. A client's `traceparent` overrides it.
    pub sample_ratio: f64,
}

impl Default for TracesConfig {
    fn default() -> TracesConfig {
        TracesConfig { endpoint: None, sample_ratio: 1.0 }
    }
}

impl TracesConfig {
    pub(super) fn is_unset(&self) -> bool {
        *self == TracesConfig::default()
    }
}
