//! Sandbox listing with filters, sorting and pagination.

use atoll_api::isolation::Isolation;
use atoll_api_rest::{ErrorBody, ListSandboxesResponse, PaginatedSandboxes, SandboxState};
use atoll_ops::{Between, Bounds, Direction, ListSandboxes, Sort, SortBy, regional as ops};
use axum::Json;
use axum::response::{IntoResponse, Response};

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::QueryParams;
use crate::common::present;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: i64 = 200;
const PAGES_MAX: i64 = 1_000_000;
/// An upper bound for resource filters, above any valid resource amount.
const RESOURCE_MAX: i64 = 1 << 32;

/// Lists the organization's sandboxes in every region.
///
/// A sandbox that exists throughout is on exactly one page, even if it changes between requests. With `partial`, the
/// header `X-Atoll-Unreachable-Regions` lists the regions that are missing.
#[utoipa::path(
    get, path = "/sandbox", operation_id = "listSandboxes", tag = "sandbox", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query, description = "nextCursor of the previous page"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 200, description = "default: 100"),
        ("id" = Option<String>, Query, description = "ID prefix"),
        ("name" = Option<String>, Query, description = "name prefix"),
        ("labels" = Option<String>, Query, description = "a JSON object; all pairs must match"),
        ("includeErroredDeleted" = Option<bool>, Query, description = "include failed sandboxes that are being deleted"),
        ("includeWarm" = Option<bool>, Query, description = "include warm pool members"),
        ("states" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("snapshots" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("regionIds" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("sandboxClasses" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("minCpu" = Option<u32>, Query), ("maxCpu" = Option<u32>, Query),
        ("minGpu" = Option<u32>, Query), ("maxGpu" = Option<u32>, Query),
        ("minMemoryGiB" = Option<u32>, Query), ("maxMemoryGiB" = Option<u32>, Query),
        ("minDiskGiB" = Option<u32>, Query), ("maxDiskGiB" = Option<u32>, Query),
        ("isPublic" = Option<bool>, Query),
        ("isRecoverable" = Option<bool>, Query),
        ("createdAtAfter" = Option<String>, Query), ("createdAtBefore" = Option<String>, Query),
        ("lastEventAfter" = Option<String>, Query, description = "last used after this time"),
        ("lastEventBefore" = Option<String>, Query),
        ("autoDestroyAtAfter" = Option<String>, Query), ("autoDestroyAtBefore" = Option<String>, Query),
        ("sort" = Option<String>, Query, description = "name, cpu, memoryGib, diskGib, lastActivityAt or createdAt; default: createdAt"),
        ("order" = Option<String>, Query, description = "asc or desc; default: desc"),
        ("partial" = Option<bool>, Query, description = "omit unreachable regions instead of failing"),
    ),
    responses((status = 200, body = ListSandboxesResponse), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let request = parse_query(&queries, Pagination::Cursor)?;
    let page = requester.perform(ops::List(request)).await?;
    queries.check_complete(&page.unreachable_regions)?;
    let items = page.items.into_iter().map(|view| present::sandbox(view, &requester).into()).collect();
    let response = Json(ListSandboxesResponse { items, next_cursor: page.next_cursor }).into_response();
    Ok(present::with_unreachable_regions(response, &page.unreachable_regions))
}

/// Lists the organization's sandboxes in numbered pages, for older clients.
///
/// A page continues the previous one exactly if it is requested within a minute and from the same node.
#[utoipa::path(
    get, path = "/sandbox/paginated", operation_id = "listSandboxesPaginated_deprecated", tag = "sandbox", security(("bearer" = [])),
    params(
        ("page" = Option<u32>, Query, minimum = 1, description = "default: 1"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 200, description = "default: 100"),
        ("id" = Option<String>, Query, description = "part of the id"),
        ("name" = Option<String>, Query, description = "part of the name"),
        ("labels" = Option<String>, Query, description = "a JSON object; all pairs must match"),
        ("includeErroredDeleted" = Option<bool>, Query, description = "include failed sandboxes that are being deleted"),
        ("states" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("snapshots" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("regions" = Option<Vec<String>>, Query, description = "matches any of the values"),
        ("minCpu" = Option<u32>, Query), ("maxCpu" = Option<u32>, Query),
        ("minMemoryGiB" = Option<u32>, Query), ("maxMemoryGiB" = Option<u32>, Query),
        ("minDiskGiB" = Option<u32>, Query), ("maxDiskGiB" = Option<u32>, Query),
        ("lastEventAfter" = Option<String>, Query), ("lastEventBefore" = Option<String>, Query),
        ("sort" = Option<String>, Query, description = "id, name, state, snapshot, region, updatedAt, createdAt or lastActivityAt; default: createdAt"),
        ("order" = Option<String>, Query, description = "asc or desc; default: desc"),
        ("partial" = Option<bool>, Query, description = "omit unreachable regions instead of failing"),
    ),
    responses((status = 200, body = PaginatedSandboxes), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_numbered(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let request = parse_query(&queries, Pagination::Number)?;
    let (number, limit) = (u64::from(request.page.unwrap_or(1)), u64::from(request.limit));
    let page = requester.perform(ops::List(request)).await?;
    queries.check_complete(&page.unreachable_regions)?;
    let total = page.total.unwrap_or(page.items.len() as u64);
    let items = page.items.into_iter().map(|view| present::sandbox(view, &requester)).collect();
    let body = PaginatedSandboxes { items, total, page: number, total_pages: total.div_ceil(limit) };
    Ok(present::with_unreachable_regions(Json(body).into_response(), &page.unreachable_regions))
}

/// The pagination style. Each style has its own query parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pagination {
    Cursor,
    Number,
}

fn parse_query(queries: &QueryParams, pagination: Pagination) -> Result<ListSandboxes, ApiError> {
    let mut states = queries.all("states")?;
    if let Some(unknown) = states.iter().find(|state| !SandboxState::NAMES.contains(&state.as_str())) {
        return Err(ApiError::Invalid(format!("states: there is no state {unknown:?}")));
    }
    let classes = queries.all("sandboxClasses")?;
    let is_wanted =
        |level: &Isolation| classes.is_empty() || classes.iter().any(|class| class == level.class());
    let levels: Vec<Isolation> = Isolation::CLASSES.into_iter().filter(is_wanted).collect();
    // No sandbox has a GPU or another class. Map such filters to a state that never matches.
    let gpu = between(queries, "minGpu", "maxGpu")?;
    if levels.is_empty() || !gpu.contains(0) {
        states = vec!["unknown".to_owned()];
    }
    let regions = queries.all(if pagination == Pagination::Cursor { "regionIds" } else { "regions" })?;
    let regions = regions.iter().map(|region| region.parse()).collect::<Result<_, _>>();
    let cursor = if pagination == Pagination::Cursor { queries.text("cursor")? } else { None };
    if cursor.is_some_and(|cursor| !cursor.bytes().all(|b| b.is_ascii_graphic())) {
        return Err(ApiError::Invalid(
            "cursor is malformed: send nextCursor of the previous page".to_owned(),
        ));
    }
    let page = match pagination {
        Pagination::Cursor => None,
        Pagination::Number => Some(queries.number("page", 1..=PAGES_MAX)?.unwrap_or(1)),
    };
    let limit = queries.number("limit", 1..=LIMIT_MAX)?;
    let to_u32 = |number: i64| u32::try_from(number).expect("the range is small");
    let (id, name) = (queries.text("id")?.map(str::to_owned), queries.text("name")?.map(str::to_owned));
    let (prefixes, substrings) = match pagination {
        Pagination::Cursor => ((id, name), (None, None)),
        Pagination::Number => ((None, None), (id, name)),
    };
    Ok(ListSandboxes {
        cursor: cursor.map(str::to_owned),
        limit: limit.map_or(LIMIT_DEFAULT, to_u32),
        id_prefix: prefixes.0,
        name_prefix: prefixes.1,
        labels: queries.labels("labels")?,
        states,
        snapshots: queries.all("snapshots")?,
        regions: regions.map_err(|error| ApiError::Invalid(format!("regionIds: {error}")))?,
        bounds: Bounds {
            id_part: substrings.0,
            name_part: substrings.1,
            isolation: levels.first().copied().filter(|_| levels.len() == 1),
            cpu: between(queries, "minCpu", "maxCpu")?,
            memory_gib: between(queries, "minMemoryGiB", "maxMemoryGiB")?,
            disk_gib: between(queries, "minDiskGiB", "maxDiskGiB")?,
            public: queries.flag("isPublic")?,
            recoverable: queries.flag("isRecoverable")?,
            error_cases: Vec::new(),
            created_at_ms: period(queries, "createdAtAfter", "createdAtBefore")?,
            used_at_ms: period(queries, "lastEventAfter", "lastEventBefore")?,
            destroy_at_ms: period(queries, "autoDestroyAtAfter", "autoDestroyAtBefore")?,
            with_failed_deletes: queries.flag("includeErroredDeleted")?.unwrap_or_default(),
            with_warm: queries.flag("includeWarm")?.unwrap_or_default(),
        },
        sort: sort(queries, pagination)?,
        page: page.map(to_u32),
    })
}

fn sort(queries: &QueryParams, pagination: Pagination) -> Result<Sort, ApiError> {
    let sort_by = match (queries.text("sort")?, pagination) {
        (None | Some("createdAt"), _) => SortBy::Created,
        (Some("lastActivityAt"), _) => SortBy::Used,
        (Some("name"), _) => SortBy::Name,
        (Some("cpu"), Pagination::Cursor) => SortBy::Cpu,
        (Some("memoryGib"), Pagination::Cursor) => SortBy::Memory,
        (Some("diskGib"), Pagination::Cursor) => SortBy::Disk,
        (Some("id"), Pagination::Number) => SortBy::Id,
        (Some("state"), Pagination::Number) => SortBy::State,
        (Some("snapshot"), Pagination::Number) => SortBy::Snapshot,
        (Some("region"), Pagination::Number) => SortBy::Region,
        (Some("updatedAt"), Pagination::Number) => SortBy::Updated,
        (Some(_), Pagination::Cursor) => {
            return Err(ApiError::Invalid(
                "sort must be name, cpu, memoryGib, diskGib, lastActivityAt or createdAt".to_owned(),
            ));
        }
        (Some(_), Pagination::Number) => {
            return Err(ApiError::Invalid(
                "sort must be id, name, state, snapshot, region, updatedAt, createdAt or lastActivityAt"
                    .to_owned(),
            ));
        }
    };
    let direction = match queries.text("order")? {
        None | Some("desc") => Direction::Descending,
        Some("asc") => Direction::Ascending,
        Some(_) => return Err(ApiError::Invalid("order must be asc or desc".to_owned())),
    };
    Ok(Sort { by: sort_by, direction })
}

fn between(queries: &QueryParams, from: &str, to: &str) -> Result<Between, ApiError> {
    let bound = |name| Ok::<_, ApiError>(queries.number(name, 0..=RESOURCE_MAX)?.map(i64::unsigned_abs));
    Ok(Between { from: bound(from)?, to: bound(to)? })
}

/// Parses a time range with exclusive bounds.
fn period(queries: &QueryParams, after: &str, before: &str) -> Result<Between, ApiError> {
    let from = queries.timestamp_ms(after)?.map(|ms| ms.saturating_add(1));
    let to = queries.timestamp_ms(before)?.map(|ms| ms.saturating_sub(1));
    Ok(Between { from, to })
}
