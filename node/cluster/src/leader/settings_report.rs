//! Publishes this node's settings, so that the cluster's status can compare them even while the node is down.

use atoll_consensus::state::cluster::ClusterCommand;
use futures_util::future::BoxFuture;

use super::region::{RegionController, retry_until_decided};

impl RegionController {
    /// Reports each revision once. Call this after [`RegionController::announce`].
    pub fn report_settings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut changes = self.settings.changes();
            let mut reported = None;
            loop {
                let revision = self.settings.current().revision;
                if reported.replace(revision) != Some(revision) {
                    let report = Box::new(self.settings.report());
                    let command = match self.cluster.is_upgraded() {
                        true => ClusterCommand::ReportSettings { node_id: self.me, report },
                        false => self.update_node(Some(report)),
                    };
                    retry_until_decided("report this node's settings", || {
                        self.cluster.propose(command.clone())
                    })
                    .await;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        })
    }
}
