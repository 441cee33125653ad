//! Lists sandboxes.

use std::collections::BTreeMap;

use atoll_ops::{Direction, ListSandboxes, SandboxView, regional as ops};
use atoll_rest::adapter::{ApiError, QueryParams, Requester};
use axum::response::Response;

use crate::protocol::{self, PAGE_SIZE_MAX};
use crate::versions::Reference;
use crate::{present, templates};

/// The limit of the list without pagination.
const UNPAGED_MAX: u32 = 10_000;

pub(crate) async fn page(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let states = queries.all("state")?;
    let states: Vec<&str> = states.iter().flat_map(|list| list.split(',')).collect();
    if states.iter().any(|state| !matches!(*state, "running" | "paused")) {
        return Err(ApiError::Invalid("state must be running or paused".to_owned()));
    }
    list(&requester, &queries, &states, protocol::page_size(&queries)?).await
}

pub(crate) async fn running(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    list(&requester, &queries, &["running"], UNPAGED_MAX).await
}

/// The operation cannot filter by E2B's states or templates, so this reads its pages until `limit` sandboxes match.
async fn list(
    requester: &Requester,
    queries: &QueryParams,
    states: &[&str],
    limit: u32,
) -> Result<Response, ApiError> {
    let template = queries.text("template")?.map(|template| Reference::parse(template).tagged_name());
    let is_match = |view: &&SandboxView| {
        (states.is_empty() || states.contains(&present::state(&view.record)))
            && template.as_ref().is_none_or(|name| name == templates::of_sandbox(&view.record.spec))
    };
    let mut list = parse(queries)?;
    let mut items = Vec::new();
    loop {
        list.limit = PAGE_SIZE_MAX.min(limit - items.len() as u32);
        let page = requester.perform(ops::List(list.clone())).await?;
        queries.check_complete(&page.unreachable_regions)?;
        items.extend(page.items.iter().filter(is_match).map(present::detail));
        list.cursor = page.next_cursor;
        // Half a page is enough, because filling the remainder takes ever smaller reads.
        if list.cursor.is_none() || items.len() * 2 > limit as usize {
            return Ok(protocol::page(items, list.cursor));
        }
    }
}

fn parse(queries: &QueryParams) -> Result<ListSandboxes, ApiError> {
    let mut list = ListSandboxes {
        cursor: queries.long_text("nextToken").map(str::to_owned),
        labels: parse_metadata(queries.long_text("metadata").unwrap_or_default()),
        ..ListSandboxes::default()
    };
    list.bounds.created_at_ms.from = queries.timestamp_ms("startedAfter")?;
    list.sort.direction = match queries.text("order")? {
        None | Some("desc") => Direction::Descending,
        Some("asc") => Direction::Ascending,
        Some(_) => return Err(ApiError::Invalid("order must be asc or desc".to_owned())),
    };
    Ok(list)
}

/// Parses a query string whose keys and values were percent-encoded twice.
fn parse_metadata(filter: &str) -> BTreeMap<String, String> {
    let decode = |text: &str| {
        let escaped = text.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
        form_urlencoded::parse(escaped.as_bytes()).map(|(text, _)| text).collect::<String>()
    };
    form_urlencoded::parse(filter.as_bytes()).map(|(key, value)| (decode(&key), decode(&value))).collect()
}
