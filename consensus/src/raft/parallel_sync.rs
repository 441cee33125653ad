//! Lets a leader sync its log in parallel with its followers, as in section 10.2.1 of Ongaro's dissertation.
//! openraft only replicates an entry after it is reported as durable, so it is reported early. Three rules
//! keep this safe:
//!
//! - An entry that is not synced locally is neither applied nor announced as committed, because openraft has
//!   counted this replica towards the quorum.
//! - Changing the vote syncs all writes, so only a leader can have unsynced entries.
//! - The leader's vote is stored as uncommitted. Otherwise it could resume the same term after a crash, and
//!   reuse the index of a lost entry that a follower has.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::types::{LogId, Vote};

/// Tracks a log's background sync. Clones share the same state.
#[derive(Clone, Default)]
pub struct ParallelSync {
    /// `None` disables parallel sync.
    node_id: Option<u64>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_leader: bool,
    /// The first index covered by the latest sync, and that sync's completion.
    sync: Option<(u64, Synced)>,
}

type Synced = Shared<BoxFuture<'static, Result<(), String>>>;

impl ParallelSync {
    pub fn new(node_id: u64) -> ParallelSync {
        ParallelSync { node_id: Some(node_id), state: Arc::default() }
    }

    /// Records a vote change and returns the vote to store. Call this before appending further entries.
    pub fn on_vote(&self, vote: &Vote) -> Vote {
        let is_leader =
            vote.is_committed() && self.node_id.is_some() && vote.leader_id().voted_for() == self.node_id;
        self.state.lock().is_leader = is_leader;
        Vote { committed: vote.is_committed() && !is_leader, ..*vote }
    }

    pub fn is_allowed(&self) -> bool {
        self.state.lock().is_leader
    }

    /// Starts a background sync. The previous one must have finished.
    pub fn begin(&self, first_index: u64, sync: impl Future<Output = io::Result<()>> + Send + 'static) {
        let synced = AbortOnDropHandle::new(tokio::spawn(sync)).map(|joined| match joined {
            Ok(synced) => synced.map_err(|error| error.to_string()),
            Err(joined) => Err(joined.to_string()),
        });
        self.state.lock().sync = Some((first_index, synced.boxed().shared()));
    }

    pub async fn wait_until_synced(&self, entry: Option<LogId>) -> io::Result<()> {
        self.wait_until_index_synced(entry.map_or(0, |entry| entry.index)).await
    }

    pub async fn wait_until_all_synced(&self) -> io::Result<()> {
        self.wait_until_index_synced(u64::MAX).await
    }

    async fn wait_until_index_synced(&self, index: u64) -> io::Result<()> {
        let sync = self.state.lock().sync.clone().filter(|(first_index, _)| *first_index <= index);
        match sync {
            Some((_, synced)) => synced.await.map_err(io::Error::other),
            None => Ok(()),
        }
    }
}
