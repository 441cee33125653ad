//! Tells the node when a job last ran, because a background job is activity without traffic.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;

use super::JobState;

/// `GET /job-idle-seconds`. Responds with 0 while a job runs, and with `null` if none has run.
pub async fn seconds(State(state): State<Arc<JobState>>) -> Json<Option<u64>> {
    Json(state.jobs.idle_time().map(|time| time.as_secs()))
}
