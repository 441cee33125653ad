//! Lets a leader sync its log while its followers sync theirs, as in section 10.2.1 of Ongaro's dissertation. openraft sends an entry only when it is
//! told that the entry is on disk, so it is told early. Three rules keep that safe:
//!
//! - An entry that is not synced here is not applied, and no peer hears that it is committed: openraft has counted this replica for the quorum.
//! - A change of vote syncs all that was written, so only a leader ever has such an entry.
//! - The vote by which it leads is stored as that of a candidate. After a crash it would otherwise go on in the same term, and give the index of an
//!   entry that it has lost, and a follower has, to another one.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio_util::task::AbortOnDropHandle;

use super::types::{LogId, Vote};

/// Clones are of the same log.
#[derive(Clone, Default)]
pub struct Overlap {
    /// `None`: this log is always synced first.
    node_id: Option<u64>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    leads: bool,
    /// The last sync that was begun, and the first index that was not synced before it.
    sync: Option<(u64, Synced)>,
}

type Synced = Shared<BoxFuture<'static, Result<(), String>>>;

impl Overlap {
    pub fn of(node_id: u64) -> Overlap {
        Overlap { node_id: Some(node_id), state: Arc::default() }
    }

    /// Returns what is to be stored, before anything more is appended.
    pub fn votes(&self, vote: &Vote) -> Vote {
        let leads =
            vote.is_committed() && self.node_id.is_some() && vote.leader_id().voted_for() == self.node_id;
        self.state().leads = leads;
        Vote { committed: vote.is_committed() && !leads, ..*vote }
    }

    pub fn is_allowed(&self) -> bool {
        self.state().leads
    }

    /// The one before must have ended.
    pub fn begin(&self, first_index: u64, sync: impl Future<Output = io::Result<()>> + Send + 'static) {
        let synced = AbortOnDropHandle::new(tokio::spawn(sync)).map(|ended| match ended {
            Ok(synced) => synced.map_err(|error| error.to_string()),
            Err(ended) => Err(ended.to_string()),
        });
        self.state().sync = Some((first_index, synced.boxed().shared()));
    }

    pub async fn until_synced(&self, entry: Option<LogId>) -> io::Result<()> {
        self.until_index_synced(entry.map_or(0, |entry| entry.index)).await
    }

    pub async fn until_all_synced(&self) -> io::Result<()> {
        self.until_index_synced(u64::MAX).await
    }

    async fn until_index_synced(&self, index: u64) -> io::Result<()> {
        let sync = self.state().sync.clone().filter(|(first_index, _)| *first_index <= index);
        match sync {
            Some((_, synced)) => synced.await.map_err(io::Error::other),
            None => Ok(()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
