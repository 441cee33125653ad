//! What a node offers, what a sandbox requires, and the comparison of the two.

use atoll_api::architecture::Architecture;
use atoll_api::isolation::IsolationSet;
use atoll_api::sandbox::{Resources, SandboxSpec};

use super::{NodeLoadView, Reason};
use crate::state::region::{RegionNode, RegionState, SandboxRecord, VolumeAffinity};

/// The optional features of a node's runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuntimeFeatures {
    /// Private networks for linked sandboxes.
    pub links: bool,
    /// Secrets and egress policies.
    pub egress_control: bool,
    pub volumes: bool,
    pub checkpoints: bool,
    /// Other nodes can start a fork from a disk that this node has captured.
    pub remote_forks: bool,
    pub buckets: bool,
}

impl RuntimeFeatures {
    pub const ALL: RuntimeFeatures = RuntimeFeatures {
        links: true,
        egress_control: true,
        volumes: true,
        checkpoints: true,
        remote_forks: true,
        buckets: true,
    };
    pub const DOCKER: RuntimeFeatures = RuntimeFeatures {
        links: false,
        egress_control: false,
        volumes: false,
        checkpoints: false,
        remote_forks: false,
        buckets: false,
    };
}

/// A node is assumed to have every feature until its first heartbeat, so that no request is rejected too early.
impl Default for RuntimeFeatures {
    fn default() -> RuntimeFeatures {
        RuntimeFeatures::ALL
    }
}

/// The kinds of sandbox that a node can run, regardless of its health and capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeCapabilities {
    pub isolation: IsolationSet,
    /// `None` matches any architecture.
    pub architecture: Option<Architecture>,
    pub features: RuntimeFeatures,
}

impl NodeCapabilities {
    /// Combines a node's registration with its last heartbeat.
    pub fn of(node: &RegionNode, load: Option<&NodeLoadView>) -> NodeCapabilities {
        NodeCapabilities {
            isolation: node.isolation_levels(),
            architecture: node.architecture,
            features: load.map(|load| load.features).unwrap_or_default(),
        }
    }

    /// Returns the first required capability that the node lacks.
    pub fn missing(self, required: RequiredCapabilities) -> Option<Reason> {
        let RequiredCapabilities { isolation, architecture, egress_control, buckets, volume_versions } =
            required;
        if let Some((own, required)) = self.architecture.zip(architecture)
            && own != required
        {
            Some(Reason::OtherArchitecture { required })
        } else if buckets && !self.features.buckets {
            Some(Reason::NoBucketClient)
        } else if volume_versions && !self.features.volumes {
            Some(Reason::NoVolumes)
        } else if egress_control && !self.features.egress_control {
            Some(Reason::NoEgressControl)
        } else {
            let required = isolation.levels().find(|level| !self.isolation.contains(*level))?;
            Some(Reason::NoIsolation { required })
        }
    }
}

/// The capabilities that a sandbox's node must have. The default requires none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequiredCapabilities {
    /// Has several levels if sandboxes share the node through a volume.
    pub isolation: IsolationSet,
    /// `None` allows any architecture.
    pub architecture: Option<Architecture>,
    pub egress_control: bool,
    pub buckets: bool,
    pub volume_versions: bool,
}

impl From<&SandboxSpec> for RequiredCapabilities {
    fn from(spec: &SandboxSpec) -> RequiredCapabilities {
        RequiredCapabilities {
            isolation: spec.isolation.into(),
            architecture: spec.architecture,
            egress_control: spec.needs_egress_control(),
            buckets: !spec.buckets.is_empty(),
            volume_versions: !spec.volume_versions.is_empty(),
        }
    }
}

/// Everything that a sandbox requires of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Requirements {
    pub resources: Resources,
    pub capabilities: RequiredCapabilities,
    /// The node of the volumes or other resources that the sandbox must run beside.
    pub affinity: VolumeAffinity,
}

impl From<&SandboxSpec> for Requirements {
    fn from(spec: &SandboxSpec) -> Requirements {
        Requirements { capabilities: spec.into(), ..Requirements::from(spec.resources) }
    }
}

impl From<Resources> for Requirements {
    fn from(resources: Resources) -> Requirements {
        Requirements {
            resources,
            capabilities: RequiredCapabilities::default(),
            affinity: VolumeAffinity::Any,
        }
    }
}

impl Requirements {
    /// Returns the requirements of an existing sandbox, whose disk needs the architecture on which it has run. They
    /// have no affinity, because volumes may move with the sandbox.
    pub fn of(region: &RegionState, record: &SandboxRecord) -> Requirements {
        let mut requirements = Requirements::from(&record.spec);
        requirements.capabilities.architecture = region.sandbox_architecture(record);
        requirements
    }

    /// Adds the resources and capabilities of another sandbox on the same node.
    pub fn plus(self, spec: &SandboxSpec) -> Requirements {
        let (own, other) = (self.capabilities, RequiredCapabilities::from(spec));
        let capabilities = RequiredCapabilities {
            isolation: own.isolation.with(spec.isolation),
            architecture: own.architecture.or(other.architecture),
            egress_control: own.egress_control || other.egress_control,
            buckets: own.buckets || other.buckets,
            volume_versions: own.volume_versions || other.volume_versions,
        };
        Requirements { resources: self.resources.plus(spec.resources), capabilities, affinity: self.affinity }
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::architecture::Architecture::{Amd64, Arm64};
    use atoll_api::isolation::Isolation::{Gvisor, SharedKernel};

    use super::*;

    #[test]
    fn each_missing_capability_has_its_reason() {
        let full = NodeCapabilities {
            isolation: IsolationSet::up_to(Gvisor),
            architecture: None,
            features: RuntimeFeatures::ALL,
        };
        let docker = NodeCapabilities {
            isolation: SharedKernel.into(),
            architecture: Some(Amd64),
            features: RuntimeFeatures::DOCKER,
        };
        let none = RequiredCapabilities::default();
        for (required, expected) in [
            (none, None),
            (
                RequiredCapabilities { architecture: Some(Amd64), isolation: SharedKernel.into(), ..none },
                None,
            ),
            (
                RequiredCapabilities { architecture: Some(Arm64), ..none },
                Some(Reason::OtherArchitecture { required: Arm64 }),
            ),
            (RequiredCapabilities { buckets: true, ..none }, Some(Reason::NoBucketClient)),
            (RequiredCapabilities { volume_versions: true, ..none }, Some(Reason::NoVolumes)),
            (RequiredCapabilities { egress_control: true, ..none }, Some(Reason::NoEgressControl)),
            (
                RequiredCapabilities { isolation: IsolationSet::up_to(Gvisor), ..none },
                Some(Reason::NoIsolation { required: Gvisor }),
            ),
        ] {
            assert_eq!(docker.missing(required), expected, "{required:?}");
            assert_eq!(full.missing(required), None, "{required:?}");
        }
    }
}
