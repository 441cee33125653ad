//! Finds and lists sandboxes in the local replica, and waits for them to change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::access::Caller;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Desired;
use atoll_consensus::state::region::{Cursor, SandboxRecord};
use atoll_ops::*;

use crate::listing::matching::{Matcher, sort_keys};
use crate::plane::not_found;
use crate::region::{RegionHandler, bad_request};

impl RegionHandler {
    pub(crate) async fn find_latest(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        self.linearize().await?;
        self.find(caller, sandbox)
    }

    /// Finds a sandbox for a change that `apply` validates, so a stale record is acceptable. Reads
    /// linearizably only for an unknown ID, which may be new, and for a name, which may have been reused.
    pub(crate) async fn find_for_update(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        if let SandboxReference::Id(_) = sandbox
            && let Ok(view) = self.find(caller, sandbox)
        {
            return Ok(view);
        }
        self.find_latest(caller, sandbox).await
    }

    /// Finds a sandbox, including one that timed out in the queue, so that clients can see why it is gone.
    pub(crate) async fn find_including_timed_out(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let found = self.find_latest(caller, sandbox).await;
        let (Err(OpError::NotFound(_)), SandboxReference::Id(sandbox_id)) = (&found, sandbox) else {
            return found;
        };
        let timed_out = self.group.read(|region| {
            let record = region.timed_out(caller.organization_id, *sandbox_id)?;
            Some(self.view(*sandbox_id, record))
        });
        timed_out.map_or(found, Ok)
    }

    pub(crate) fn find(&self, caller: &Caller, sandbox: &SandboxReference) -> Result<SandboxView, OpError> {
        self.group
            .read(|state| {
                let sandbox_id = match sandbox {
                    SandboxReference::Id(id) => *id,
                    SandboxReference::Name(name) => *state.names.get(&caller.organization_id)?.get(name)?,
                };
                let record = state.sandboxes.get(&sandbox_id)?;
                let is_visible = record.organization_id == caller.organization_id
                    && record.desired != Desired::Deleted
                    && record.warm_pool().is_none()
                    && !record.is_volume();
                is_visible.then(|| self.view(sandbox_id, record))
            })
            .map(|view| self.with_build(view))
            .ok_or_else(|| not_found(sandbox))
    }

    /// Waits until `predicate` holds in the local replica, which already includes this node's proposals. On
    /// timeout or shutdown, returns the sandbox's current state. Returns `None` if it was deleted.
    pub(crate) async fn wait_for(
        &self,
        sandbox_id: SandboxId,
        max_wait: Duration,
        predicate: impl Fn(&SandboxRecord) -> bool,
    ) -> Result<Option<SandboxView>, OpError> {
        let until = Instant::now() + max_wait;
        let mut changes = self.group.changes();
        loop {
            changes.borrow_and_update();
            let remaining = until.saturating_duration_since(Instant::now());
            let is_last_check = remaining.is_zero() || self.draining.is_cancelled();
            // Every commit wakes every waiter, so the record is copied only once it is returned.
            let outcome = self.group.read(|state| match state.sandboxes.get(&sandbox_id) {
                Some(record) if record.desired != Desired::Deleted => {
                    (predicate(record) || is_last_check).then(|| Some(self.view(sandbox_id, record)))
                }
                _ => Some(None),
            });
            if let Some(view) = outcome {
                return Ok(view.map(|view| self.with_build(view)));
            }
            let changed = tokio::time::timeout(remaining, changes.changed());
            if let Some(Ok(Err(_closed))) = self.draining.run_until_cancelled(changed).await {
                return Err(OpError::Unavailable { message: "node is stopping".into(), retry_after_s: 1 });
            }
        }
    }

    pub(crate) fn view(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> SandboxView {
        SandboxView {
            sandbox_id,
            region: self.region.clone(),
            record: record.clone(),
            last_activity_at_ms: self.last_use()(sandbox_id, record),
            build: None,
        }
    }

    pub(crate) fn cached_order(&self, caller: &Caller, number: u64) -> Option<Order> {
        self.orders.find(caller.organization_id, number, Instant::now()).map(Arc::unwrap_or_clone)
    }

    pub(crate) fn last_use(&self) -> impl Fn(SandboxId, &SandboxRecord) -> u64 {
        move |sandbox_id, record| {
            record.last_user_change_ms().max(self.activity.last_ms(sandbox_id).unwrap_or(0))
        }
    }

    pub(crate) async fn list(&self, caller: &Caller, list: ListSandboxes) -> Result<SandboxPage, OpError> {
        self.linearize().await?;
        let after = list.cursor.as_deref().map(str::parse::<Cursor>).transpose().map_err(bad_request)?;
        let last_use = self.last_use();
        let matcher = Matcher::new(&list, &last_use);
        // Lock order: the cluster's state, then the region's.
        let (items, next_cursor) = self.cluster.read(|cluster| {
            self.group.read(|state| {
                let is_match =
                    |sandbox_id, record: &SandboxRecord| matcher.matches(cluster, sandbox_id, record);
                let page = state.list(caller.organization_id, is_match, after, list.limit as usize);
                let items = page
                    .items
                    .into_iter()
                    .map(|(sandbox_id, record)| self.view(sandbox_id, record))
                    .collect();
                (items, page.next.map(|next| next.to_string()))
            })
        });
        Ok(SandboxPage { items, next_cursor, unreachable_regions: Vec::new(), total: None })
    }

    pub(crate) async fn sort_keys(
        &self,
        caller: &Caller,
        list: &ListSandboxes,
    ) -> Result<Vec<(SortKey, SandboxId)>, OpError> {
        self.linearize().await?;
        let last_use = self.last_use();
        Ok(self.cluster.read(|cluster| {
            self.group.read(|state| {
                sort_keys(cluster, state, &self.region, caller.organization_id, list, &last_use)
            })
        }))
    }

    pub(crate) async fn fetch_matching(
        &self,
        caller: &Caller,
        list: &ListSandboxes,
        sandbox_ids: &[SandboxId],
    ) -> Result<Vec<SandboxView>, OpError> {
        self.linearize().await?;
        let last_use = self.last_use();
        let matcher = Matcher::new(list, &last_use);
        Ok(self.cluster.read(|cluster| {
            self.group.read(|state| {
                let records = sandbox_ids.iter().filter_map(|id| Some((*id, state.sandboxes.get(id)?)));
                records
                    .filter(|(_, record)| record.organization_id == caller.organization_id)
                    .filter(|(_, record)| list.bounds.with_warm || record.warm_pool().is_none())
                    .filter(|(sandbox_id, record)| matcher.matches(cluster, *sandbox_id, record))
                    .map(|(sandbox_id, record)| self.view(sandbox_id, record))
                    .collect()
            })
        }))
    }
}
