//! Sandbox usage, with the routes and response types of the public analytics API.

use atoll_api::ids::SandboxId;
use atoll_api_rest::{AggregatedUsage, ErrorBody, SandboxUsage, Timestamp, UsagePeriod};
use atoll_consensus::state::region::{ResourceTime, Span};
use atoll_ops::regional as ops;
use axum::Json;

use super::organizations::organization_param;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{PathParams, QueryParams};

/// Lists the usage periods of a sandbox or volume. They are kept for 35 days after its deletion.
#[utoipa::path(
    get, path = "/organization/{organizationId}/sandbox/{sandboxId}/usage", operation_id = "getSandboxUsage", tag = "usage", security(("bearer" = [])),
    params(
        ("organizationId" = String, Path), ("sandboxId" = String, Path),
        ("from" = Option<String>, Query, description = "default: all history"), ("to" = Option<String>, Query, description = "default: now"),
    ),
    responses((status = 200, body = [UsagePeriod]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn periods(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Vec<UsagePeriod>>, ApiError> {
    let text = path.text("sandboxId")?;
    let sandbox_id: SandboxId =
        text.parse().map_err(|_| ApiError::NotFound(format!("Sandbox {text} not found")))?;
    let (organization_id, (from_ms, until_ms)) = (organization_param(&path)?, time_range(&queries)?);
    let spans =
        requester.perform(ops::UseOfSandbox { organization_id, sandbox_id, from_ms, until_ms }).await?;
    Ok(Json(spans.into_iter().map(period).collect()))
}

/// Lists the usage of the top 10000 sandboxes and volumes, including those deleted in the last 35 days.
#[utoipa::path(
    get, path = "/organization/{organizationId}/usage/sandbox", operation_id = "listSandboxUsage", tag = "usage", security(("bearer" = [])),
    params(
        ("organizationId" = String, Path),
        ("from" = Option<String>, Query, description = "default: all history"), ("to" = Option<String>, Query, description = "default: now"),
    ),
    responses((status = 200, body = [SandboxUsage]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn by_sandbox(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Vec<SandboxUsage>>, ApiError> {
    let (organization_id, (from_ms, until_ms)) = (organization_param(&path)?, time_range(&queries)?);
    let used = requester.perform(ops::UseBySandbox { organization_id, from_ms, until_ms }).await?;
    let to_dto = |(sandbox_id, Span { from_ms, until_ms, used }): (SandboxId, Span)| {
        let [cpu, memory, disk] = seconds(used);
        SandboxUsage {
            sandbox_id,
            first_start: Timestamp(from_ms),
            last_end: Timestamp(until_ms),
            total_cpu_seconds: cpu,
            total_ram_gb_seconds: memory,
            total_disk_gb_seconds: disk,
            total_gpu_seconds: 0,
        }
    };
    Ok(Json(used.top.into_iter().map(to_dto).collect()))
}

/// Returns the total usage of all sandboxes and volumes.
#[utoipa::path(
    get, path = "/organization/{organizationId}/usage/aggregated", operation_id = "getAggregatedUsage", tag = "usage", security(("bearer" = [])),
    params(
        ("organizationId" = String, Path),
        ("from" = Option<String>, Query, description = "default: all history"), ("to" = Option<String>, Query, description = "default: now"),
    ),
    responses((status = 200, body = AggregatedUsage), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn aggregated(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<AggregatedUsage>, ApiError> {
    let (organization_id, (from_ms, until_ms)) = (organization_param(&path)?, time_range(&queries)?);
    let used = requester.perform(ops::UseBySandbox { organization_id, from_ms, until_ms }).await?;
    let [cpu, memory, disk] = seconds(used.total.map(|total| total.used).unwrap_or_default());
    Ok(Json(AggregatedUsage {
        sandbox_count: used.count,
        first_start: used.total.map(|total| Timestamp(total.from_ms)),
        last_end: used.total.map(|total| Timestamp(total.until_ms)),
        total_cpu_seconds: cpu,
        total_ram_gb_seconds: memory,
        total_disk_gb_seconds: disk,
        total_gpu_seconds: 0,
    }))
}

fn time_range(queries: &QueryParams) -> Result<(u64, u64), ApiError> {
    Ok((queries.timestamp_ms("from")?.unwrap_or(0), queries.timestamp_ms("to")?.unwrap_or(u64::MAX)))
}

fn period(Span { from_ms, until_ms, used: ResourceTime(cpu, memory, disk) }: Span) -> UsagePeriod {
    let amount = |sum| div_round(sum, until_ms.saturating_sub(from_ms).max(1));
    UsagePeriod {
        start_at: Timestamp(from_ms),
        end_at: Timestamp(until_ms),
        cpu: amount(cpu),
        ram_gb: amount(memory),
        disk_gb: amount(disk),
        gpu: 0,
    }
}

fn seconds(ResourceTime(cpu, memory, disk): ResourceTime) -> [u64; 3] {
    [cpu, memory, disk].map(|sum| div_round(sum, 1_000))
}

fn div_round(sum: u64, divisor: u64) -> u64 {
    sum.saturating_add(divisor / 2) / divisor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_period_reports_average() {
        let merged =
            period(Span { from_ms: 1_000, until_ms: 4_000, used: ResourceTime(3_000, 4_500, 9_001) });

        assert_eq!((merged.cpu, merged.ram_gb, merged.disk_gb), (1, 2, 3));
        assert_eq!(seconds(ResourceTime(1_499, 1_500, 0)), [1, 2, 0]);
    }
}
