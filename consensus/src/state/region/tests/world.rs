//! A region fixture. After every command, it checks the invariants and that the state round-trips through
//! serialization.

use atoll_api::architecture::Architecture;
use atoll_api::ids::{Generation, NodeId, OrganizationId, RegionOrdinal, SandboxId, UserId};
use atoll_api::sandbox::{Desired, Phase, Placement, Resources, SandboxSpec};
use atoll_api::tokens::TokenHash;
use atoll_api::wire;

use crate::state::region::*;

pub(crate) const NOW_MS: u64 = 1_000_000;
pub(crate) const SMALL: Resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 3 };
pub(crate) const NODE_CAPACITY: Resources = Resources { cpu: 4, memory_gib: 8, disk_gib: 30 };
pub(crate) const SANDBOXES_MAX: u32 = 6;

pub(crate) const APPLIED: RegionOutcome = RegionOutcome::Applied;

pub(crate) fn rejected(rejection: RegionRejection) -> RegionOutcome {
    RegionOutcome::Rejected(rejection)
}

pub(crate) fn region(ordinal: u16) -> RegionOrdinal {
    RegionOrdinal::new(ordinal).unwrap()
}

pub(crate) fn sandbox_id(n: u8) -> SandboxId {
    SandboxId::new(region(0), [n; 14])
}

pub(crate) fn organization(n: u128) -> OrganizationId {
    OrganizationId(uuid::Uuid::from_u128(n))
}

/// Returns an issuer for user `n` in organization 1.
pub(crate) fn issuer(n: u128) -> Issuer {
    Issuer { organization_id: organization(1), user_id: UserId(uuid::Uuid::from_u128(n)), key: None }
}

pub(crate) fn token(n: u8) -> TokenHash {
    TokenHash::of(&format!("token {n}"))
}

pub(crate) fn at(node: u64, generation: u64) -> Placement {
    Placement { node_id: NodeId(node), generation: Generation(generation) }
}

pub(crate) fn failed(reason: &str) -> Phase {
    Phase::Failed { reason: reason.into() }
}

pub(crate) fn checkpoint(n: u8) -> SavedDisk {
    SavedDisk {
        image: format!("atoll.internal/o/s@sha256:{n}").into(),
        bytes: u64::from(n),
        taken_at_ms: NOW_MS,
        holders: [NodeId(1)].into(),
        mark: None,
        in_bucket: None,
    }
}

pub(crate) fn new_sandbox(name: &str, node: u64) -> NewSandbox {
    NewSandbox {
        organization_id: organization(1),
        name: name.into(),
        spec: SandboxSpec {
            snapshot: "base".into(),
            env: [("LANG".into(), "C.UTF-8".into())].into(),
            ..SandboxSpec::new("atoll/base:1", "daytona", SMALL)
        },
        labels: Default::default(),
        pinned_labels: Default::default(),
        public: false,
        intervals: Intervals {
            auto_stop_minutes: 15,
            auto_pause_minutes: 0,
            auto_archive_minutes: 10_080,
            auto_delete_minutes: -1,
            deletes_when_idle: None,
            timeout: None,
        },
        preview_token_hash: TokenHash::of(name),
        node_id: NodeId(node),
        destroy_at_ms: None,
        request: None,
        memory: None,
    }
}

pub(crate) fn create(n: u8, sandbox: NewSandbox) -> RegionCommand {
    RegionCommand::CreateSandbox { sandbox_id: sandbox_id(n), sandbox: Box::new(sandbox), now_ms: NOW_MS }
}

pub(crate) fn offer(node: u64) -> RegionCommand {
    RegionCommand::OfferNode {
        node_id: NodeId(node),
        total: NODE_CAPACITY,
        sandboxes_max: SANDBOXES_MAX,
        now_ms: NOW_MS,
        fence: None,
        isolation: None,
        min_isolation: None,
        vm: None,
        architecture: None,
    }
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) state: RegionState,
}

impl World {
    /// Region 0 with the nodes 1 to `count`, all Ready.
    pub(crate) fn with_nodes(count: u64) -> World {
        let mut world = World::default();
        world.accept(RegionCommand::BootstrapRegion {
            ordinal: region(0),
            metered_since_ms: None,
            itemized_since_ms: None,
            enables_timelines: false,
        });
        for node in 1..=count {
            world.accept(offer(node));
        }
        world
    }

    /// Adds a pending sandbox named `s<n>` on the node.
    pub(crate) fn pending(mut self, n: u8, node: u64) -> World {
        self.accept(create(n, new_sandbox(&format!("s{n}"), node)));
        self
    }

