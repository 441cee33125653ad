//! Records which of this node's sandboxes the runner has frozen for lack of disk space, so that the API can say why
//! they do not respond.

use std::sync::Arc;
use std::time::Duration;

use atoll_consensus::state::region::{RegionCommand, Selection};
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{MAX_PROPOSALS_IN_FLIGHT, Owner};

/// The records are compared with the runner's state at least this often, which repeats lost reports.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

impl Owner {
    pub fn report_disk_pressure(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let reports = async move {
            let (mut frozen, mut selection) = (Vec::new(), Selection::default());
            loop {
                match timeout(RESYNC_INTERVAL, self.runner.frozen_for_disk(frozen.clone())).await {
                    Ok(Ok(changed)) => frozen = changed,
                    Ok(Err(error)) => {
                        debug!(%error, "cannot list the sandboxes that are waiting for disk space");
                        sleep(RESYNC_INTERVAL).await;
                    }
                    Err(_) => {}
                }
                self.record_frozen(&frozen, &mut selection).await;
            }
        };
        Box::pin(async move {
            cancel.run_until_cancelled(reports).await;
        })
    }

    async fn record_frozen(&self, frozen: &[Incarnation], selection: &mut Selection) {
        let commands: Vec<RegionCommand> =
            self.region.read(|state| {
                let candidates = selection.update(state, |record| {
                    record.is_on(self.me) && (!record.is_at_rest() || record.is_frozen_for_disk())
                });
                let outdated =
                    candidates.into_iter().filter_map(|(sandbox_id, record)| {
                        let placement = record.placement;
                        let is_frozen =
                            frozen.contains(&Incarnation { sandbox_id, generation: placement.generation });
                        (is_frozen != record.is_frozen_for_disk())
                            .then_some(RegionCommand::ReportDiskPressure { sandbox_id, placement, is_frozen })
                    });
                outdated.collect()
            });
        let propose = |command| async move {
            if let Err(error) = self.region.propose(command).await {
                debug!(%error, "cannot record that a sandbox is waiting for disk space; will retry");
            }
        };
        stream::iter(commands).for_each_concurrent(MAX_PROPOSALS_IN_FLIGHT, propose).await;
    }
}
