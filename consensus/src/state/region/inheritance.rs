//! Decides what a fork, snapshot, rollback, move, failover and restore inherit from a sandbox.

use atoll_api::architecture::Architecture;
use atoll_api::ids::ImageRef;
use atoll_api::sandbox::{Egress, Placement, SandboxSpec};

use super::{Access, SandboxRecord, Storage};
use crate::state::cluster::SnapshotRecord;

/// A copy of a sandbox, or its next incarnation.
#[derive(Debug)]
pub enum Successor<'a> {
    /// `built_for` is the architecture of the files on the sandbox's disk.
    Fork {
        built_for: Option<Architecture>,
    },
    Snapshot {
        snapshot: &'a mut SnapshotRecord,
        built_for: Option<Architecture>,
    },
    Rollback {
        to: Placement,
        memory_image: Option<ImageRef>,
    },
    Move {
        to: Placement,
        memory_image: Option<ImageRef>,
    },
    /// A placement by the leader: after the loss of a node, after a restore of a backup, or from the queue.
    Failover {
        to: Placement,
    },
    /// A start from an archive.
    Restore {
        to: Placement,
    },
}

impl SandboxRecord {
    /// Removes from this record what the successor does not inherit, or fills in the snapshot. For a fork, call this
    /// on a clone of the parent's record.
    ///
    /// The patterns must not use `..`, so that a new field does not compile until it is listed. A copy must inherit
    /// every restriction. Replicas run the arms with a placement, so changing those requires the gate in
    /// [`crate::version`].
    pub fn pass_to(&mut self, successor: Successor<'_>) {
        let SandboxRecord {
            organization_id,
            spec,
            access,
            storage,
            placement,
            waiting,
            resize,
            stop_reason,
            destroy_at_ms,
            // Inherited by all but snapshots.
            labels: _,
            pinned_labels: _,
            intervals: _,
            // The sandbox's identity and past, which no copy inherits.
            name: _,
            created_at_ms: _,
            origin: _,
            termination: _,
            reported_cause: _,
            // Valid for one placement.
            unresponsive_at: _,
            node_isolation: _,
            // The lifecycle, which each command advances.
            desired: _,
            desired_version: _,
            phase: _,
            updated_at_ms: _,
            untouched_since_ms: _,
        } = self;
        let SandboxSpec {
            user,
            entrypoint,
            resources,
            egress,
            allow_sudo,
            isolation,
            architecture,
            link,
            // Inherited by all but snapshots, whose sandboxes get these from their own requests.
            snapshot: _,
            image: _,
            env: _,
            kind: _,
            buckets: _,
            volume_versions: _,
            secrets: _,
            services: _,
            docker: _,
        } = spec;
        let Access {
            // Inherited by all but snapshots.
            public: _,
            // Grants and revocations, which no copy inherits.
            public_ports: _,
            preview_token_hash: _,
            signing_key_version: _,
            previews_revoked_at_ms: _,
        } = access;
        let Storage {
            memory,
            suspension,
            restore_point_failure,
            is_unsaved,
            // Each command records the disk that its successor starts from.
            disk: _,
            last_restore_point: _,
            failover: _,
            restored_version: _,
            // No copy inherits these.
            captures: _,
            captures_asked: _,
            snapshot_taken: _,
            archive_failure: _,
            history: _,
            superseded: _,
            // Valid for one placement.
            frozen_at: _,
            ahead_at: _,
            evicted_at: _,
        } = storage;

        match successor {
            Successor::Fork { built_for } => {
                *architecture = built_for;
                *link = None;
                *destroy_at_ms = None;
                // The parent's node has not captured the memory yet.
                *memory = None;
                *suspension = None;
            }
            Successor::Snapshot { snapshot, built_for } => {
                snapshot.organization_id = Some(*organization_id);
                snapshot.architecture = built_for;
                snapshot.default_user.clone_from(user);
                snapshot.entrypoint.clone_from(entrypoint);
                snapshot.default_resources = *resources;
                snapshot.allow_sudo = *allow_sudo;
                snapshot.isolation = *isolation;
                snapshot.egress = (*egress != Egress::default()).then(|| Box::new(egress.clone()));
            }
            Successor::Rollback { to, memory_image } => {
                *placement = to;
                *memory = memory_image;
                *restore_point_failure = None;
                *is_unsaved = false;
                *stop_reason = None;
                *suspension = None;
            }
            Successor::Move { to, memory_image } => {
                *placement = to;
                *memory = memory_image;
                *restore_point_failure = None;
            }
            Successor::Failover { to } => {
                *placement = to;
                // Only the previous owner had any other memory image. A queued sandbox had no owner, so it keeps its image.
                if waiting.take().is_none() {
                    *memory = suspension.as_ref().and_then(|suspension| suspension.memory.clone());
                }
                *restore_point_failure = None;
                *is_unsaved = false;
                // The sandbox is recreated with `spec.resources`, so no resize is pending.
                resize.previous = None;
            }
            Successor::Restore { to } => *placement = to,
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::SnapshotId;
    use atoll_api::isolation::Isolation;
    use uuid::Uuid;

    use super::*;
    use crate::state::region::tests::world::{World, at};

    #[test]
    fn every_successor_inherits_the_restrictions() {
        let mut source = World::with_nodes(1).running(1, 1).record(1).clone();
        source.spec.egress.block_all = true;
        source.spec.isolation = Isolation::Gvisor;
        source.spec.allow_sudo = false;
        let mut snapshot =
            SnapshotRecord::preloaded(SnapshotId(Uuid::nil()), "image".into(), source.spec.resources, 0);
        let (to, built_for) = (at(2, 2), source.spec.architecture);

        for successor in [
            Successor::Fork { built_for },
            Successor::Snapshot { snapshot: &mut snapshot, built_for },
            Successor::Rollback { to, memory_image: None },
            Successor::Move { to, memory_image: None },
            Successor::Failover { to },
            Successor::Restore { to },
        ] {
            let mut record = source.clone();
            record.pass_to(successor);
            assert_eq!(record.spec, source.spec);
        }

        assert_eq!(snapshot.egress.as_deref(), Some(&source.spec.egress));
        assert_eq!((snapshot.isolation, snapshot.allow_sudo), (Isolation::Gvisor, false));
    }
}
