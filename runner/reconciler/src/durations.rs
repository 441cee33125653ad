//! Metrics for sandbox operations.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::reconcile::OperationError;

/// Bucket bounds in seconds, ranging from a pre-warmed start to a large image pull.
const BUCKETS: [f64; 12] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 15.0, 60.0, 300.0];

/// Operation latency histograms and counters. Clones share state.
#[derive(Debug, Clone)]
pub struct OperationMetrics {
    durations: Family<Labels, Histogram>,
    pub(crate) save_repairs: Counter,
    /// Seconds for which replies were held until the writes before them were saved.
    pub reply_waits: Histogram,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    operation: &'static str,
    result: &'static str,
}

impl Default for OperationMetrics {
    fn default() -> OperationMetrics {
        OperationMetrics {
            durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            save_repairs: Counter::default(),
            reply_waits: Histogram::new(BUCKETS),
        }
    }
}

impl OperationMetrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "atoll_operation_duration",
            "Time that an operation on a sandbox of this node took, by operation and result",
            Unit::Seconds,
            self.durations.clone(),
        );
        registry.register_with_unit(
            "atoll_reply_wait",
            "Time for which a sandbox's reply waited until the writes before it were saved",
            Unit::Seconds,
            self.reply_waits.clone(),
        );
        registry.register(
            "atoll_save_repairs",
            "Full saves of a disk that began because write tracking had missed a change",
            self.save_repairs.clone(),
        );
    }

    pub(crate) fn observe<T>(
        &self,
        operation: &'static str,
        result: &Result<T, OperationError>,
        elapsed: Duration,
    ) {
        let result = match result {
            Ok(_) => "ok",
            Err(OperationError::Cancelled) => "cancelled",
            // Not a failure: a separate operation fetches the image.
            Err(OperationError::ImageMissing) => "image_missing",
            Err(_) => "failed",
        };
        self.durations.get_or_create(&Labels { operation, result }).observe(elapsed.as_secs_f64());
    }
}