    pub(crate) fn running(self, n: u8, node: u64) -> World {
        let mut world = self.pending(n, node);
        world.accept(world.report(n, Phase::Running));
        world
    }

    pub(crate) fn stopped(self, n: u8, node: u64) -> World {
        let mut world = self.running(n, node);
        world.accept(world.set_desired(n, Desired::Stopped));
        world.accept(world.report(n, Phase::Stopped));
        world
    }

    pub(crate) fn deleting(self, n: u8, node: u64) -> World {
        let mut world = self.running(n, node);
        world.accept(world.set_desired(n, Desired::Deleted));
        world
    }

    /// Registers the architectures of the nodes 1, 2 and so on.
    pub(crate) fn set_architectures(&mut self, architectures: &[Architecture]) {
        for (node, own) in (1..).zip(architectures) {
            let mut command = offer(node);
            if let RegionCommand::OfferNode { architecture, .. } = &mut command {
                *architecture = Some(*own);
            }
            self.accept(command);
        }
    }

    pub(crate) fn health(mut self, node: u64, health: NodeHealth) -> World {
        self.accept(set_health(node, health));
        self
    }

    pub(crate) fn apply(&mut self, command: RegionCommand) -> RegionOutcome {
        let outcome = self.state.apply(command);
        self.state.check_invariants();
        let stored = wire::encode(&self.state).unwrap();
        assert_eq!(wire::decode::<RegionState>(&stored).unwrap(), self.state, "the state round-trips");
        outcome
    }

    pub(crate) fn accept(&mut self, command: RegionCommand) {
        let description = format!("{command:?}");
        assert_eq!(self.apply(command), APPLIED, "{description}");
    }

    /// Asserts that the command is rejected with `rejection` and leaves the state unchanged.
    pub(crate) fn reject(&mut self, command: RegionCommand, rejection: RegionRejection) {
        let before = self.state.clone();
        let description = format!("{command:?}");
        assert_eq!(self.apply(command), rejected(rejection), "{description}");
        assert_eq!(self.state, before, "a rejected command changes nothing: {description}");
    }

    pub(crate) fn record(&self, n: u8) -> &SandboxRecord {
        &self.state.sandboxes[&sandbox_id(n)]
    }

    pub(crate) fn phase(&self, n: u8) -> &Phase {
        &self.record(n).phase
    }

    /// Returns the owner's report for the current desired state.
    pub(crate) fn report(&self, n: u8, phase: Phase) -> RegionCommand {
        let record = self.record(n);
        report(n, record.placement, record.desired_version, phase)
    }

    pub(crate) fn set_desired(&self, n: u8, desired: Desired) -> RegionCommand {
        RegionCommand::SetDesired { sandbox_id: sandbox_id(n), desired, now_ms: NOW_MS + 1, reason: None }
    }
}

pub(crate) fn report(n: u8, placement: Placement, desired_version: u64, phase: Phase) -> RegionCommand {
    RegionCommand::ReportPhase {
        sandbox_id: sandbox_id(n),
        placement,
        desired_version,
        phase,
        now_ms: NOW_MS + 2,
        reason: None,
        is_saved: None,
    }
}

pub(crate) fn report_deleted(n: u8, placement: Placement) -> RegionCommand {
    RegionCommand::ReportDeleted { sandbox_id: sandbox_id(n), placement, now_ms: None }
}

pub(crate) fn set_health(node: u64, health: NodeHealth) -> RegionCommand {
    RegionCommand::SetNodeHealth { node_id: NodeId(node), health, now_ms: NOW_MS + 3 }
}

pub(crate) fn withdraw(node: u64) -> RegionCommand {
    RegionCommand::WithdrawNode { node_id: NodeId(node) }
}

pub(crate) fn place(n: u8, placement: Placement) -> RegionCommand {
    RegionCommand::PlaceSandbox { sandbox_id: sandbox_id(n), placement, now_ms: NOW_MS + 4 }
}

pub(crate) fn ssh_token(n: u8, token_number: u8, expires_at_ms: u64) -> RegionCommand {
    RegionCommand::IssueSshToken {
        token_hash: token(token_number),
        sandbox_id: sandbox_id(n),
        expires_at_ms,
        now_ms: NOW_MS,
        issuer: None,
        is_concurrent: false,
    }
}

pub(crate) fn preview_token(n: u8, token_number: u8, port: u16, expires_at_ms: u64) -> RegionCommand {
    RegionCommand::IssuePreviewToken {
        token_hash: token(token_number),
        sandbox_id: sandbox_id(n),
        port,
        expires_at_ms,
        issuer: None,
    }
}
