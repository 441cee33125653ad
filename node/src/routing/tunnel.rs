//! The owner's end of a tunnel: connects to the sandbox, answers, and copies bytes. It never forwards to a third node.

use atoll_api::access::Target;
use atoll_api::ids::{Generation, SandboxId};
use atoll_mesh::dial::{ByteStream, IdleTimer};
use atoll_mesh::relay::relay;
use atoll_mesh::stream::{answer, write_message};
use atoll_mesh::tunnel::TunnelAnswer;
use atoll_reconciler::RunnerDialError;
use tracing::debug;

use crate::routing::dialer::dial_error;
use crate::routing::local::LocalSandboxes;

pub async fn serve_tunnel(
    sandboxes: &LocalSandboxes,
    sandbox_id: SandboxId,
    generation: Generation,
    target: Target,
    idle_timer: IdleTimer,
    mut tunnel: ByteStream,
) -> anyhow::Result<()> {
    let refusal = match sandboxes.dial(sandbox_id, generation, target, idle_timer).await {
        Ok(mut sandbox) => {
            write_message(&mut tunnel, &TunnelAnswer::Connected).await?;
            // An error here is the ordinary end of a proxied connection.
            let carried = relay(&mut tunnel, &mut sandbox).await;
            debug!(?carried, "tunnel ended");
            return Ok(());
        }
        Err(RunnerDialError::Stale { .. } | RunnerDialError::NotHere) => {
            TunnelAnswer::Moved { current: None }
        }
        Err(error) => TunnelAnswer::Refused(dial_error(error, target).into()),
    };
    debug!(?refusal, "tunnel refused");
    Ok(answer(&mut tunnel, &refusal).await?)
}
