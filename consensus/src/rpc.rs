//! Request-response calls between replicas over pooled streams.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{StreamError, StreamHeader, read_message, write_message};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;

/// Larger than any proposal batch or append request.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
const IDLE_STREAMS_MAX: usize = 8;
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends requests to peers over streams of one type. Dropping a call cancels it and closes its stream instead
/// of returning it to the pool.
pub struct RpcClient {
    link: Arc<dyn Link>,
    header: StreamHeader,
    idle: Mutex<BTreeMap<NodeId, Vec<ByteStream>>>,
}

impl RpcClient {
    pub fn new(link: Arc<dyn Link>, header: StreamHeader) -> RpcClient {
        RpcClient { link, header, idle: Mutex::default() }
    }

    /// Sends a request and returns the response. The request must be idempotent, because it is retried on a
    /// new stream if a pooled stream fails.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        peer: NodeId,
        request: &Q,
    ) -> Result<A, LinkError> {
        if let Some(stream) = self.take_idle(peer)
            && let Ok(response) = self.call_on(peer, stream, request).await
        {
            return Ok(response);
        }
        let stream = self.link.open(peer, self.header.clone(), OPEN_TIMEOUT).await?;
        let response = self.call_on(peer, stream, request).await;
        response.map_err(|error| LinkError::Broken { peer, cause: error.to_string() })
    }

    /// Closes the pooled streams to all other peers, so that the mesh can close unused connections.
    pub fn retain_peers(&self, peers: &[NodeId]) {
        self.idle.lock().retain(|peer, _| peers.contains(peer));
    }

    async fn call_on<Q: Serialize, A: DeserializeOwned>(
        &self,
        peer: NodeId,
        mut stream: ByteStream,
        request: &Q,
    ) -> Result<A, StreamError> {
        write_message(&mut stream, request).await?;
        let response = read_message(&mut stream, MESSAGE_BYTES_MAX).await?;
        self.return_to_pool(peer, stream);
        Ok(response)
    }

    fn take_idle(&self, peer: NodeId) -> Option<ByteStream> {
        self.idle.lock().get_mut(&peer)?.pop()
    }

    fn return_to_pool(&self, peer: NodeId, stream: ByteStream) {
        let mut idle = self.idle.lock();
        let streams = idle.entry(peer).or_default();
        if streams.len() < IDLE_STREAMS_MAX {
            streams.push(stream);
        }
    }
}

/// Serves requests until the peer closes the stream or an error occurs.
pub async fn serve_requests<Q, A, F>(
    mut stream: ByteStream,
    mut handler: impl FnMut(Q) -> F,
) -> Result<(), StreamError>
where
    Q: DeserializeOwned,
    A: Serialize,
    F: Future<Output = A>,
{
    loop {
        let request = match read_message(&mut stream, MESSAGE_BYTES_MAX).await {
            Ok(request) => request,
            // Dropping an unfinished stream resets it, which discards a response that the peer has yet to
            // read.
            Err(StreamError::Ended) => {
                // This fails only if the peer no longer reads.
                let _ = stream.shutdown().await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        write_message(&mut stream, &handler(request).await).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::io::Cursor;

    use tokio::io::{duplex, join, split};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_server_finishes_the_stream_after_the_last_response() {
        let mut request: Vec<u8> = Vec::new();
        write_message(&mut request, &1_u32).await.unwrap();
        let (mut client, server) = duplex(1024);
        // The read half keeps the pipe open, so only a shutdown ends the stream.
        let (_read_half, write_half) = split(server);
        let stream: ByteStream = Box::new(join(Cursor::new(request), write_half));

        serve_requests(stream, |number: u32| ready(number + 1)).await.unwrap();

        assert_eq!(read_message::<_, u32>(&mut client, MESSAGE_BYTES_MAX).await.unwrap(), 2);
        let end = timeout(OPEN_TIMEOUT, read_message::<_, u32>(&mut client, MESSAGE_BYTES_MAX)).await;
        assert!(matches!(end, Ok(Err(StreamError::Ended))), "{end:?}");
    }
}
