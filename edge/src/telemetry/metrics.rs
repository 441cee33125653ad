//! Prometheus metrics for request counts and durations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::gateway::ProxyPath;

/// Upper bounds in seconds.
const BUCKETS: [f64; 13] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];

/// Request metrics. Clones share the same counters.
#[derive(Debug, Clone)]
pub struct Traffic {
    requests: Family<RequestLabels, Counter>,
    seconds: Family<Endpoint, Histogram>,
    /// In the order of [`ENDPOINTS`].
    series: Arc<[Series; ENDPOINTS.len()]>,
    /// Indexed by [`ProxyPath`].
    started: Arc<[AtomicU64; 2]>,
}

/// One endpoint's time series, cached on first use because a lookup in the family takes a shared lock.
#[derive(Debug, Default)]
struct Series {
    /// In the order of [`CODES`].
    requests: [OnceLock<Counter>; CODES.len()],
    seconds: OnceLock<Histogram>,
}

const ENDPOINTS: [Endpoint; 4] = [Endpoint::PREVIEW, Endpoint::TOOLBOX, Endpoint::API, Endpoint::NONE];
/// Status classes. `none` means that the client disconnected before the response.
const CODES: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// Only the status class is a label, because a sandbox can respond with any status.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    door: &'static str,
    code: &'static str,
}

/// The endpoint that a request was routed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Endpoint {
    door: &'static str,
}

impl Endpoint {
    pub(crate) const API: Endpoint = Endpoint { door: "api" };
    pub(crate) const TOOLBOX: Endpoint = Endpoint { door: "toolbox" };
    pub(crate) const PREVIEW: Endpoint = Endpoint { door: "preview" };
    /// The request was rejected before routing.
    pub(crate) const NONE: Endpoint = Endpoint { door: "none" };

    pub(crate) fn name(self) -> &'static str {
        self.door
    }

    /// Returns whether this endpoint's paths may be logged. Preview paths belong to users' applications.
    pub(crate) fn logs_paths(self) -> bool {
        self == Endpoint::API || self == Endpoint::TOOLBOX
    }
}

impl Default for Traffic {
    fn default() -> Traffic {
        Traffic {
            requests: Family::default(),
            seconds: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            series: Arc::default(),
            started: Arc::default(),
        }
    }
}

impl Traffic {
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "atoll_http_requests",
            "HTTP requests, by frontend and status class",
            self.requests.clone(),
        );
        registry.register_with_unit(
            "atoll_http_request_duration",
            "Time from the request headers to the last byte of the response, excluding WebSockets",
            Unit::Seconds,
            self.seconds.clone(),
        );
    }

    /// The number of requests that have started on `path`. It is not exported as a metric.
    pub fn started_on(&self, path: ProxyPath) -> u64 {
        self.started[path as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn count_start(&self, path: ProxyPath) {
        self.started[path as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Records a completed request. `duration` is `None` for an upgraded connection.
    pub(crate) fn count(&self, endpoint: Endpoint, status: u16, duration: Option<Duration>) {
        let Some((_, series)) =
            ENDPOINTS.iter().zip(&*self.series).find(|(candidate, _)| **candidate == endpoint)
        else {
            return;
        };
        let class = if status < 600 { usize::from(status / 100) } else { 0 };
        let labels = RequestLabels { door: endpoint.door, code: CODES[class] };
        series.requests[class].get_or_init(|| self.requests.get_or_create(&labels).clone()).inc();
        if let Some(duration) = duration {
            series
                .seconds
                .get_or_init(|| self.seconds.get_or_create(&endpoint).clone())
                .observe(duration.as_secs_f64());
        }
    }
}
