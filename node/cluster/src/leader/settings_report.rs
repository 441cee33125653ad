//! Publishes this node's settings, so that the cluster's status can compare them even while the node is down.

use atoll_consensus::Feature;
use futures_util::future::BoxFuture;

use super::region::RegionController;

impl RegionController {
    /// Reports each revision once. A report also announces the node, so call this after [`RegionController::announce`].
    pub fn report_settings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (mut state_changes, mut setting_changes) = (self.cluster.changes(), self.settings.changes());
            let mut reported = None;
            loop {
                let revision = self.settings.current().revision;
                if !self.cluster.supports(Feature::ClusterSettings) {
                    // An older node discards reports, and needs them after its upgrade.
                    reported = None;
                } else if reported.replace(revision) != Some(revision) {
                    self.update_node(Some(Box::new(self.settings.report()))).await;
                }
                let changed = tokio::select! {
                    changed = state_changes.changed() => changed,
                    changed = setting_changes.changed() => changed,
                };
                if changed.is_err() {
                    return;
                }
            }
        })
    }
}
