//! Resource metrics of a running sandbox. Its daemon keeps two hours of history.

use atoll_api_rest::{ErrorBody, MetricDataPoint, MetricSeries, MetricsResponse, Timestamp};
use atoll_common::clock::now_ms;
use atoll_ops::{Metrics, regional as ops};
use axum::Json;
use serde_json::Value;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{PathParams, QueryParams};

/// A range that comes this close to the current time includes the current sample, to tolerate clock skew.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Returns the resource usage of a running sandbox: now, and every 30 seconds of the last two hours.
#[utoipa::path(
    get, path = "/sandbox/{sandboxId}/telemetry/metrics", operation_id = "getSandboxMetrics", tag = "sandbox", security(("bearer" = [])),
    params(
        ("sandboxId" = String, Path),
        ("from" = String, Query), ("to" = String, Query),
        ("metricNames" = Option<Vec<String>>, Query, description = "default: all metrics"),
    ),
    responses((status = 200, body = MetricsResponse), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn show(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<MetricsResponse>, ApiError> {
    let (from, to) = (queries.timestamp_ms("from")?, queries.timestamp_ms("to")?);
    let wanted = queries.all("metricNames")?;
    let Metrics(raw) = requester.perform(ops::Metrics { sandbox: path.sandbox()? }).await?;
    let now_ms = now_ms();
    let includes_now = from.is_none_or(|from| from <= now_ms + CLOCK_SKEW_MS)
        && to.is_none_or(|to| to + CLOCK_SKEW_MS >= now_ms);
    let metrics: Value = match raw {
        Some(raw) => serde_json::from_str(&raw)
            .map_err(|error| ApiError::Bug(format!("the daemon's metrics: {error}")))?,
        None => Value::Null,
    };
    let samples: Vec<(u64, &Value)> = (metrics["history"].as_array().into_iter().flatten())
        .filter_map(|sample| Some((sample["timestampUnix"].as_u64()?.checked_mul(1_000)?, sample)))
        .filter(|(at_ms, _)| (from.unwrap_or(0)..=to.unwrap_or(now_ms).min(now_ms)).contains(at_ms))
        .chain(includes_now.then_some((now_ms, &metrics)))
        .collect();
    let names =
        Metrics::NAMES.iter().filter(|(name, _)| wanted.is_empty() || wanted.iter().any(|w| w == name));
    let series = names
        .map(|(name, field)| {
            let point = |(at_ms, sample): &(u64, &Value)| {
                Some(MetricDataPoint { timestamp: Timestamp(*at_ms), value: sample[field].as_f64()? })
            };
            MetricSeries {
                metric_name: (*name).to_owned(),
                data_points: samples.iter().filter_map(point).collect(),
            }
        })
        .filter(|series| !series.data_points.is_empty())
        .collect();
    Ok(Json(MetricsResponse { series }))
}
