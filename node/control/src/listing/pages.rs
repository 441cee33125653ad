//! Paginates sandboxes across all regions.
//!
//! Creation times never change, so the default order, newest first, uses keyset pagination. For any other
//! order, the node that serves the first page collects sort keys from each region and caches the sorted IDs.
//! Later pages read that order, locally or from that node, and fetch the sandboxes from their regions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId, SandboxId};
use atoll_api::wire;
use atoll_ops::regional::{self as ops, RegionOp};
use atoll_ops::*;
use futures_util::future::join_all;

use super::orders::OrderCursor;
use crate::listing::cursor::merge_pages;
use crate::plane::ControlPlane;
use crate::requirements::{confirm_rejection, require_region};

/// A region that does not respond within this time is reported as unreachable.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum attempts to fill a page, as sandboxes may have been deleted since they were sorted.
const MAX_REFILLS: usize = 3;

impl ControlPlane {
    pub(crate) async fn list(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: ListSandboxes,
    ) -> Result<SandboxPage, OpError> {
        for region in &list.regions {
            confirm_rejection(&self.cluster, || require_region(&self.cluster, region)).await?;
        }
        let has_order = list.cursor.as_deref().is_some_and(OrderCursor::has_prefix);
        let newest_first = list.sort == Sort::default() && list.page.is_none() && !list.bounds.with_warm;
        match newest_first && !has_order {
            true => self.list_newest_first(caller, request_id, list).await,
            false => self.list_sorted(caller, request_id, list).await,
        }
    }

    async fn list_newest_first(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: ListSandboxes,
    ) -> Result<SandboxPage, OpError> {
        let limit = list.limit as usize;
        let regions = self.regions_of(&list);
        let (pages, unreachable_regions) =
            self.query_regions(caller, request_id, regions, |_| ops::List(list.clone())).await?;
        let (items, next_cursor) = merge_pages(pages, limit);
        Ok(SandboxPage { items, next_cursor, unreachable_regions, total: None })
    }

    async fn list_sorted(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: ListSandboxes,
    ) -> Result<SandboxPage, OpError> {
        let limit = list.limit as usize;
        let (order, number, start) = self.resolve_order(caller, request_id, &list).await?;
        let (mut offset, mut items) = (start, Vec::new());
        let refills = if list.page.is_some() { 1 } else { MAX_REFILLS };
        for _ in 0..refills {
            let end = (offset + limit - items.len()).min(order.sandbox_ids.len());
            if offset >= end {
                break;
            }
            items.extend(
                self.fetch_matching(caller, request_id, &list, &order.sandbox_ids[offset..end]).await?,
            );
            offset = end;
        }
        let next_cursor = (offset < order.sandbox_ids.len() && offset > 0).then(|| {
            let after = order.sandbox_ids[offset - 1];
            OrderCursor { node_id: self.me(), number, offset, after }.to_string()
        });
        Ok(SandboxPage {
            items,
            next_cursor,
            unreachable_regions: order.unreachable_regions.clone(),
            total: list.page.map(|_| order.sandbox_ids.len() as u64),
        })
    }

    /// Returns the order that the page belongs to, its cache number on this node, and the page's offset.
    async fn resolve_order(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: &ListSandboxes,
    ) -> Result<(Arc<Order>, u64, usize), OpError> {
        let (organization_id, now) = (caller.organization_id, Instant::now());
        let query = ListSandboxes { cursor: None, page: None, limit: 0, ..list.clone() };
        let query = wire::encode(&(organization_id, query))
            .map_err(|error| OpError::Internal(format!("encode a list: {error}")))?;
        let mut cursor = None;
        if let Some(text) = &list.cursor {
            let parsed = text.parse::<OrderCursor>();
            let parsed = parsed.map_err(|error| OpError::BadRequest(error.to_string()))?;
            if let Some(order) = self.list_handler.orders.find(organization_id, parsed.number, now) {
                return Ok((order, parsed.number, parsed.offset));
            }
            let cached_on = parsed.node_id;
            let op = ops::KeptOrder { number: parsed.number };
            if cached_on != self.me()
                && let Some(Ok(response)) =
                    self.forwarder.call_node(cached_on, caller, request_id, op.into(), LIST_TIMEOUT).await
                && let Ok(Some(order)) = ops::KeptOrder::read(response)
            {
                let order = Arc::new(order);
                self.list_handler.orders.insert(parsed.number, organization_id, query, order.clone(), now);
                return Ok((order, parsed.number, parsed.offset));
            }
            cursor = Some(parsed);
        }
        let pages_before = list.page.map_or(0, |page| page.saturating_sub(1) as usize);
        let start = pages_before.saturating_mul(list.limit as usize);
        let reused = if pages_before > 0 { self.list_handler.orders.latest(&query, now) } else { None };
        // The number is needed only for cursors, which clients of numbered pages never see.
        if let Some(order) = reused {
            return Ok((order, 0, start));
        }
        let order = Arc::new(self.new_order(caller, request_id, list).await?);
        let start = cursor.map_or(start, |cursor| cursor.offset_in(&order));
        let number = rand::random();
        if order.sandbox_ids.len() > list.limit as usize {
            self.list_handler.orders.insert(number, organization_id, query, order.clone(), now);
        }
        Ok((order, number, start))
    }

