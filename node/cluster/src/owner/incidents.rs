//! Copies OOM kills and service exits from the daemons to the region's state, where they survive a failover.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use atoll_api::ids::SandboxId;
use atoll_api::incidents::{INCIDENTS_PATH, RESPONSE_BYTES_MAX};
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_common::clock::now_ms;
use atoll_consensus::group::RegionGroup;
use atoll_daemon_client::{Connection, Limits, Request};
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::Owner;
use crate::ticker::ticker;

/// Limits one collection, including the dial and the proposal.
pub const COLLECT_TIMEOUT: Duration = Duration::from_secs(3);
const LIMITS: Limits = Limits { timeout: COLLECT_TIMEOUT, body_bytes_max: RESPONSE_BYTES_MAX };
const ROUND_INTERVAL: Duration = Duration::from_secs(6);
/// A sandbox is quiet after this time without a request, a change or an incident.
const QUIET_AFTER_MS: u64 = 15_000;
/// A quiet sandbox is polled once in this many rounds, because a node can have thousands.
const QUIET_ROUNDS: u64 = 20;
const CONCURRENT_POLLS_MAX: usize = 8;

/// Reads a daemon's incidents, and records the new ones.
pub async fn collect(
    region: &RegionGroup,
    sandbox_id: SandboxId,
    placement: Placement,
    daemon: Box<dyn Connection>,
) -> Result<()> {
    let body = Request::get(INCIDENTS_PATH, LIMITS).text(daemon).await?;
    let incidents = serde_json::from_str(&body)?;
    if let Some(report) =
        region.read(|state| state.incident_report(sandbox_id, placement, incidents, now_ms()))
    {
        region.propose(report).await?;
    }
    Ok(())
}

impl Owner {
    pub fn collect_incidents(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let rounds = async move {
            let mut tick = ticker(ROUND_INTERVAL);
            for round in 0..u64::MAX {
                tick.tick().await;
                stream::iter(self.due_for_incidents(round))
                    .for_each_concurrent(CONCURRENT_POLLS_MAX, |(sandbox_id, placement)| {
                        self.poll_incidents(sandbox_id, placement)
                    })
                    .await;
            }
        };
        Box::pin(async move {
            cancel.run_until_cancelled(rounds).await;
        })
    }

    fn due_for_incidents(&self, round: u64) -> Vec<(SandboxId, Placement)> {
        let now_ms = now_ms();
        self.region.read(|state| {
            let due = state.active_assignments(self.me).filter(|(sandbox_id, record)| {
                let used_ms = self.activity.last_ms(*sandbox_id).unwrap_or(0);
                let active_ms =
                    used_ms.max(record.updated_at_ms).max(state.timelines.last_incident_ms(*sandbox_id));
                matches!((record.desired, &record.phase), (Desired::Running, Phase::Running))
                    && record.is_user_sandbox()
                    && !record.is_unresponsive()
                    && is_due(round, record.created_at_ms, now_ms.saturating_sub(active_ms))
            });
            due.map(|(sandbox_id, record)| (sandbox_id, record.placement)).collect()
        })
    }

    async fn poll_incidents(&self, sandbox_id: SandboxId, placement: Placement) {
        let poll = async {
            let daemon = self
                .runner
                .dial_as_owner(Incarnation { sandbox_id, generation: placement.generation })
                .await?;
            collect(&self.region, sandbox_id, placement, Box::new(daemon)).await
        };
        if let Err(error) = timeout(COLLECT_TIMEOUT, poll).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            debug!(%sandbox_id, %error, "cannot collect the sandbox's incidents; will retry");
        }
    }
}

/// The creation time spreads the quiet sandboxes over the rounds.
fn is_due(round: u64, created_at_ms: u64, quiet_for_ms: u64) -> bool {
    quiet_for_ms < QUIET_AFTER_MS || round % QUIET_ROUNDS == created_at_ms % QUIET_ROUNDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_sandbox_is_polled_rarely() {
        let rounds =
            |quiet_for_ms| (0..40).filter(|round| is_due(*round, 1_007, quiet_for_ms)).collect::<Vec<u64>>();

        assert_eq!(rounds(0).len(), 40);
        assert_eq!(rounds(QUIET_AFTER_MS), [7, 27]);
    }
}
