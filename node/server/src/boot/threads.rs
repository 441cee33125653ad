//! The dedicated Raft and mesh thread, which is separate from the main runtime and the edge.

use anyhow::{Context, Result};
use atoll_cluster::routing::tunnel::TunnelExecutor;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

/// Up to this many cores, the mesh runs on one thread. With more, parallelism outweighs the cost of
/// cross-thread handoffs.
const CORES_FOR_ONE_MESH_THREAD: usize = 4;
/// Tokio's global queue interval. A low value promptly polls tasks woken by other threads, such as Raft after
/// a proposal.
const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// Raft runs on its own thread, so that proxies and sandboxes cannot delay its ticks. With two threads, its
/// tasks spend their time waking each other.
///
/// On machines with few cores, this thread also drives peer connections and copies tunnel data. Its tasks run
/// sequentially, so their writes are coalesced into one datagram. The main runtime would send each write
/// separately and wake another thread to do so.
pub(super) struct Threads {
    pub(super) raft: Handle,
    pub(super) drivers: Handle,
    pub(super) tunnels: TunnelExecutor,
    /// Dropping this stops the thread.
    _running: oneshot::Sender<()>,
}

impl Threads {
    /// Must be called on the main runtime, by the main thread, whose [priority](atoll_process::priority) Raft inherits.
    pub(super) fn start() -> Result<Threads> {
        if std::thread::available_parallelism().is_ok_and(|cores| cores.get() > CORES_FOR_ONE_MESH_THREAD) {
            let (raft, _running) = start_thread("raft", async {})?;
            return Ok(Threads {
                raft,
                drivers: Handle::current(),
                tunnels: TunnelExecutor::inline(),
                _running,
            });
        }
        Threads::shared_thread()
    }

    fn shared_thread() -> Result<Threads> {
        let (tunnels, tunnel_worker) = TunnelExecutor::on_local_set();
        let (drivers, _running) = start_thread("mesh", tunnel_worker)?;
        Ok(Threads { raft: drivers.clone(), drivers, tunnels, _running })
    }
}

/// Starts a single-threaded runtime that stops when the returned sender is dropped. `background` and its
/// local tasks yield to tasks spawned on the runtime.
fn start_thread(
    name: &str,
    background: impl Future<Output = ()> + Send + 'static,
) -> Result<(Handle, oneshot::Sender<()>)> {
    let ((running, dropped), (started, has_started)) = (oneshot::channel(), std::sync::mpsc::sync_channel(1));
    let mut runtime = Builder::new_current_thread();
    runtime.global_queue_interval(GLOBAL_QUEUE_INTERVAL).thread_name("raft-disk").enable_all();
    let run = move || match runtime.build() {
        Ok(runtime) => {
            let _ = started.send(Ok(runtime.handle().clone()));
            // A `LocalSet` yields after about 60 tasks. Sharing one queue with hundreds of busy tunnels would
            // delay the drivers' heartbeats enough to trigger elections.
            let local = LocalSet::new();
            local.spawn_local(background);
            let _ = local.block_on(&runtime, dropped);
        }
        Err(error) => drop(started.send(Err(error))),
    };
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(run).with_context(|| format!("start the thread `{name}`"))?;
    let handle = has_started.recv()?.with_context(|| format!("start the runtime of the thread `{name}`"))?;
    Ok((handle, running))
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Poll;

    use tokio::task::{JoinSet, yield_now};

    use super::*;

    const TUNNELS: usize = 2_000;

    #[tokio::test]
    async fn busy_tunnels_do_not_starve_drivers_and_stop_with_their_streams() {
        let threads = Threads::shared_thread().unwrap();
        let (polls, started, mut streams) =
            (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)), JoinSet::new());
        for _ in 0..TUNNELS {
            let (tunnels, polls, started) = (threads.tunnels.clone(), polls.clone(), started.clone());
            let busy = poll_fn(move |cx| {
                polls.fetch_add(1, Ordering::Relaxed);
                cx.waker().wake_by_ref();
                Poll::Pending
            });
            let tunnel = async move {
                started.fetch_add(1, Ordering::Relaxed);
                busy.await
            };
            streams.spawn(async move { tunnels.run(tunnel).await });
        }
        while started.load(Ordering::Relaxed) < TUNNELS {
            yield_now().await;
        }

        let counter = polls.clone();
        let driver = threads.drivers.spawn(async move {
            let before = counter.load(Ordering::Relaxed);
            yield_now().await;
            counter.load(Ordering::Relaxed) - before
        });
        let polls_during_yield = driver.await.unwrap();

        assert!(polls_during_yield < TUNNELS / 10, "{polls_during_yield}");
        streams.shutdown().await;
        while Arc::strong_count(&polls) > 1 {
            yield_now().await;
        }
    }
}
