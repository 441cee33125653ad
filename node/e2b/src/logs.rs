//! A sandbox's log: the output of its template's start command, or else of its image's entrypoint.
//!
//! The daemon records no times, but clients page by time. Line N therefore has the sandbox's creation time plus N ms.

use atoll_api_rest::Timestamp;
use atoll_ops::{OpError, SandboxView, regional as ops};
use atoll_rest::adapter::{ApiError, PathParams, QueryParams, Requester};
use axum::Json;
use serde_json::{Value, json};

use crate::dockerfile::START_SERVICE;
use crate::lifecycle::find;
use crate::present::is_paused;

const LINES_MAX: i64 = 1_000;

pub(crate) async fn read(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Value>, ApiError> {
    let cursor = queries.number("cursor", 0..=i64::MAX)?.or(queries.number("start", 0..=i64::MAX)?);
    let cursor = cursor.map(i64::unsigned_abs);
    let limit = queries.number("limit", 0..=i64::MAX)?.unwrap_or(LINES_MAX).min(LINES_MAX) as usize;
    let search = queries.long_text("search").unwrap_or_default();
    let is_backward = queries.text("direction")? == Some("backward");
    let includes_info = !matches!(queries.text("level")?, Some("warn" | "error"));

    let view = find(&requester, &path).await?;
    let text = output(&requester, &view).await?;
    let mut lines: Vec<(u64, &str)> = (view.record.created_at_ms..).zip(text.lines()).collect();
    lines.retain(|&(at_ms, line)| {
        let is_in_range =
            cursor.is_none_or(|cursor| if is_backward { at_ms <= cursor } else { at_ms >= cursor });
        includes_info && is_in_range && line.contains(search)
    });
    if is_backward {
        lines.reverse();
    }
    let entries: Vec<Value> = lines.into_iter().take(limit).map(present).collect();
    Ok(Json(json!({ "logs": entries, "logEntries": entries })))
}

async fn output(requester: &Requester, view: &SandboxView) -> Result<String, ApiError> {
    if is_paused(&view.record) {
        return Ok(String::new());
    }
    let get = ops::GetServiceLogs {
        sandbox: view.sandbox_id.into(),
        name: START_SERVICE.to_owned(),
        offset: 0,
        timestamps: false,
    };
    match requester.perform(get).await {
        Err(ApiError::Op(OpError::NotFound(_))) => {
            let get = ops::EntrypointLogs { sandbox: view.sandbox_id.into() };
            Ok(requester.perform(get).await?.0.unwrap_or_default())
        }
        result => result.map(|logs| logs.text),
    }
}

/// Has the fields of both versions of the route.
fn present((at_ms, line): (u64, &str)) -> Value {
    json!({ "timestamp": Timestamp(at_ms), "line": line, "message": line, "level": "info", "fields": {} })
}
