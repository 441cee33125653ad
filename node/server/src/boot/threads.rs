//! The thread that a node has beside those of its main runtime and of the edge.

use anyhow::{Context, Result};
use atoll_cluster::routing::tunnel::Tunnels;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

/// Up to so many cores, the mesh has one thread. Beyond them, more threads are worth what it costs to hand work from one to the other.
const CORES_FOR_ONE_MESH_THREAD: usize = 4;
/// One task in so many is one that another thread has woken, as a proposal does Raft's.
const OUTSIDERS_EVERY: u32 = 2;

/// Raft has one thread, where neither proxies nor sandboxes delay its ticks. With two, its tasks spend their time waking each other.
///
/// On few cores that thread also drives the connections to other nodes and copies tunnels. It takes its tasks in turn, so what many have written goes
/// out in one datagram. The main runtime would send each write by itself, and wake another thread for it.
pub(super) struct Threads {
    pub(super) raft: Handle,
    pub(super) drivers: Handle,
    pub(super) tunnels: Tunnels,
    /// Dropping it ends the thread.
    _running: oneshot::Sender<()>,
}

impl Threads {
    /// Call it on the main runtime.
    pub(super) fn start() -> Result<Threads> {
        if std::thread::available_parallelism().is_ok_and(|cores| cores.get() > CORES_FOR_ONE_MESH_THREAD) {
            let (raft, _running) = start_thread("raft", async {})?;
            return Ok(Threads { raft, drivers: Handle::current(), tunnels: Tunnels::in_place(), _running });
        }
        Threads::one_for_all()
    }

    fn one_for_all() -> Result<Threads> {
        let (tunnels, carry_all) = Tunnels::elsewhere();
        let (drivers, _running) = start_thread("mesh", carry_all)?;
        Ok(Threads { raft: drivers.clone(), drivers, tunnels, _running })
    }
}

/// A runtime of one thread, which ends when the sender is dropped. `behind` and its local tasks yield to the runtime's own.
fn start_thread(
    name: &str,
    behind: impl Future<Output = ()> + Send + 'static,
) -> Result<(Handle, oneshot::Sender<()>)> {
    let ((running, dropped), (started, has_started)) = (oneshot::channel(), std::sync::mpsc::sync_channel(1));
    let mut runtime = Builder::new_current_thread();
    runtime.global_queue_interval(OUTSIDERS_EVERY).thread_name("raft-disk").enable_all();
    let run = move || match runtime.build() {
        Ok(runtime) => {
            let _ = started.send(Ok(runtime.handle().clone()));
            // A set yields after some sixty of its tasks. In one queue with hundreds of busy tunnels, the drivers were so late with heartbeats that
            // leaders were voted out.
            let local = LocalSet::new();
            local.spawn_local(behind);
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
    async fn a_driver_waits_for_few_of_many_busy_tunnels_which_end_with_their_streams() {
        let threads = Threads::one_for_all().unwrap();
        let (turns, begun, mut streams) =
            (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)), JoinSet::new());
        for _ in 0..TUNNELS {
            let (tunnels, turns, begun) = (threads.tunnels.clone(), turns.clone(), begun.clone());
            let busy = poll_fn(move |cx| {
                turns.fetch_add(1, Ordering::Relaxed);
                cx.waker().wake_by_ref();
                Poll::Pending
            });
            let tunnel = async move {
                begun.fetch_add(1, Ordering::Relaxed);
                busy.await
            };
            streams.spawn(async move { tunnels.carry(tunnel).await });
        }
        while begun.load(Ordering::Relaxed) < TUNNELS {
            yield_now().await;
        }

        let counted = turns.clone();
        let driver = threads.drivers.spawn(async move {
            let before = counted.load(Ordering::Relaxed);
            yield_now().await;
            counted.load(Ordering::Relaxed) - before
        });
        let waited_for = driver.await.unwrap();

        assert!(waited_for < TUNNELS / 10, "{waited_for}");
        streams.shutdown().await;
        while Arc::strong_count(&turns) > 1 {
            yield_now().await;
        }
    }
}
