//! Delivers a process's events to its connected clients. Output without a client is discarded.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, oneshot};

use crate::e2b::Reply;
use crate::http::errors::ApiError;

const SUBSCRIBERS_MAX: usize = 32;
const QUEUED_EVENTS_MAX: usize = 8;
/// A client that reads nothing for this long is disconnected, unless it is the only one.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

pub type Events = BoxStream<'static, Reply<Bytes>>;

struct Subscriber {
    output: mpsc::Sender<Bytes>,
    end: oneshot::Sender<Bytes>,
}

#[derive(Default)]
pub struct Fanout(Mutex<Vec<Subscriber>>);

impl Fanout {
    pub fn subscribe(&self) -> Reply<Events> {
        let mut subscribers = self.connected();
        if subscribers.len() >= SUBSCRIBERS_MAX {
            return Err(ApiError::too_many(format!(
                "a process can have at most {SUBSCRIBERS_MAX} clients; disconnect one first"
            )));
        }
        let (output, mut events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let (end, ended) = oneshot::channel();
        subscribers.push(Subscriber { output, end });
        let last = async {
            ended
                .await
                .map_err(|_| ApiError::too_many("this client read the output too slowly; connect again"))
        };
        Ok(stream::poll_fn(move |context| events.poll_recv(context))
            .map(Ok)
            .chain(stream::once(last))
            .boxed())
    }

    /// Waits for room in every client's queue, which applies backpressure to the process.
    pub async fn send(&self, event: Bytes) {
        let outputs: Vec<_> = self.connected().iter().map(|subscriber| subscriber.output.clone()).collect();
        for output in outputs {
            while let Err(SendTimeoutError::Timeout(_)) =
                output.send_timeout(event.clone(), STALL_TIMEOUT).await
            {
                let mut subscribers = self.connected();
                if subscribers.len() > 1 {
                    subscribers.retain(|subscriber| !subscriber.output.same_channel(&output));
                    break;
                }
            }
        }
    }

    /// Ends every stream with `end`, after its queued output.
    pub fn close(&self, end: &Bytes) {
        for subscriber in self.connected().drain(..) {
            let _ = subscriber.end.send(end.clone());
        }
    }

    fn connected(&self) -> MutexGuard<'_, Vec<Subscriber>> {
        let mut subscribers = self.0.lock();
        subscribers.retain(|subscriber| !subscriber.output.is_closed());
        subscribers
    }
}
