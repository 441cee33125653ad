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
pub struct Remains<S> {
    pub state: S,
    pub voters: BTreeSet<NodeId>,
    /// Term and index of the last entry. The replica with the greater pair is the more up to date.
    pub last: (u64, u64),
}

impl Offline {
    /// Opens the storage. Fails while a node is using it.
    pub fn open(data_dir: &Path) -> anyhow::Result<Offline> {
        Ok(Offline::on(Arc::new(JournaledDisk::open(data_dir)?)))
    }

    pub fn on(disk: Arc<dyn Disk>) -> Offline {
        Offline { disk }
    }

    /// Loads the group's replica, or returns `None` if there is none.
    pub fn remains<S: Replicated>(&self, group: &GroupName) -> io::Result<Option<Remains<S>>> {
        let applied = self.applied::<S>(&space(group))?;
        Ok(applied.last.map(|last| Remains {
            voters: applied.membership.membership().voter_ids().map(NodeId).collect(),
            state: applied.contents.state,
            last: (last.leader_id.term, last.index),
        }))
    }

    /// Forces this node to be the group's only voter, and appends the commands. The entire local log is
    /// treated as committed, and entries that only other nodes had are lost. Running this on two nodes causes
    /// a split brain.
    pub fn go_on_alone<S: Replicated>(
        &self,
        group: &GroupName,
        me: NodeId,
        commands: &[S::Command],
    ) -> io::Result<()> {
        let space = space(group);
        let none = || io::Error::new(io::ErrorKind::NotFound, format!("there is no replica of {space}"));
        let last = self.applied::<S>(&space)?.last.ok_or_else(none)?;
        let voted = log::vote(&*self.disk, &space)?.map_or(0, |vote| vote.leader_id.term);
        let term = last.leader_id.term.max(voted) + 1;
        let log_id = |index| LogId::new(CommittedLeaderId::new(term, me.0), index);
        let mut payloads = vec![EntryPayload::Membership(alone(me))];
        for batch in batches::<S>(commands)? {
            payloads.push(EntryPayload::Normal(batch));
        }
        let entries: Vec<Entry> = payloads
            .into_iter()
            .zip(last.index + 1..)
            .map(|(payload, index)| Entry { log_id: log_id(index), payload })
            .collect();
        log::append(&*self.disk, &space, &Vote::new(term, me.0), &entries)
    }

    /// Creates a replica from `state` with this node as the only voter. Fails if a replica exists.
    pub fn begin_with<S: Replicated>(&self, group: &GroupName, me: NodeId, state: S) -> io::Result<()> {
        let space = space(group);
        if self.applied::<S>(&space)?.last.is_some() {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("there is a replica of {space}"),
            ));
        }
        let first = Some(LogId::new(CommittedLeaderId::new(1, me.0), 1));
        let mut applied = Applied::<S> {
            last: first,
            membership: StoredMembership::new(first, alone(me)),
            ..Applied::default()
        };
        applied.contents.state = state;
        applied.save(&*self.disk, &space).map(drop)
    }

    fn applied<S: Replicated>(&self, space: &str) -> io::Result<Applied<S>> {
        let mut applied = Applied::load(&*self.disk, space)?;
        let next = applied.last.map_or(0, |last| last.index + 1);
        for entry in log::entries_from(&*self.disk, space, next)? {
            applied.apply(&entry)?;
        }
        Ok(applied)
    }
}

fn alone(me: NodeId) -> Membership<u64, EmptyNode> {
    Membership::new(vec![BTreeSet::from([me.0])], BTreeMap::from([(me.0, EmptyNode {})]))
}

fn batches<S: Replicated>(commands: &[S::Command]) -> io::Result<Vec<Batch>> {
    // Use a new session, so that these commands are not deduplicated against earlier ones. No caller waits
    // for their outcomes.
    let run = random();
    let proposal = |(command, number): (&S::Command, u64)| {
        let command = Bytes(wire::encode(command).map_err(io::Error::other)?);
        Ok(Proposal {
            version: Proposal::VERSION,
            id: ProposalId { run, number, done_below: number },
            command,
        })
    };
    let numbered: Vec<(&S::Command, u64)> = commands.iter().zip(0..).collect();
    let batch = |some: &[(&S::Command, u64)]| {
        let proposals: io::Result<Vec<Proposal>> = some.iter().copied().map(proposal).collect();
        Ok(Batch { proposals: proposals? })
    };
    numbered.chunks(BATCH_COMMANDS).map(batch).collect()
}
