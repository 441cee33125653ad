//! Invariants that hold for a region's state after any sequence of commands.

use atoll_api::ids::Generation;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};

use super::index::Index;
use super::scheduling::queue::expiry_of;
use super::{Disk, RegionState, SandboxRecord, TIMED_OUT_MAX};

impl RegionState {
    /// Panics if an invariant is violated. Scans the whole state, so it is for tests only.
    pub fn check_invariants(&self) {
        for (sandbox_id, record) in &self.sandboxes {
            assert_eq!(Some(sandbox_id.region()), self.ordinal, "{sandbox_id} belongs to another region");
            let node_id = record.placement.node_id;
            assert!(
                !record.has_node() || self.nodes.contains_key(&node_id),
                "{sandbox_id} is placed on unknown node {node_id}"
            );
            check_disk(self, *sandbox_id, record);
            check_link(self, *sandbox_id, record);
            check_volumes(self, *sandbox_id, record);
            let has_had_owner = record.placement.generation >= Generation::FIRST;
            assert_ne!(
                has_had_owner,
                record.waiting.is_some(),
                "{sandbox_id} must be either placed or queued"
            );
            assert!(
                record.waiting.is_none() || record.spec.link.is_none(),
                "{sandbox_id} is both queued and linked"
            );
            assert!(record.desired_version >= 1, "{sandbox_id} has desired_version 0");
            assert!(
                record.created_at_ms <= record.updated_at_ms,
                "{sandbox_id} was updated before it was created"
            );
            assert!(
                !self.tombstones.contains_key(sandbox_id),
                "{sandbox_id} has both a record and a tombstone"
            );
            let holder = self.names.get(&record.organization_id).and_then(|names| names.get(&record.name));
            match record.desired {
                _ if record.warm_pool().is_some() => {
                    assert_ne!(
                        holder,
                        Some(sandbox_id),
                        "warm pool member {sandbox_id} must not hold a name"
                    );
                }
                Desired::Running | Desired::Stopped | Desired::Paused | Desired::Archived => {
                    assert_eq!(holder, Some(sandbox_id), "{sandbox_id} must hold its name {:?}", record.name);
                }
                Desired::Deleted => {
                    assert_ne!(holder, Some(sandbox_id), "deleted sandbox {sandbox_id} still holds its name");
                }
            }
        }
        for (organization_id, records) in &self.timed_out {
            assert!(
                (1..=TIMED_OUT_MAX).contains(&records.len()),
                "{organization_id} has an empty or oversized timed-out list"
            );
            for (sandbox_id, record) in records {
                assert!(
                    !self.sandboxes.contains_key(sandbox_id),
                    "timed-out sandbox {sandbox_id} still exists"
                );
                assert!(
                    expiry_of(*sandbox_id, record).is_some(),
                    "timed-out sandbox {sandbox_id} has no expiry"
                );
            }
        }
        for (organization_id, names) in &self.names {
            assert!(!names.is_empty(), "{organization_id} has an empty name map");
            for (name, sandbox_id) in names {
                let record = self.sandboxes.get(sandbox_id);
                let holds =
                    |r: &super::SandboxRecord| r.organization_id == *organization_id && r.name == *name;
                assert!(record.is_some_and(holds), "the name {name:?} does not match {sandbox_id}");
            }
        }
        let alive = |sandbox_id| {
            self.sandboxes.get(sandbox_id).is_some_and(|record| record.desired != Desired::Deleted)
        };
        for (token_hash, token) in &self.ssh_tokens {
            assert!(alive(&token.sandbox_id), "{token_hash:?} refers to a deleted sandbox");
            let exclusive = self.ssh_tokens_of(token.sandbox_id).filter(|(_, other)| !other.is_concurrent);
            assert!(
                exclusive.count() <= 1,
                "{} has several SSH tokens that are not concurrent",
                token.sandbox_id
            );
        }
        for (token_hash, token) in &self.preview_tokens {
            assert!(alive(&token.sandbox_id), "{token_hash:?} refers to a deleted sandbox");
        }
        assert_eq!(self.index, Index::build(self), "the index does not match the records");
        self.outbox.check();
        self.check_items();
    }
}

