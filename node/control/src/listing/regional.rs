//! Lists the sandboxes of this node's region.

use std::sync::Arc;
use std::time::Instant;

use atoll_api::access::Caller;
use atoll_api::ids::SandboxId;
use atoll_consensus::state::region::{Cursor, SandboxRecord};
use atoll_ops::regional::{self as ops, ListOp};
use atoll_ops::*;

use super::matching::{Matcher, sort_keys};
use super::orders::OrderCache;
use crate::records::Records;
use crate::region::bad_request;

pub(crate) struct ListHandler {
    records: Arc<Records>,
    pub(super) orders: OrderCache,
}

impl ListHandler {
    pub(crate) fn new(records: Arc<Records>) -> ListHandler {
        ListHandler { records, orders: OrderCache::default() }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: ListOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            ListOp::List(ops::List(list)) => ops::List::reply(self.list(caller, list).await?),
            ListOp::Order(ops::Order(list)) => ops::Order::reply(self.sort_keys(caller, &list).await?),
            ListOp::Listed(ops::Listed { list, sandbox_ids }) => {
                ops::Listed::reply(self.fetch_matching(caller, &list, &sandbox_ids).await?)
            }
            ListOp::KeptOrder(ops::KeptOrder { number }) => {
                ops::KeptOrder::reply(self.cached_order(caller, number))
            }
        })
    }

    fn cached_order(&self, caller: &Caller, number: u64) -> Option<Order> {
        self.orders.find(caller.organization_id, number, Instant::now()).map(Arc::unwrap_or_clone)
    }

    async fn list(&self, caller: &Caller, list: ListSandboxes) -> Result<SandboxPage, OpError> {
        self.records.linearize().await?;
        let after = list.cursor.as_deref().map(str::parse::<Cursor>).transpose().map_err(bad_request)?;
        let last_use = self.records.last_use();
        let matcher = Matcher::new(&list, &last_use);
        // Lock order: the cluster's state, then the region's.
        let (items, next_cursor) = self.records.cluster.read(|cluster| {
            self.records.group.read(|state| {
                let is_match =
                    |sandbox_id, record: &SandboxRecord| matcher.matches(cluster, state, sandbox_id, record);
                let page = state.list(caller.organization_id, is_match, after, list.limit as usize);
                let items = page
                    .items
                    .into_iter()
                    .map(|(sandbox_id, record)| self.records.view(state, sandbox_id, record))
                    .collect();
                (items, page.next.map(|next| next.to_string()))
            })
        });
        Ok(SandboxPage { items, next_cursor, unreachable_regions: Vec::new(), total: None })
    }

    async fn sort_keys(
        &self,
        caller: &Caller,
        list: &ListSandboxes,
    ) -> Result<Vec<(SortKey, SandboxId)>, OpError> {
        self.records.linearize().await?;
        let last_use = self.records.last_use();
        Ok(self.records.cluster.read(|cluster| {
            self.records.group.read(|state| {
                sort_keys(cluster, state, &self.records.region, caller.organization_id, list, &last_use)
            })
        }))
    }

    async fn fetch_matching(
        &self,
        caller: &Caller,
        list: &ListSandboxes,
        sandbox_ids: &[SandboxId],
    ) -> Result<Vec<SandboxView>, OpError> {
        self.records.linearize().await?;
        let last_use = self.records.last_use();
        let matcher = Matcher::new(list, &last_use);
        Ok(self.records.cluster.read(|cluster| {
            self.records.group.read(|state| {
                let records = sandbox_ids.iter().filter_map(|id| Some((*id, state.sandboxes.get(id)?)));
                records
                    .filter(|(_, record)| record.organization_id == caller.organization_id)
                    .filter(|(_, record)| list.bounds.with_warm || record.warm_pool().is_none())
                    .filter(|(sandbox_id, record)| matcher.matches(cluster, state, *sandbox_id, record))
                    .map(|(sandbox_id, record)| self.records.view(state, sandbox_id, record))
                    .collect()
            })
        }))
    }
}
