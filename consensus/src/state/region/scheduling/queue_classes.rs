//! Groups each organization's queued sandboxes into equivalence classes. The members of a class fit on the same
//! nodes, so the scheduler skips a whole class if its oldest member does not fit.

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Resources};

use crate::place::RequiredCapabilities;
use crate::state::region::{RegionState, SandboxRecord};

/// The fields of a record that decide where it can be placed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    organization_id: OrganizationId,
    resources: [u32; 3],
    capabilities: RequiredCapabilities,
    volumes: Vec<SandboxId>,
}

impl Class {
    fn of(record: &SandboxRecord) -> Class {
        let Resources { cpu, memory_gib, disk_gib } = record.spec.resources;
        Class {
            organization_id: record.organization_id,
            resources: [cpu, memory_gib, disk_gib],
            capabilities: RequiredCapabilities::from(&record.spec),
            volumes: record.spec.kind.mounts().iter().map(|mount| mount.volume).collect(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct QueueClasses {
    /// Each class's members, by sequence number. Empty classes have no entry.
    members: BTreeMap<Class, BTreeMap<u64, SandboxId>>,
    /// The oldest member of each class.
    heads: BTreeMap<(OrganizationId, u64), SandboxId>,
}

impl QueueClasses {
    /// Ignores a sandbox that should no longer start, for example because its image build has failed.
    pub(crate) fn insert(&mut self, number: u64, sandbox_id: SandboxId, record: &SandboxRecord) {
        if record.desired == Desired::Running && record.phase == Phase::Pending {
            self.update(Class::of(record), |members| {
                members.insert(number, sandbox_id);
            });
        }
    }

    pub(crate) fn remove(&mut self, number: u64, record: &SandboxRecord) {
        self.update(Class::of(record), |members| {
            members.remove(&number);
        });
    }

    fn update(&mut self, class: Class, change: impl FnOnce(&mut BTreeMap<u64, SandboxId>)) {
        let mut members = self.members.remove(&class).unwrap_or_default();
        if let Some((&number, _)) = members.first_key_value() {
            self.heads.remove(&(class.organization_id, number));
        }
        change(&mut members);
        if let Some((&number, &sandbox_id)) = members.first_key_value() {
            self.heads.insert((class.organization_id, number), sandbox_id);
            self.members.insert(class, members);
        }
    }
}

impl RegionState {
    /// Returns the sequence number and ID of the oldest member of each of the organization's classes, in FIFO
    /// order.
    pub(crate) fn class_heads(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (u64, SandboxId)> {
        let heads = self.index.queue_classes.heads.range((organization_id, 0)..=(organization_id, u64::MAX));
        heads.map(|((_, number), sandbox_id)| (*number, *sandbox_id))
    }

    /// Returns the sequence number and ID of the sandbox that follows `record` in its class.
    pub(crate) fn next_in_class(&self, record: &SandboxRecord) -> Option<(u64, SandboxId)> {
        let members = self.index.queue_classes.members.get(&Class::of(record))?;
        let from = record.waiting?.number.checked_add(1)?;
        members.range(from..).next().map(|(number, sandbox_id)| (*number, *sandbox_id))
    }
}