fn check_link(state: &RegionState, sandbox_id: SandboxId, record: &SandboxRecord) {
    let Some(link) = record.spec.link.as_ref().filter(|_| record.desired != Desired::Deleted) else { return };
    let other = state.sandboxes.get(&link.to).expect("a link target outlives its linked sandboxes");
    assert!(record.is_ephemeral(), "linked sandbox {sandbox_id} must be ephemeral");
    assert_eq!(
        other.placement.node_id, record.placement.node_id,
        "{sandbox_id} must be on the same node as {}",
        link.to
    );
    assert_eq!(
        (other.desired, &other.spec.link),
        (Desired::Running, &None),
        "{sandbox_id} has the invalid link target {}",
        link.to
    );
}

fn check_volumes(state: &RegionState, sandbox_id: SandboxId, record: &SandboxRecord) {
    for mounted in record.spec.kind.mounts().iter().filter(|_| record.desired != Desired::Deleted) {
        let volume =
            state.sandboxes.get(&mounted.volume).expect("a volume outlives the sandboxes that mount it");
        assert_ne!(
            volume.desired,
            Desired::Deleted,
            "{sandbox_id} mounts the deleted volume {}",
            mounted.volume
        );
    }
}

fn check_disk(state: &RegionState, sandbox_id: SandboxId, record: &SandboxRecord) {
    let has_saved_disk = matches!(record.storage.disk, Disk::Saved(_));
    if record.is_archived() {
        assert_eq!(
            record.desired,
            Desired::Archived,
            "archived sandbox {sandbox_id} has another desired state"
        );
        assert!(record.storage.captures.is_empty(), "archived sandbox {sandbox_id} has pending captures");
    }
    if record.desired == Desired::Archived {
        let either = has_saved_disk || record.is_archive_awaited();
        assert!(either, "{sandbox_id} has neither an archive nor a pending capture");
    } else {
        assert!(!record.is_archive_awaited(), "{sandbox_id} has an unrequested archive capture");
        assert!(
            record.phase != Phase::Archiving || record.desired == Desired::Deleted,
            "{sandbox_id} is archiving without a request"
        );
    }
    if record.is_disk_awaited()
        && record.origin.build.is_none()
        && !matches!(record.phase, Phase::Failed { .. })
    {
        let parent = record.origin.parent.and_then(|parent| state.sandboxes.get(&parent));
        let mut captures = parent.into_iter().flat_map(|parent| parent.storage.captures.values());
        let is_requested = captures.any(|purpose| purpose.forks().contains(&sandbox_id));
        assert!(is_requested, "fork {sandbox_id} has no pending capture");
    }
    assert!(
        record.origin.parent.is_none() || record.origin.build.is_none(),
        "{sandbox_id} is both a fork and a build"
    );
    if record.origin.build.is_some() && record.is_disk_awaited() {
        assert!(record.spec.image.is_empty(), "{sandbox_id} has an image before its build finished");
    }
    if record.warm_pool().is_some() {
        assert!(record.storage.captures.is_empty(), "warm pool member {sandbox_id} has pending captures");
        assert!(
            matches!(record.desired, Desired::Running | Desired::Deleted),
            "warm pool member {sandbox_id} has an invalid desired state"
        );
    }
    let newest = record.storage.captures.last_key_value().map_or(0, |(number, _)| *number);
    assert!(newest <= record.storage.captures_asked, "{sandbox_id} has a capture number beyond its counter");
    assert!(
        record.storage.restored_version <= Some(record.desired_version),
        "{sandbox_id} has a restored_version beyond its desired_version"
    );
}
