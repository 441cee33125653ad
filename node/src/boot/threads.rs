//! The threads that a node has beside those of its main runtime and of the edge.

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use crate::routing::tunnel::Tunnels;

/// Up to so many cores, the mesh has one thread. Beyond them, more threads are worth what it costs to hand work from one to the other.
const CORES_FOR_ONE_MESH_THREAD: usize = 4;
/// One task in so many is one that another thread has woken, as Raft does its connections.
const OUTSIDERS_EVERY: u32 = 2;

/// Raft's own threads: busy proxies and sandboxes must not delay its ticks. Two, as one may be copying the state for a snapshot.
pub(super) struct RaftThreads(Option<Runtime>);

impl RaftThreads {
    pub(super) fn start() -> Result<RaftThreads> {
        let runtime = Builder::new_multi_thread().worker_threads(2).thread_name("raft").enable_all().build();
        Ok(RaftThreads(Some(runtime.context("start Raft's threads")?)))
    }

    pub(super) fn handle(&self) -> Handle {
        self.0.as_ref().expect("present until dropped").handle().clone()
    }
}

impl Drop for RaftThreads {
    /// Tokio panics if a runtime is dropped within another one.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Where connections to other nodes are driven, and tunnels copied. One thread takes its tasks in turn, so what many tunnels have written goes out in
/// one datagram. The main runtime would send each write by itself, and wake another thread for it.
pub(super) struct MeshThreads {
    pub(super) drivers: Handle,
    pub(super) tunnels: Tunnels,
    /// Dropping it ends the thread. `None`: they are the main runtime's.
    _own: Option<oneshot::Sender<()>>,
}

impl MeshThreads {
    /// Call it on the main runtime.
    pub(super) fn start() -> Result<MeshThreads> {
        if std::thread::available_parallelism().is_ok_and(|cores| cores.get() > CORES_FOR_ONE_MESH_THREAD) {
            return Ok(MeshThreads { drivers: Handle::current(), tunnels: Tunnels::in_place(), _own: None });
        }
        MeshThreads::one()
    }

    fn one() -> Result<MeshThreads> {
        let ((own, dropped), (started, has_started)) = (oneshot::channel(), std::sync::mpsc::sync_channel(1));
        let (tunnels, carry_all) = Tunnels::elsewhere();
        let run = move || match Builder::new_current_thread()
            .global_queue_interval(OUTSIDERS_EVERY)
            .enable_all()
            .build()
        {
            Ok(runtime) => {
                let _ = started.send(Ok(runtime.handle().clone()));
                // A set yields after some sixty of its tasks. In one queue with hundreds of busy tunnels, the drivers were so late with heartbeats that
                // leaders were voted out.
                let behind_drivers = LocalSet::new();
                behind_drivers.spawn_local(carry_all);
                let _ = behind_drivers.block_on(&runtime, dropped);
            }
            Err(error) => drop(started.send(Err(error))),
        };
        std::thread::Builder::new().name("mesh".to_owned()).spawn(run).context("start the mesh's thread")?;
        let drivers = has_started.recv()?.context("start the mesh's runtime")?;
        Ok(MeshThreads { drivers, tunnels, _own: Some(own) })
    }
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
        let threads = MeshThreads::one().unwrap();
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
