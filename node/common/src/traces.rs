//! Exports traces to an OpenTelemetry collector over OTLP/HTTP. Only spans with the target [`SPANS`] are
//! exported.
//!
//! Finished spans enter a bounded queue, which one task exports in batches. When the queue is full, spans are
//! dropped and counted, so requests never wait for the collector.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use atoll_api::trace::{SPANS, TraceParent};
use opentelemetry::trace::{Link, SpanContext, SpanKind, TraceContextExt, TraceState, TracerProvider};
use opentelemetry::{KeyValue, SpanId, TraceFlags, TraceId};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    Sampler, SamplingDecision, SamplingResult, SdkTracerProvider, ShouldSample, SpanData, SpanExporter as _,
    SpanProcessor,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{Span, Subscriber, info, warn};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

use crate::config::{Config, TracesConfig};

/// The standard OpenTelemetry variable, used if the configuration names no collector. Setting it is enough
/// for `atoll dev`.
const ENDPOINT_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// About 8 MB of spans. Spans that finish while the queue is full are dropped.
const QUEUED_MAX: usize = 8192;
const BATCH_MAX: usize = 512;
const EXPORT_INTERVAL: Duration = Duration::from_millis(500);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown waits for the final export.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between warnings about dropped spans.
const DROP_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The base URL of a collector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Collector(reqwest::Url);

impl FromStr for Collector {
    type Err = String;

    fn from_str(text: &str) -> Result<Collector, String> {
        let url = text.parse::<reqwest::Url>().ok().filter(|url| {
            matches!(url.scheme(), "http" | "https")
                && url.has_host()
                && url.username().is_empty()
                && url.password().is_none()
                && url.query().is_none()
                && url.fragment().is_none()
        });
        // Do not echo the input, which may contain a password.
        url.map(Collector)
            .ok_or_else(|| "the collector must be a URL such as http://127.0.0.1:4318".to_owned())
    }
}

impl fmt::Display for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_str().trim_end_matches('/'))
    }
}

impl TryFrom<String> for Collector {
    type Error = String;

    fn try_from(text: String) -> Result<Collector, String> {
        text.parse()
    }
}

impl From<Collector> for String {
    fn from(collector: Collector) -> String {
        collector.to_string()
    }
}

/// Returns the configured collector, falling back to the environment variable.
fn collector(config: &TracesConfig, variable: Option<String>) -> Result<Option<Collector>> {
    match (&config.endpoint, variable) {
        (Some(collector), _) => Ok(Some(collector.clone())),
        // The OpenTelemetry specification treats an empty variable as unset.
        (None, Some(text)) if !text.is_empty() => {
            let collector = text.parse().map_err(anyhow::Error::msg);
            collector.map(Some).with_context(|| format!("environment variable {ENDPOINT_VARIABLE}"))
        }
        (None, _) => Ok(None),
    }
}

/// The tracing pipeline before export has started. Finished spans are queued in the meantime.
pub struct Traces {
    collector: Collector,
    resource: Resource,
    provider: SdkTracerProvider,
    finished: mpsc::Receiver<SpanData>,
    dropped: Arc<AtomicU64>,
}

