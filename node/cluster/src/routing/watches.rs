//! Keeps recent lookups in distant regions current, so that a request after a pause needs no lookup.
//!
//! A watch is a stream to the sandbox's owner. The owner sends the lookup's result, confirms it periodically, and ends
//! the stream as soon as the result changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_api::ids::NodeId;
use atoll_common::clock::now_ms;
use atoll_consensus::group::RegionGroup;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, respond, write_message};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::directory::{LocateRequest, LocateResponse, MAX_LOCATE_BYTES, REMOTE_CACHE_TTL, look_up};

const WATCHES_MAX: usize = 512;
const UNUSED_TIMEOUT: Duration = Duration::from_secs(300);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
const CONFIRMATION_INTERVAL_MS: u64 = 400;
/// Limits how often a busy region's changes wake a watch.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(super) struct Watches {
    link: Arc<dyn Link>,
    entries: Arc<Mutex<HashMap<LocateRequest, Watch>>>,
}

struct Watch {
    result: LocateResponse,
    used_at: Instant,
    confirmed_at: Option<Instant>,
}

impl Watches {
    pub(super) fn new(link: Arc<dyn Link>) -> Watches {
        Watches { link, entries: Arc::default() }
    }

    /// Returns the result of a lookup, if the owner has just confirmed it.
    pub(super) fn get(&self, request: &LocateRequest) -> Option<LocateResponse> {
        let mut entries = self.entries.lock();
        let watch = entries.get_mut(request)?;
        watch.used_at = Instant::now();
        (watch.confirmed_at?.elapsed() < REMOTE_CACHE_TTL).then(|| watch.result.clone())
    }

    /// Watches the result of a lookup, if the owner's region is distant. `neighbours` are the nodes of that region.
    pub(super) fn start(
        &self,
        owner: NodeId,
        neighbours: &[NodeId],
        request: LocateRequest,
        result: LocateResponse,
    ) {
        if !neighbours.iter().any(|node_id| self.link.is_distant(*node_id)) {
            return;
        }
        let mut entries = self.entries.lock();
        if entries.len() >= WATCHES_MAX || entries.contains_key(&request) {
            return;
        }
        entries.insert(request.clone(), Watch { result, used_at: Instant::now(), confirmed_at: None });
        let watches = self.clone();
        // The task ends with its stream, and so when the mesh closes.
        tokio::spawn(async move {
            let ended = watches.follow(owner, &request).await;
            debug!(%owner, ?ended, "a watch ended");
            watches.entries.lock().remove(&request);
        });
    }

    async fn follow(&self, owner: NodeId, request: &LocateRequest) -> Result<()> {
        let mut stream = self.link.open(owner, StreamHeader::Watch, SILENCE_TIMEOUT).await?;
        timeout(SILENCE_TIMEOUT, respond(&mut stream, request)).await??;
        let current: LocateResponse =
            timeout(SILENCE_TIMEOUT, read_message(&mut stream, MAX_LOCATE_BYTES)).await??;
        while self.confirm(request, &current) {
            timeout(SILENCE_TIMEOUT, stream.read_u8()).await??;
        }
        Ok(())
    }

    /// Returns whether the watch should continue.
    fn confirm(&self, request: &LocateRequest, current: &LocateResponse) -> bool {
        let mut entries = self.entries.lock();
        let Some(watch) = entries.get_mut(request).filter(|watch| watch.result == *current) else {
            return false;
        };
        watch.confirmed_at = Some(Instant::now());
        watch.used_at.elapsed() < UNUSED_TIMEOUT
    }
}

/// The owner's end of a watch. Each confirmation follows a linearizable read.
pub(super) async fn serve(region: &RegionGroup, mut stream: ByteStream) -> Result<()> {
    let request: LocateRequest = read_message(&mut stream, MAX_LOCATE_BYTES).await?;
    let mut changes = region.changes();
    region.linearize().await?;
    let result = region.read(|state| look_up(state, &request));
    let is_current = || region.read(|state| look_up(state, &request)) == result;
    write_message(&mut stream, &result).await?;
    loop {
        let changed = async {
            while changes.changed().await.is_ok() && is_current() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        // All watches wake together, so that they share the read and the packet.
        let delay = Duration::from_millis(CONFIRMATION_INTERVAL_MS - now_ms() % CONFIRMATION_INTERVAL_MS);
        if timeout(delay, changed).await.is_ok() {
            return Ok(());
        }
        region.linearize().await?;
        ensure!(is_current(), "the watched result has changed");
        stream.write_u8(0).await?;
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use atoll_api::tokens::TokenHash;
    use atoll_mesh::link::LinkError;
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    const MOMENT: Duration = Duration::from_millis(10);
    const RESULT: LocateResponse = LocateResponse::NotFound;

    struct OneStream(Mutex<Option<DuplexStream>>);

    #[async_trait]
    impl Link for OneStream {
        fn local_node(&self) -> NodeId {
            NodeId(1)
        }

        async fn open(&self, _: NodeId, _: StreamHeader, _: Duration) -> Result<ByteStream, LinkError> {
            Ok(Box::new(self.0.lock().take().unwrap()))
        }

        fn is_distant(&self, _: NodeId) -> bool {
            true
        }
    }

    fn request() -> LocateRequest {
        LocateRequest::SignedPreview(TokenHash::of("token"))
    }

    /// Starts a watch whose owner reports `current`, and returns the owner's end too.
    async fn watch(current: LocateResponse) -> (Watches, DuplexStream) {
        let (near, mut owner) = duplex(1024);
        let watches = Watches::new(Arc::new(OneStream(Mutex::new(Some(near)))));
        watches.start(NodeId(2), &[NodeId(2)], request(), RESULT);
        assert_eq!(watches.get(&request()), None);
        write_message(&mut owner, &current).await.unwrap();
        sleep(MOMENT).await;
        (watches, owner)
    }

    #[tokio::test(start_paused = true)]
    async fn a_result_is_used_only_while_the_owner_confirms_it() {
        let (watches, mut owner) = watch(RESULT).await;
        assert_eq!(watches.get(&request()), Some(RESULT));

        sleep(REMOTE_CACHE_TTL).await;
        assert_eq!(watches.get(&request()), None);

        owner.write_u8(0).await.unwrap();
        sleep(MOMENT).await;
        assert_eq!(watches.get(&request()), Some(RESULT));

        drop(owner);
        sleep(MOMENT).await;
        assert_eq!(watches.get(&request()), None);
    }

    #[tokio::test(start_paused = true)]
    async fn outdated_and_unused_watches_end() {
        let (outdated, _owner) = watch(LocateResponse::Unavailable(String::new())).await;
        assert!(outdated.entries.lock().is_empty());

        let (unused, mut owner) = watch(RESULT).await;
        let started = Instant::now();
        while owner.write_u8(0).await.is_ok() {
            assert!(started.elapsed() < 2 * UNUSED_TIMEOUT);
            sleep(REMOTE_CACHE_TTL).await;
        }
        assert!(started.elapsed() >= UNUSED_TIMEOUT && unused.entries.lock().is_empty());
    }
}
