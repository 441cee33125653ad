//! openraft on tokio, with external ticks and a source of randomness that a simulation can seed.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use rand::RngCore;
use tokio::sync::Notify;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConsensusRuntime;

thread_local! {
    static SEEDED: Cell<Option<u64>> = const { Cell::new(None) };
}

tokio::task_local! {
    /// The tick source of the replica that spawned this task.
    static TICKS: Option<Arc<Notify>>;
}

/// Makes the replica that `start` creates tick when `ticks` is notified. openraft cannot stop or change its timer.
pub fn with_ticks<F: Future>(ticks: Arc<Notify>, start: F) -> impl Future<Output = F::Output> {
    TICKS.scope(Some(ticks), start)
}

fn current_ticks() -> Option<Arc<Notify>> {
    TICKS.try_with(|ticks| ticks.clone()).ok().flatten()
}

/// Seeds the election timeouts of all replicas that run on this thread.
pub fn seed_this_thread(seed: u64) {
    SEEDED.set(Some(seed));
}

pub fn random() -> u64 {
    ThreadRandom.next_u64()
}

/// Uses the thread's seeded sequence if there is one, and system randomness otherwise.
pub struct ThreadRandom;

impl RngCore for ThreadRandom {
    fn next_u32(&mut self) -> u32 {
        (self.next_u64() >> 32) as u32
    }

    fn next_u64(&mut self) -> u64 {
        match SEEDED.get() {
            None => rand::thread_rng().next_u64(),
            Some(state) => {
                // SplitMix64.
                let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
                SEEDED.set(Some(state));
                let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
                mixed ^ (mixed >> 31)
            }
        }
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand::Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}

impl AsyncRuntime for ConsensusRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ThreadRandom;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(TICKS.scope(current_ticks(), future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(TokioRuntime::sleep(duration))
    }

    /// In the pinned version of openraft, only the tick loop calls this.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        match current_ticks() {
            Some(ticks) => Box::pin(async move { ticks.notified().await }),
            None => Box::pin(TokioRuntime::sleep_until(deadline)),
        }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> ThreadRandom {
        ThreadRandom
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
