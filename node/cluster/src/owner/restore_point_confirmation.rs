//! Confirms to the region that a restore point taken before a sandbox stopped still matches its disk. Only then
//! can the region archive the sandbox without this node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::{CaptureOutcome, SandboxRecord, SavedDisk, Selection};
use atoll_runtime::{Flush, Incarnation};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio_util::sync::CancellationToken;

use super::Owner;
use crate::ticker::ticker;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_CHECKS: usize = 4;

/// The time of a record's last change and the mark of its restore point.
type Version = (u64, u64);

impl Owner {
    pub fn confirm_restore_points(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut tick, mut selection) = (ticker(POLL_INTERVAL), Selection::default());
            // Sandboxes whose disk has changed. A new restore point is pending for each.
            let mut changed: HashMap<SandboxId, Version> = HashMap::new();
            while cancel.run_until_cancelled(tick.tick()).await.is_some() {
                let started_at_ms = now_ms();
                let candidates: Vec<_> = self.region.read(|state| {
                    let records =
                        selection.update(state, |it| it.is_on(self.me) && unconfirmed(it).is_some());
                    let candidates = records.into_iter().filter_map(|(sandbox_id, record)| {
                        let last = unconfirmed(record)
                            .filter(|_| record.last_user_change_ms() <= started_at_ms)?
                            .clone();
                        let incarnation = Incarnation { sandbox_id, generation: record.placement.generation };
                        Some((incarnation, (record.updated_at_ms, last.mark?), last))
                    });
                    candidates.collect()
                });
                let (owner, known_changed) = (&self, &changed);
                let confirm = |(incarnation, version, last): (Incarnation, Version, SavedDisk)| async move {
                    let sandbox_id = incarnation.sandbox_id;
                    // If the runner returns an error, retry on the next tick.
                    if known_changed.get(&sandbox_id) == Some(&version)
                        || owner.runner.has_changed(incarnation, last.mark, Flush::BestEffort).await.ok()?
                    {
                        return Some((sandbox_id, version));
                    }
                    // Any write after this check goes into a restore point with a later timestamp.
                    let confirmed = SavedDisk { taken_at_ms: started_at_ms, ..last };
                    owner.captures.report_outcome(incarnation, CaptureOutcome::Taken(confirmed)).await;
                    None
                };
                let checks = stream::iter(candidates)
                    .map(confirm)
                    .buffer_unordered(MAX_CONCURRENT_CHECKS)
                    .collect::<Vec<_>>();
                let Some(checks) = cancel.run_until_cancelled(checks).await else { return };
                changed = checks.into_iter().flatten().collect();
            }
        })
    }
}

fn unconfirmed(record: &SandboxRecord) -> Option<&SavedDisk> {
    let will_be_archived = record.intervals.auto_archive_minutes > 0
        && (&record.phase, record.desired) == (&Phase::Stopped, Desired::Stopped)
        && !record.is_ephemeral();
    let stopped_at_ms = record.last_user_change_ms();
    let is_older = |last: &&SavedDisk| last.taken_at_ms < stopped_at_ms;
    record.storage.last_restore_point.as_ref().filter(is_older).filter(|_| will_be_archived)
}
