//! Sandbox listing with the filters of API v2.

use atoll_api_rest::SandboxState;
use atoll_ops::public_state::ErrorCase;
use atoll_ops::{Between, Bounds, Direction, ListSandboxes, Sort, SortBy, regional as ops};
use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};

use super::model::SandboxPage;
use super::present::{self, CLASS, NAME_LABEL};
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::QueryParams;
use crate::common::present::with_unreachable_regions;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: i64 = 200;
const MIB_PER_GIB: i64 = 1024;
const AMOUNT_MAX: i64 = 1 << 42;
/// A state that matches no sandbox.
const NO_MATCH_STATE: &str = "unknown";

/// Lists the matching sandboxes in all regions, newest first by default.
#[utoipa::path(
    get, path = "/sandboxes/search", operation_id = "searchSandboxes", tag = "sandboxes", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query, minimum = 1, maximum = 200),
        ("q" = Option<String>, Query, description = "part of the name"),
        ("name_prefix" = Option<String>, Query), ("id_prefix" = Option<String>, Query),
        ("labels" = Option<String>, Query, description = "a JSON object; all pairs must match. `name` matches the sandbox's name"),
        ("status" = Option<String>, Query, description = "comma-separated; matches any of the values"),
        ("class" = Option<String>, Query), ("region_ids" = Option<String>, Query), ("image_ref" = Option<String>, Query),
        ("persistent" = Option<bool>, Query), ("spot" = Option<bool>, Query),
        ("min_cores" = Option<u32>, Query), ("max_cores" = Option<u32>, Query),
        ("min_memory_mib" = Option<u32>, Query), ("max_memory_mib" = Option<u32>, Query),
        ("min_disk_mib" = Option<u32>, Query), ("max_disk_mib" = Option<u32>, Query),
        ("created_start_at" = Option<String>, Query), ("created_end_at" = Option<String>, Query),
        ("last_activity_start_at" = Option<String>, Query), ("last_activity_end_at" = Option<String>, Query),
        ("sort" = Option<String>, Query, description = "created_at, updated_at, last_activity_at, name, cores, memory_mib or disk_mib"),
        ("order" = Option<String>, Query, description = "asc or desc"),
    ),
    responses((status = 200, body = SandboxPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn search(
    State(state): State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    let mut labels = queries.labels("labels")?;
    let name = labels.remove(NAME_LABEL);
    let mut list = parse_query(&queries)?;
    list.labels = labels;
    if let Some(name) = &name {
        // Sort by name so that the exact match precedes longer names with this prefix.
        list.name_prefix = Some(name.clone());
        list.sort = Sort { by: SortBy::Name, direction: Direction::Ascending };
    }
    let mut page = requester.perform(ops::List(list)).await?;
    queries.check_complete(&page.unreachable_regions)?;
    if let Some(name) = &name {
        page.items.retain(|view| view.record.name == *name);
        page.next_cursor = None;
    }
    let total_relation =
        if page.next_cursor.is_some() || queries.text("cursor")?.is_some() { "gte" } else { "eq" };
    let body = SandboxPage {
        total: page.items.len() as u64,
        sandboxes: page.items.into_iter().map(|view| present::sandbox(&state, &requester, view)).collect(),
        next_cursor: page.next_cursor,
        total_relation,
    };
    Ok(with_unreachable_regions(Json(body).into_response(), &page.unreachable_regions))
}

fn parse_query(queries: &QueryParams) -> Result<ListSandboxes, ApiError> {
    let split_list = |name: &str| -> Result<Vec<String>, ApiError> {
        let text = queries.text(name)?.unwrap_or_default();
        Ok(text.split(',').filter(|entry| !entry.is_empty()).map(str::to_owned).collect())
    };
    let mut states: Vec<String> = Vec::new();
    let statuses = split_list("status")?;
    for status in &statuses {
        states.extend(v1_states(status)?.iter().map(|state| state.name().to_owned()));
    }
    let classes = split_list("class")?;
    // These filters ask for values that no sandbox has.
    let matches_nothing = !statuses.is_empty() && states.is_empty()
        || !classes.is_empty() && !classes.iter().any(|class| class == CLASS)
        || queries.flag("persistent")? == Some(false)
        || queries.flag("spot")? == Some(true);
    if matches_nothing {
        states = vec![NO_MATCH_STATE.to_owned()];
    }
    let regions: Result<_, _> = split_list("region_ids")?.iter().map(|region| region.parse()).collect();
    let cursor = queries.text("cursor")?;
    if cursor.is_some_and(|cursor| !cursor.bytes().all(|b| b.is_ascii_graphic())) {
        return Err(ApiError::Invalid(
            "cursor is malformed: send next_cursor of the previous page".to_owned(),
        ));
    }
    let limit = queries.number("limit", 1..=LIMIT_MAX)?.and_then(|limit| u32::try_from(limit).ok());
    Ok(ListSandboxes {
        cursor: cursor.map(str::to_owned),
        limit: limit.unwrap_or(LIMIT_DEFAULT),
        id_prefix: queries.text("id_prefix")?.map(str::to_owned),
        name_prefix: queries.text("name_prefix")?.map(str::to_owned),
        states,
        snapshots: queries.text("image_ref")?.map(str::to_owned).into_iter().collect(),
        regions: regions.map_err(|error| ApiError::Invalid(format!("region_ids: {error}")))?,
        bounds: Bounds {
            error_cases: statuses.iter().flat_map(|status| error_cases(status)).copied().collect(),
            name_part: queries.text("q")?.map(str::to_owned),
            cpu: between(queries, "cores", |cores| cores * 2, |cores| cores * 2)?,
            memory_gib: between(queries, "memory_mib", gib_at_least, gib_at_most)?,
            disk_gib: between(queries, "disk_mib", gib_at_least, gib_at_most)?,
            created_at_ms: period(queries, "created")?,
            used_at_ms: period(queries, "last_activity")?,
            ..Bounds::default()
        },
        sort: sort(queries)?,
        ..ListSandboxes::default()
    })
}

fn v1_states(status: &str) -> Result<&'static [SandboxState], ApiError> {
    use SandboxState::*;
    Ok(match status {
        "queued" | "assigned" => &[],
        "lost" => &[Error],
        "pending" => &[Creating, Forking, PendingBuild, BuildingSnapshot],
        "booting" => &[Starting, Restoring, Resuming],
        "running" => &[Started],
        "pausing" => &[Pausing],
        "paused" => &[Paused],
        "stopping" => &[Stopping],
        "stopped" => &[Stopped, Archiving, Archived],
        "deleting" => &[Destroying],
        "deleted" => &[Destroyed],
        "failed" => &[Error, BuildFailed],
        _ => return Err(ApiError::Invalid(format!("status: there is no {status:?}"))),
    })
}

fn error_cases(status: &str) -> &'static [ErrorCase] {
    match status {
        "failed" => &[ErrorCase::Failed],
        "lost" => &[ErrorCase::Lost],
        _ => &[],
    }
}

