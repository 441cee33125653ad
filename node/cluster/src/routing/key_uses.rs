//! Tracks when API keys were last used. Each node persists its own observations in a file, and listing keys
//! queries all nodes. Key usage never enters a Raft log.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::tokens::TokenHash;
use atoll_common::clock::now_ms;
use atoll_common::files::write_private;
use atoll_consensus::group::ClusterGroup;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::warn;

const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a key listing waits for an unresponsive node.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_REQUEST_BYTES: usize = 4 << 20;

type Uses = Vec<(TokenHash, u64)>;

/// Last-use times by key hash. Only existing keys are tracked, which bounds the size.
pub struct KeyUses {
    file: PathBuf,
    used: Mutex<BTreeMap<TokenHash, u64>>,
    dirty: AtomicBool,
}

impl KeyUses {
    /// Loads the file. An unreadable file is treated as empty, because other nodes have most of the data.
    pub fn open(file: PathBuf) -> KeyUses {
        let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice::<Uses>(&bytes)?));
        let used = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(file = %file.display(), %error, "cannot load the last-use times of API keys");
            }
            Uses::new()
        });
        KeyUses { file, used: Mutex::new(used.into_iter().collect()), dirty: AtomicBool::new(false) }
    }

    pub fn record(&self, key_hash: TokenHash) {
        self.merge([(key_hash, now_ms())]);
    }

    /// Returns the last-use times of `keys` across all responsive nodes. The results are also stored locally,
    /// so they survive the loss of the node that observed them.
    pub async fn query_cluster(
        &self,
        cluster: &ClusterGroup,
        link: &dyn Link,
        keys: &[TokenHash],
    ) -> BTreeMap<TokenHash, u64> {
        let me = link.local_node();
        let others: Vec<_> =
            cluster.read(|state| state.nodes.keys().copied().filter(|id| *id != me).collect());
        let query = |node_id| call::<_, Uses>(link, node_id, StreamHeader::KeyUses, keys, REQUEST_TIMEOUT);
        self.merge(join_all(others.into_iter().map(query)).await.into_iter().flatten().flatten());
        self.lookup(keys).into_iter().collect()
    }

    pub async fn serve(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let keys: Vec<TokenHash> = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        Ok(respond(&mut stream, &self.lookup(&keys)).await?)
    }

    /// Saves the file periodically and at shutdown.
    pub async fn run_persistence(&self, cluster: &ClusterGroup, cancel: CancellationToken) {
        loop {
            let running = cancel.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await.is_some();
            if self.dirty.swap(false, Ordering::Relaxed) {
                cluster.read(|state| {
                    self.used.lock().retain(|key_hash, _| state.api_keys.contains_key(key_hash))
                });
                if let Err(error) = self.save().await {
                    warn!(%error, "cannot save the last-use times of API keys");
                }
            }
            if !running {
                return;
            }
        }
    }

    async fn save(&self) -> io::Result<()> {
        let bytes = serde_json::to_vec(&self.used.lock().iter().collect::<Vec<_>>())?;
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || write_private(&file, &bytes)).await?
    }

    fn merge(&self, uses: impl IntoIterator<Item = (TokenHash, u64)>) {
        let mut used = self.used.lock();
        for (key_hash, at_ms) in uses {
            let last_ms = used.entry(key_hash).or_default();
            if *last_ms < at_ms {
                *last_ms = at_ms;
                self.dirty.store(true, Ordering::Relaxed);
            }
        }
    }

    fn lookup(&self, keys: &[TokenHash]) -> Uses {
        let used = self.used.lock();
        keys.iter().filter_map(|key_hash| Some((*key_hash, *used.get(key_hash)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn latest_use_is_persisted_and_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key-uses.json");
        let keys = [TokenHash::of("used"), TokenHash::of("never")];
        let uses = KeyUses::open(file.clone());
        uses.merge([(keys[0], 7), (keys[0], 5)]);
        uses.save().await.unwrap();

        assert_eq!(KeyUses::open(file.clone()).lookup(&keys), [(keys[0], 7)]);
        std::fs::write(&file, "[[").unwrap();
        assert_eq!(KeyUses::open(file).lookup(&keys), []);
    }
}
