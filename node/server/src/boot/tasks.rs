//! The node's background tasks, which shutdown waits for.

use futures_util::FutureExt;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

#[derive(Default)]
pub(super) struct Tasks {
    pub(super) tracker: TaskTracker,
}

impl Tasks {
    /// Boxes the task and discards its output, so that tokio's task harness is compiled once for all tasks.
    pub(super) fn spawn(&self, task: impl Future + Send + 'static) -> JoinHandle<()> {
        let task = async move {
            task.await;
        };
        self.tracker.spawn(task.boxed())
    }
}
