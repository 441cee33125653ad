//! A sandbox's resource usage.

use atoll_api_rest::Timestamp;
use atoll_common::clock::now_ms;
use atoll_ops::{Metrics, regional as ops};
use atoll_rest::adapter::{ApiError, PathParams, QueryParams, Requester};
use axum::Json;
use serde_json::{Value, json};

/// Returns the daemon's recent samples and a current one. A paused sandbox has none.
pub(crate) async fn read(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Vec<Value>>, ApiError> {
    let bound = |name| queries.number(name, 0..=i64::MAX).map(|seconds| seconds.map(i64::unsigned_abs));
    let now_s = now_ms() / 1000;
    let range = bound("start")?.unwrap_or(0)..=bound("end")?.unwrap_or(now_s).min(now_s);
    let Metrics(Some(raw)) = requester.perform(ops::Metrics { sandbox: path.sandbox()? }).await? else {
        return Ok(Json(Vec::new()));
    };
    let current: Value = serde_json::from_str(&raw)
        .map_err(|error| ApiError::Bug(format!("the daemon's metrics: {error}")))?;
    let history = current["history"].as_array().into_iter().flatten();
    let samples = history
        .filter_map(|sample| Some((sample["timestampUnix"].as_u64()?, sample)))
        .chain([(now_s, &current)]);
    Ok(Json(samples.filter(|(at_s, _)| range.contains(at_s)).map(present).collect()))
}

fn present((at_s, sample): (u64, &Value)) -> Value {
    let mut metric = json!({ "timestamp": Timestamp(at_s * 1000), "timestampUnix": at_s });
    for (_, field) in Metrics::NAMES {
        metric[field] = sample[field].clone();
    }
    metric
}
