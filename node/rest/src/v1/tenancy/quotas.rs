//! Usage and quotas of organizations. A quota of 0 means unlimited.

use atoll_api_rest::{
    AvailableSandboxClass, DayOfUse, ErrorBody, OrganizationUsageOverview, RegionUsageOverview,
    UpdateOrganizationQuota, UpdateOrganizationRegionQuota,
};
use atoll_consensus::state::cluster::SNAPSHOTS_PER_ORGANIZATION_MAX;
use atoll_consensus::state::region::{Quota, ResourceTime};
use atoll_ops::cluster::DefaultQuota;
use atoll_ops::{QuotaChange, RegionUsage, regional as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::organizations::organization_param;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

const CLASS: &str = "container";

/// Returns the organization's current usage by region.
#[utoipa::path(
    get, path = "/organizations/{organizationId}/usage", operation_id = "getOrganizationUsageOverview", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = OrganizationUsageOverview), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn usage(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<OrganizationUsageOverview>, ApiError> {
    let organization_id = organization_param(&path)?;
    let usage = requester.perform(ops::Usage { organization_id }).await?;
    state.facts.refresh().await;
    Ok(Json(OrganizationUsageOverview {
        total_snapshot_quota: SNAPSHOTS_PER_ORGANIZATION_MAX as u32,
        current_snapshot_usage: state.facts.snapshot_count(organization_id) as u32,
        // Volumes count against the disk quota. Their number is unlimited.
        total_volume_quota: 0,
        current_volume_usage: usage.iter().map(|region| region.volumes).sum(),
        region_usage: usage.into_iter().map(overview).collect(),
    }))
}

/// Lists daily usage for the last 100 days, newest first. Stopped sandboxes use only disk space.
#[utoipa::path(
    get, path = "/organizations/{organizationId}/usage/days", operation_id = "listDaysOfUse", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [DayOfUse]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn days(requester: Requester, path: PathParams) -> Result<Json<Vec<DayOfUse>>, ApiError> {
    let usage = requester.perform(ops::Usage { organization_id: organization_param(&path)? }).await?;
    let region_days = |region: RegionUsage| {
        let name = region.region.to_string();
        region.days.into_iter().map(move |(day, used)| daily_usage(day, name.clone(), used))
    };
    let mut days: Vec<DayOfUse> = usage.into_iter().flat_map(region_days).collect();
    days.sort_by(|a, b| (&b.date, &a.region_id).cmp(&(&a.date, &b.region_id)));
    Ok(Json(days))
}

fn daily_usage(day: u64, region_id: String, ResourceTime(cpu, memory, disk): ResourceTime) -> DayOfUse {
    let epoch = time::OffsetDateTime::UNIX_EPOCH.date();
    let date = epoch.checked_add(time::Duration::days(day as i64)).unwrap_or(time::Date::MAX);
    // Round to four decimal places, about a third of a second.
    let hours = |ms: u64| (ms as f64 / 360.0).round() / 10_000.0;
    DayOfUse {
        date: date.to_string(),
        region_id,
        cpu_hours: hours(cpu),
        memory_gib_hours: hours(memory),
        disk_gib_hours: hours(disk),
    }
}

/// Sets the maximum size of a sandbox in every region. For administrators.
#[utoipa::path(
    patch, path = "/organizations/{organizationId}/quota", operation_id = "updateOrganizationQuota", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = UpdateOrganizationQuota,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_everywhere(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateOrganizationQuota>,
) -> Result<StatusCode, ApiError> {
    let UpdateOrganizationQuota { max_cpu_per_sandbox, max_memory_per_sandbox, max_disk_per_sandbox, others } =
        body;
    if let Some((name, _)) = others.iter().find(|(_, value)| !value.is_null()) {
        return Err(ApiError::Invalid(format!(
            "{name} cannot be set: it is the same for every organization"
        )));
    }
    let change = QuotaChange {
        cpu_per_sandbox: max_cpu_per_sandbox,
        memory_gib_per_sandbox: max_memory_per_sandbox,
        disk_gib_per_sandbox: max_disk_per_sandbox,
        ..Default::default()
    };
    requester
        .perform(ops::SetQuota { organization_id: organization_param(&path)?, region: None, change })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the organization's quota in one region. For administrators.
#[utoipa::path(
    patch, path = "/organizations/{organizationId}/quota/{regionId}", operation_id = "updateOrganizationRegionQuota", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("regionId" = String, Path)), request_body = UpdateOrganizationRegionQuota,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_in_region(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateOrganizationRegionQuota>,
) -> Result<StatusCode, ApiError> {
    let region = path.text("regionId")?;
    let region = region.parse().map_err(|_| ApiError::NotFound(format!("Region {region} not found")))?;
    let change = quota_change(&body);
    requester
        .perform(ops::SetQuota { organization_id: organization_param(&path)?, region: Some(region), change })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn quota_change(body: &UpdateOrganizationRegionQuota) -> QuotaChange {
    QuotaChange {
        total_cpu: body.total_cpu_quota,
        total_memory_gib: body.total_memory_quota,
        total_disk_gib: body.total_disk_quota,
        cpu_per_sandbox: body.max_cpu_per_sandbox,
        memory_gib_per_sandbox: body.max_memory_per_sandbox,
        disk_gib_per_sandbox: body.max_disk_per_sandbox,
    }
}

/// Updates and returns the default quota per organization and region. For administrators.
#[utoipa::path(
    patch, path = "/cluster/quota", operation_id = "updateDefaultQuota", tag = "cluster", security(("bearer" = [])),
    request_body = UpdateOrganizationRegionQuota,
    responses((status = 200, body = UpdateOrganizationRegionQuota), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_default(
    requester: Requester,
    Body(body): Body<UpdateOrganizationRegionQuota>,
) -> Result<Json<UpdateOrganizationRegionQuota>, ApiError> {
    let Quota { total, per_sandbox } =
        requester.perform(DefaultQuota { change: quota_change(&body) }).await?;
    Ok(Json(UpdateOrganizationRegionQuota {
        total_cpu_quota: Some(total.cpu),
        total_memory_quota: Some(total.memory_gib),
        total_disk_quota: Some(total.disk_gib),
        max_cpu_per_sandbox: Some(per_sandbox.cpu),
        max_memory_per_sandbox: Some(per_sandbox.memory_gib),
        max_disk_per_sandbox: Some(per_sandbox.disk_gib),
        sandbox_class: None,
    }))
}

#[utoipa::path(
    get, path = "/organizations/{organizationId}/available-sandbox-classes", operation_id = "listAvailableSandboxClasses", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [AvailableSandboxClass]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn classes(
    State(state): State<RestState>,
    _: Requester,
) -> Json<Vec<AvailableSandboxClass>> {
    state.facts.refresh().await;
    let class = |(region, _): (atoll_api::ids::RegionName, _)| AvailableSandboxClass {
        region_id: region.to_string(),
        sandbox_class: CLASS.to_owned(),
        gpu_available: false,
    };
    Json(state.facts.regions().into_iter().map(class).collect())
}

fn overview(usage: RegionUsage) -> RegionUsageOverview {
    let RegionUsage { region, quota, used, .. } = usage;
    let limit = |limit: u32| (limit > 0).then_some(limit);
    RegionUsageOverview {
        region_id: region.to_string(),
        sandbox_class: CLASS.to_owned(),
        total_cpu_quota: quota.total.cpu,
        current_cpu_usage: used.cpu,
        total_memory_quota: quota.total.memory_gib,
        current_memory_usage: used.memory_gib,
        total_disk_quota: quota.total.disk_gib,
        current_disk_usage: used.disk_gib,
        total_gpu_quota: 0,
        current_gpu_usage: 0,
        max_cpu_per_sandbox: limit(quota.per_sandbox.cpu),
        max_memory_per_sandbox: limit(quota.per_sandbox.memory_gib),
        max_disk_per_sandbox: limit(quota.per_sandbox.disk_gib),
        max_disk_per_non_ephemeral_sandbox: None,
        max_cpu_per_gpu: None,
        max_memory_per_gpu: None,
        max_disk_per_gpu: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daily_usage_has_date_and_hours() {
        let day = daily_usage(20_454, "eu".into(), ResourceTime(3_600_000, 1_800_000, 0));
        assert_eq!((day.date.as_str(), day.cpu_hours, day.memory_gib_hours), ("2026-01-01", 1.0, 0.5));
    }
}
