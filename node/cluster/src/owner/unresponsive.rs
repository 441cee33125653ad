//! Records which of this node's sandboxes have an unresponsive daemon, so that the API can say so on any node.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::state::region::RegionCommand;
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{MAX_PROPOSALS_IN_FLIGHT, Owner};

/// The records are compared with the runner's state at least this often, which repeats lost reports.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

impl Owner {
    pub fn report_unresponsive(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let reports = async move {
            let mut changes = self.runner.unresponsive_changes();
            while !matches!(timeout(RESYNC_INTERVAL, changes.changed()).await, Ok(Err(_))) {
                self.record_unresponsive().await;
            }
        };
        Box::pin(async move {
            cancel.run_until_cancelled(reports).await;
        })
    }

    async fn record_unresponsive(&self) {
        let unresponsive = self.runner.unresponsive();
        let commands: Vec<RegionCommand> = self.region.read(|state| {
            let outdated = state.active_assignments(self.me).filter_map(|(sandbox_id, record)| {
                let (placement, desired_version) = (record.placement, record.desired_version);
                let is_running = record.phase == Phase::Running && record.desired == Desired::Running;
                let is_unresponsive = is_running
                    && unresponsive.contains(&Incarnation { sandbox_id, generation: placement.generation });
                (is_unresponsive != record.is_unresponsive()).then_some(RegionCommand::ReportUnresponsive {
                    sandbox_id,
                    placement,
                    desired_version,
                    is_unresponsive,
                })
            });
            outdated.collect()
        });
        let propose = |command| async move {
            if let Err(error) = self.region.propose(command).await {
                debug!(%error, "cannot record whether a sandbox is responding; will retry");
            }
        };
        stream::iter(commands).for_each_concurrent(MAX_PROPOSALS_IN_FLIGHT, propose).await;
    }
}