    async fn new_order(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: &ListSandboxes,
    ) -> Result<Order, OpError> {
        let list = ListSandboxes { cursor: None, page: None, ..list.clone() };
        let regions = self.regions_of(&list);
        let (keys, unreachable_regions) =
            self.query_regions(caller, request_id, regions, |_| ops::Order(list.clone())).await?;
        let mut keys = keys.concat();
        // Keys contain the id, so no two are equal.
        match list.sort.direction {
            Direction::Ascending => keys.sort_unstable(),
            Direction::Descending => keys.sort_unstable_by(|a, b| b.cmp(a)),
        }
        let sandbox_ids = keys.into_iter().map(|(_, sandbox_id)| sandbox_id).collect();
        Ok(Order { sandbox_ids, unreachable_regions })
    }

    /// Fetches the given sandboxes in order, omitting any that no longer match.
    async fn fetch_matching(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: &ListSandboxes,
        sandbox_ids: &[SandboxId],
    ) -> Result<Vec<SandboxView>, OpError> {
        let list = ListSandboxes { cursor: None, page: None, ..list.clone() };
        let mut by_region: BTreeMap<RegionName, Vec<SandboxId>> = BTreeMap::new();
        for sandbox_id in sandbox_ids {
            if let Some(region) = self.region_by_ordinal(sandbox_id.region()) {
                by_region.entry(region).or_default().push(*sandbox_id);
            }
        }
        let regions = by_region.keys().cloned().collect();
        let op = |region: &RegionName| {
            let sandbox_ids = by_region.get(region).cloned().unwrap_or_default();
            ops::Listed { list: list.clone(), sandbox_ids }
        };
        let (responses, _) = self.query_regions(caller, request_id, regions, op).await?;
        let mut views: BTreeMap<SandboxId, SandboxView> =
            responses.into_iter().flatten().map(|view| (view.sandbox_id, view)).collect();
        Ok(sandbox_ids.iter().filter_map(|sandbox_id| views.remove(sandbox_id)).collect())
    }

    /// Queries the regions concurrently. Returns their responses and the regions that were unreachable.
    async fn query_regions<A: TypedOp + Into<RegionOp>>(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        regions: Vec<RegionName>,
        op: impl Fn(&RegionName) -> A,
    ) -> Result<(Vec<A::Response>, Vec<RegionName>), OpError> {
        let requests = regions.iter().map(|region| {
            let response = self.perform_in(region, caller, request_id, op(region).into());
            async move { (region.clone(), tokio::time::timeout(LIST_TIMEOUT, response).await) }
        });
        let (mut responses, mut unreachable_regions) = (Vec::new(), Vec::new());
        for (region, response) in join_all(requests).await {
            match response {
                Ok(Ok(response)) => responses.push(A::read(response)?),
                // An error in the local region fails the request. An unavailable remote region is only
                // reported.
                Ok(Err(error)) if region == self.home => return Err(error),
                Err(_) if region == self.home => {
                    let message = format!("region {region} did not respond in time; retry the request");
                    return Err(OpError::unavailable(message, 1));
                }
                Ok(Err(OpError::Unavailable { .. })) | Err(_) => unreachable_regions.push(region),
                Ok(Err(error)) => return Err(error),
            }
        }
        Ok((responses, unreachable_regions))
    }

    fn regions_of(&self, list: &ListSandboxes) -> Vec<RegionName> {
        let is_selected = |region: &RegionName| list.regions.is_empty() || list.regions.contains(region);
        std::iter::once(self.home.clone()).chain(self.other_regions()).filter(is_selected).collect()
    }

    fn me(&self) -> atoll_api::ids::NodeId {
        self.me
    }
}