fn gib_at_least(mib: i64) -> i64 {
    (mib + MIB_PER_GIB - 1) / MIB_PER_GIB
}

fn gib_at_most(mib: i64) -> i64 {
    mib / MIB_PER_GIB
}

fn between(
    queries: &QueryParams,
    field: &str,
    convert_min: fn(i64) -> i64,
    convert_max: fn(i64) -> i64,
) -> Result<Between, ApiError> {
    let bound = |name: String| queries.number(&name, 0..=AMOUNT_MAX);
    Ok(Between {
        from: bound(format!("min_{field}"))?.map(|amount| convert_min(amount).unsigned_abs()),
        to: bound(format!("max_{field}"))?.map(|amount| convert_max(amount).unsigned_abs()),
    })
}

/// Parses a time range with an inclusive start and an exclusive end.
fn period(queries: &QueryParams, field: &str) -> Result<Between, ApiError> {
    let to = queries.timestamp_ms(&format!("{field}_end_at"))?.map(|ms| ms.saturating_sub(1));
    Ok(Between { from: queries.timestamp_ms(&format!("{field}_start_at"))?, to })
}

fn sort(queries: &QueryParams) -> Result<Sort, ApiError> {
    let by = match queries.text("sort")? {
        None | Some("created_at") => SortBy::Created,
        Some("updated_at") => SortBy::Updated,
        Some("last_activity_at") => SortBy::Used,
        Some("name") => SortBy::Name,
        Some("cores") => SortBy::Cpu,
        Some("memory_mib") => SortBy::Memory,
        Some("disk_mib") => SortBy::Disk,
        Some(_) => {
            let known = "created_at, updated_at, last_activity_at, name, cores, memory_mib or disk_mib";
            return Err(ApiError::Invalid(format!("sort must be {known}")));
        }
    };
    let direction = match queries.text("order")? {
        None | Some("desc") => Direction::Descending,
        Some("asc") => Direction::Ascending,
        Some(_) => return Err(ApiError::Invalid("order must be asc or desc".to_owned())),
    };
    Ok(Sort { by, direction })
}