impl Traces {
    /// Builds the pipeline, or returns `None` if no collector is configured.
    pub fn from_config(config: &Config) -> Result<Option<Traces>> {
        let Some(collector) = collector(&config.traces, std::env::var(ENDPOINT_VARIABLE).ok())? else {
            return Ok(None);
        };
        let resource = Resource::builder()
            .with_attributes([
                KeyValue::new("service.name", "atoll"),
                KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
                KeyValue::new("service.instance.id", config.name.clone()),
                KeyValue::new("atoll.region", config.region.to_string()),
            ])
            .build();
        let (queue, finished) = mpsc::channel(QUEUED_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let provider = SdkTracerProvider::builder()
            .with_sampler(sampler(config.traces.sample_ratio))
            .with_span_processor(Queue { spans: queue, dropped: dropped.clone() })
            .build();
        Ok(Some(Traces { collector, resource, provider, finished, dropped }))
    }

    pub fn layer<S>(&self) -> impl Layer<S> + Send + Sync + 'static
    where
        S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
    {
        tracing_opentelemetry::layer()
            .with_tracer(self.provider.tracer("atoll"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_filter(filter_fn(|metadata| metadata.is_span() && metadata.target() == SPANS))
    }

    /// Starts exporting spans, including those already queued.
    pub fn start_export(self) -> Result<ExportHandle> {
        let http = reqwest::Client::builder().timeout(EXPORT_TIMEOUT).build().context("set up TLS")?;
        let mut exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(http)
            .with_endpoint(format!("{}/v1/traces", self.collector))
            .with_protocol(Protocol::HttpBinary)
            .with_timeout(EXPORT_TIMEOUT)
            .build()
            .context("prepare to send traces")?;
        exporter.set_resource(&self.resource);
        info!(collector = %self.collector, "requests are traced");
        let stop = CancellationToken::new();
        let sender = Sender { exporter, finished: self.finished, dropped: self.dropped, warned_at: None };
        Ok(ExportHandle { task: tokio::spawn(sender.run(stop.clone())), stop })
    }
}

/// A handle to the export task.
pub struct ExportHandle {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl ExportHandle {
    /// Flushes the remaining spans, waiting at most `FLUSH_TIMEOUT`.
    pub async fn finish(mut self) {
        self.stop.cancel();
        if tokio::time::timeout(FLUSH_TIMEOUT, &mut self.task).await.is_err() {
            self.task.abort();
            warn!("the last spans are lost: the collector did not respond in time");
        }
    }
}

/// Returns a sampler for which only incoming requests start a trace. Background work would produce many
/// single-span traces.
fn sampler(ratio: f64) -> Sampler {
    Sampler::ParentBased(Box::new(RequestSampler(Sampler::TraceIdRatioBased(ratio))))
}

#[derive(Debug, Clone)]
struct RequestSampler(Sampler);

impl ShouldSample for RequestSampler {
    fn should_sample(
        &self,
        parent: Option<&opentelemetry::Context>,
        trace_id: TraceId,
        name: &str,
        kind: &SpanKind,
        attributes: &[KeyValue],
        links: &[Link],
    ) -> SamplingResult {
        match kind {
            SpanKind::Server => self.0.should_sample(parent, trace_id, name, kind, attributes, links),
            _ => SamplingResult {
                decision: SamplingDecision::Drop,
                attributes: Vec::new(),
                trace_state: TraceState::default(),
            },
        }
    }
}

/// A span processor that enqueues finished spans from any thread.
#[derive(Debug)]
struct Queue {
    spans: mpsc::Sender<SpanData>,
    dropped: Arc<AtomicU64>,
}

impl SpanProcessor for Queue {
    fn on_start(&self, _span: &mut opentelemetry_sdk::trace::Span, _context: &opentelemetry::Context) {}

    fn on_end(&self, span: SpanData) {
        if span.span_context.is_sampled() && self.spans.try_send(span).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Does nothing. [`ExportHandle::finish`] flushes instead.
    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _timeout: Duration) -> OTelSdkResult {
        Ok(())
    }
}

struct Sender {
    exporter: SpanExporter,
    finished: mpsc::Receiver<SpanData>,
    dropped: Arc<AtomicU64>,
    warned_at: Option<Instant>,
}

impl Sender {
    async fn run(mut self, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(EXPORT_INTERVAL)).await.is_some() {
            self.send_queued().await;
        }
        self.send_queued().await;
    }

    async fn send_queued(&mut self) {
        let mut queued = self.finished.len();
        while queued > 0 {
            let mut batch = Vec::with_capacity(queued.min(BATCH_MAX));
            queued -= self.finished.recv_many(&mut batch, queued.min(BATCH_MAX)).await;
            let spans = batch.len() as u64;
            let problem = self.exporter.export(batch).await.err();
            if problem.is_some() {
                self.dropped.fetch_add(spans, Ordering::Relaxed);
            }
            self.warn_dropped(problem.map(|problem| problem.to_string()));
        }
    }

    /// Logs a rate-limited warning about dropped spans.
    fn warn_dropped(&mut self, problem: Option<String>) {
        let is_due = self.warned_at.is_none_or(|at| at.elapsed() >= DROP_WARNING_INTERVAL);
        if is_due && self.dropped.load(Ordering::Relaxed) > 0 {
            let spans = self.dropped.swap(0, Ordering::Relaxed);
            self.warned_at = Some(Instant::now());
            warn!(spans, problem, "spans were dropped: the collector is unreachable or slow");
        }
    }
}

/// Returns whether spans are exported.
pub fn is_enabled() -> bool {
    tracing::span_enabled!(target: SPANS, tracing::Level::INFO)
}

/// Returns the current span's context for propagation to another node, or `None` if the span is not sampled.
pub fn current() -> Option<TraceParent> {
    parent_of(&opentelemetry::Context::current()).filter(|parent| parent.sampled)
}

/// Creates a child span of a remote `parent`, or a disabled span if there is no parent.
pub fn continued(parent: Option<TraceParent>, span: impl FnOnce() -> Span) -> Span {
    let Some(parent) = parent else { return Span::none() };
    let span = span();
    continue_from(&span, parent);
    span
}

/// Makes `span` a child of a span in another process.
pub fn continue_from(span: &Span, parent: TraceParent) {
    // Fails only without a collector.
    let _ = span.set_parent(context_of(parent));
}

/// Returns the context's span in the form that is propagated to other processes.
pub fn parent_of(context: &opentelemetry::Context) -> Option<TraceParent> {
    let span = context.span().span_context().clone();
    span.is_valid().then(|| TraceParent {
        trace_id: span.trace_id().to_bytes(),
        span_id: span.span_id().to_bytes(),
        sampled: span.is_sampled(),
    })
}

/// Returns a context in which new spans are children of the given remote span.
pub fn context_of(TraceParent { trace_id, span_id, sampled }: TraceParent) -> opentelemetry::Context {
    let flags = if sampled { TraceFlags::SAMPLED } else { TraceFlags::NOT_SAMPLED };
    let (trace_id, span_id) = (TraceId::from_bytes(trace_id), SpanId::from_bytes(span_id));
    let span = SpanContext::new(trace_id, span_id, flags, true, TraceState::default());
    opentelemetry::Context::new().with_remote_span_context(span)
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{Span as _, Tracer};

    use super::*;

    /// Ends the given spans, then returns the names of the queued spans and the number dropped.
    fn queued(capacity: usize, finished: &[(&'static str, SpanKind)]) -> (Vec<String>, u64) {
        let (spans, mut queue) = mpsc::channel(capacity);
        let dropped = Arc::new(AtomicU64::new(0));
        let processor = Queue { spans, dropped: dropped.clone() };
        let provider =
            SdkTracerProvider::builder().with_sampler(sampler(1.0)).with_span_processor(processor).build();
        let tracer = provider.tracer("test");
        for (name, kind) in finished {
            tracer.span_builder(*name).with_kind(kind.clone()).start(&tracer).end();
        }
        let names = std::iter::from_fn(|| queue.try_recv().ok()).map(|span| span.name.to_string()).collect();
        (names, dropped.load(Ordering::Relaxed))
    }

    #[test]
    fn queue_overflow_is_dropped_and_counted() {
        let finished = ["first", "second", "third"].map(|name| (name, SpanKind::Server));

        assert_eq!(queued(1, &finished), (vec!["first".to_owned()], 2));
    }

    #[test]
    fn only_requests_begin_traces() {
        let finished =
            [("heartbeat", SpanKind::Internal), ("request", SpanKind::Server), ("dial", SpanKind::Client)];

        assert_eq!(queued(9, &finished), (vec!["request".to_owned()], 0));
    }

    #[test]
    fn collector_must_be_http_url_without_credentials() {
        for (text, url) in [
            ("http://127.0.0.1:4318", "http://127.0.0.1:4318"),
            ("https://collector.example/otlp/", "https://collector.example/otlp"),
        ] {
            assert_eq!(text.parse::<Collector>().unwrap().to_string(), url);
        }
        for wrong in [
            "",
            "127.0.0.1:4318",
            "collector:4317",
            "grpc://c:4317",
            "http://",
            "http://u:p@c",
            "http://c?k=v",
        ] {
            assert!(wrong.parse::<Collector>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn setting_overrides_environment() {
        let set = TracesConfig { endpoint: Some("http://set".parse().unwrap()), ..TracesConfig::default() };
        let unset = TracesConfig::default();
        let found = |config, variable: Option<&str>| {
            collector(config, variable.map(str::to_owned)).map(|found| found.map(String::from))
        };

        assert_eq!(found(&set, Some("http://variable")).unwrap().unwrap(), "http://set");
        assert_eq!(found(&unset, Some("http://variable")).unwrap().unwrap(), "http://variable");
        assert_eq!(found(&unset, Some("")).unwrap(), None);
        assert_eq!(found(&unset, None).unwrap(), None);
        let error = format!("{:#}", found(&unset, Some("localhost:4317")).unwrap_err());
        assert!(error.contains("OTEL_EXPORTER_OTLP_ENDPOINT: the collector must be"), "{error}");
    }

    #[test]
    fn trace_parent_round_trips_through_context() {
        let parent = TraceParent { trace_id: [1; 16], span_id: [2; 8], sampled: true };

        assert_eq!(parent_of(&context_of(parent)), Some(parent));
        assert_eq!(parent_of(&opentelemetry::Context::new()), None);
    }
}
