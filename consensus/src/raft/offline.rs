//! Offline access to a stopped node's replicas, for inspection, recovery from permanent quorum loss, and
//! restoring backups.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use atoll_api::ids::NodeId;
use atoll_api::wire;
use atoll_mesh::stream::GroupName;
use openraft::{CommittedLeaderId, EmptyNode, EntryPayload, Membership};

use super::log;
use super::machine::Applied;
use super::runtime::random;
use super::types::{Batch, Entry, LogId, Proposal, StoredMembership, Vote};
use crate::consensus::space;
use crate::disk::Disk;
use crate::disk::journaled::JournaledDisk;
use crate::replicated::Replicated;
use crate::sessions::{Bytes, ProposalId};

/// Commands per entry, chosen to keep entries no larger than a leader's.
const BATCH_COMMANDS: usize = 128;

/// The storage of a stopped node.
pub struct Offline {
    disk: Arc<dyn Disk>,
}

/// A replica's state after applying its entire log.
pub struct StoredReplica<S> {
    pub state: S,
    pub voters: BTreeSet<NodeId>,
    /// Term and index of the last entry. The replica with the greater pair is the more up to date.
    pub last: (u64, u64),
}

impl Offline {
    /// Opens the storage. Fails while a node is using it.
    pub fn open(data_dir: &Path) -> anyhow::Result<Offline> {
        Ok(Offline::with_disk(Arc::new(JournaledDisk::open(data_dir)?)))
    }

    pub fn with_disk(disk: Arc<dyn Disk>) -> Offline {
        Offline { disk }
    }

    /// Loads the group's replica, or returns `None` if there is none.
    pub fn load<S: Replicated>(&self, group: &GroupName) -> io::Result<Option<StoredReplica<S>>> {
        let applied = self.applied::<S>(&space(group))?;
        Ok(applied.last.map(|last| StoredReplica {
            voters: applied.membership.membership().voter_ids().map(NodeId).collect(),
            state: applied.contents.state,
            last: (last.leader_id.term, last.index),
        }))
    }

    /// Forces this node to be the group's only voter, and appends the commands. The entire local log is
    /// treated as committed, and entries that only other nodes had are lost. Running this on two nodes causes
    /// a split brain.
    pub fn force_single_voter<S: Replicated>(
        &self,
        group: &GroupName,
        node_id: NodeId,
        commands: &[S::Command],
    ) -> io::Result<()> {
        let space = space(group);
        let not_found = || io::Error::new(io::ErrorKind::NotFound, format!("there is no replica of {space}"));
        let last = self.applied::<S>(&space)?.last.ok_or_else(not_found)?;
        let voted = log::vote(&*self.disk, &space)?.map_or(0, |vote| vote.leader_id.term);
        let term = last.leader_id.term.max(voted) + 1;
        let log_id = |index| LogId::new(CommittedLeaderId::new(term, node_id.0), index);
        let mut payloads = vec![EntryPayload::Membership(single_voter(node_id))];
        for batch in batches::<S>(commands)? {
            payloads.push(EntryPayload::Normal(batch));
        }
        let entries: Vec<Entry> = payloads
            .into_iter()
            .zip(last.index + 1..)
            .map(|(payload, index)| Entry { log_id: log_id(index), payload })
            .collect();
        log::append(&*self.disk, &space, &Vote::new(term, node_id.0), &entries)
    }

    /// Creates a replica from `state` with this node as the only voter. Fails if a replica exists.
    pub fn bootstrap_with_state<S: Replicated>(
        &self,
        group: &GroupName,
        node_id: NodeId,
        state: S,
    ) -> io::Result<()> {
        let space = space(group);
        if self.applied::<S>(&space)?.last.is_some() {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("there is a replica of {space}"),
            ));
        }
        let first = Some(LogId::new(CommittedLeaderId::new(1, node_id.0), 1));
        let mut applied = Applied::<S> {
            last: first,
            membership: StoredMembership::new(first, single_voter(node_id)),
            ..Applied::default()
        };
        applied.contents.state = state;
        applied.save(&*self.disk, &space).map(drop)
    }

    fn applied<S: Replicated>(&self, space: &str) -> io::Result<Applied<S>> {
        let mut applied = Applied::load(&*self.disk, space)?;
        log::repair(&*self.disk, space, applied.last)?;
        let next = applied.last.map_or(0, |last| last.index + 1);
        for entry in log::entries_from(&*self.disk, space, next)? {
            applied.apply(&entry)?;
        }
        Ok(applied)
    }
}

fn single_voter(node_id: NodeId) -> Membership<u64, EmptyNode> {
    Membership::new(vec![BTreeSet::from([node_id.0])], BTreeMap::from([(node_id.0, EmptyNode {})]))
}

fn batches<S: Replicated>(commands: &[S::Command]) -> io::Result<Vec<Batch>> {
    // Use a new session, so that these commands are not deduplicated against earlier ones. No caller waits
    // for their outcomes.
    let session_id = random();
    let proposal = |(command, number): (&S::Command, u64)| {
        let command = Bytes(wire::encode(command).map_err(io::Error::other)?);
        Ok(Proposal {
            version: Proposal::VERSION,
            id: ProposalId { session_id, number, done_below: number },
            command,
        })
    };
    let numbered: Vec<(&S::Command, u64)> = commands.iter().zip(0..).collect();
    let batch = |chunk: &[(&S::Command, u64)]| {
        let proposals: io::Result<Vec<Proposal>> = chunk.iter().copied().map(proposal).collect();
        Ok(Batch { proposals: proposals? })
    };
    numbered.chunks(BATCH_COMMANDS).map(batch).collect()
}
