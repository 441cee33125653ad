//! Publishes this node's settings, so that the cluster's status can compare them even while the node is down.

use futures_util::future::BoxFuture;

use super::region::RegionController;

impl RegionController {
    /// Reports each revision once. A report also announces the node, so call this after [`RegionController::announce`].
    pub fn report_settings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut changes = self.settings.changes();
            let mut reported = None;
            loop {
                let revision = self.settings.current().revision;
                if reported.replace(revision) != Some(revision) {
                    self.update_node(Some(Box::new(self.settings.report()))).await;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        })
    }
}
