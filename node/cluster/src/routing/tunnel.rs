//! The owner's end of a tunnel: connects to the sandbox, sends the handshake response and relays bytes. It
//! never forwards to a third node.

use anyhow::Context;
use atoll_api::access::Target;
use atoll_api::ids::{Generation, SandboxId};
use atoll_linger::{OnReset, ServerStream};
use atoll_mesh::dial::{ByteStream, IdleTimer};
use atoll_mesh::relay::relay;
use atoll_mesh::stream::{respond, write_message};
use atoll_mesh::tunnel::TunnelResponse;
use atoll_reconciler::RunnerDialError;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tracing::debug;

use crate::routing::dialer::dial_error;
use crate::routing::local::LocalSandboxes;

/// Capacity of the queue that passes new tunnels to another thread. Senders wait when it is full.
const QUEUE_CAPACITY: usize = 256;

/// Determines where tunnels run.
#[derive(Clone)]
pub struct TunnelExecutor(Option<mpsc::Sender<BoxFuture<'static, ()>>>);

impl TunnelExecutor {
    /// Runs each tunnel on the task that accepted its stream.
    pub fn inline() -> TunnelExecutor {
        TunnelExecutor(None)
    }

    /// Runs tunnels on the `LocalSet` that polls the returned future.
    pub fn on_local_set() -> (TunnelExecutor, impl Future<Output = ()> + Send + 'static) {
        let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
        let driver = async move {
            while let Some(tunnel) = receiver.recv().await {
                tokio::task::spawn_local(tunnel);
            }
        };
        (TunnelExecutor(Some(sender)), driver)
    }

    /// Runs a tunnel to completion. Dropping the future cancels the tunnel.
    pub async fn run(
        &self,
        tunnel: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) -> anyhow::Result<()> {
        let Some(queue) = &self.0 else { return tunnel.await };
        let (mut result_tx, result_rx) = oneshot::channel();
        let task = async move {
            tokio::select! {
                biased;
                () = result_tx.closed() => {}
                outcome = tunnel => drop(result_tx.send(outcome)),
            }
        };
        // If the send fails, `result_rx` reports the error.
        let _ = queue.send(Box::pin(task)).await;
        result_rx.await.context("the tunnel task was dropped")?
    }
}

pub async fn serve_tunnel(
    sandboxes: &LocalSandboxes,
    sandbox_id: SandboxId,
    generation: Generation,
    target: Target,
    idle_timer: IdleTimer,
    mut tunnel: ByteStream,
) -> anyhow::Result<()> {
    let refusal = match sandboxes.dial(sandbox_id, generation, target, idle_timer).await {
        Ok(sandbox) => {
            let mut sandbox = ServerStream::new(sandbox, OnReset::FailAfterLinger);
            write_message(&mut tunnel, &TunnelResponse::Connected).await?;
            // An error here is the ordinary end of a proxied connection.
            let result = relay(&mut tunnel, &mut sandbox).await;
            debug!(?result, "tunnel ended");
            return Ok(());
        }
        Err(RunnerDialError::Stale { .. } | RunnerDialError::NotHere) => {
            TunnelResponse::Moved { current: None }
        }
        Err(error) => TunnelResponse::Refused(dial_error(error, target).into()),
    };
    debug!(?refusal, "tunnel refused");
    Ok(respond(&mut tunnel, &refusal).await?)
}
