//! The state on which the agent bases its decisions.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api_rest::Cluster;

/// The ConfigMap key that exists once any agent has seen a node on its disk.
pub const INITIALIZED: &str = "initialized";
/// The ConfigMap key that holds the founder's claim: its machine's name, a space and a random value.
pub const BOOTSTRAP: &str = "bootstrap";
pub const MACHINE_PREFIX: &str = "machine.";
/// The instruction that erases the node.
pub const RESET: &str = "reset";

pub struct Observed {
    pub state: SharedState,
    pub pods: Pods,
    /// The contents of the release's Secret.
    pub secret: Credentials,
    pub is_draining: bool,
    pub local: LocalFiles,
    /// The size of the DaemonSet. Zero once the cluster exists, because only the bootstrap needs it.
    pub expected_nodes: usize,
    /// The status from a node that knows the leaders, or the reason why there is none.
    pub cluster: Result<Cluster, String>,
}

/// The ConfigMap that the agents share, also with agents of other versions during a rollout.
#[derive(Default)]
pub struct SharedState {
    pub resource_version: String,
    pub data: BTreeMap<String, String>,
}

impl SharedState {
    pub fn get(&self, key: &str) -> Option<&str> {
        self.data.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn machine(&self, name: &str) -> Option<MachineState> {
        MachineState::from_name(self.get(&format!("{MACHINE_PREFIX}{name}"))?)
    }

    pub fn machines(&self) -> impl Iterator<Item = (&str, MachineState)> {
        self.data
            .iter()
            .filter_map(|(key, value)| key.strip_prefix(MACHINE_PREFIX).zip(MachineState::from_name(value)))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineState {
    Empty,
    Member,
    Leaving,
}

impl MachineState {
    pub fn name(self) -> &'static str {
        match self {
            MachineState::Empty => "empty",
            MachineState::Member => "member",
            MachineState::Leaving => "leaving",
        }
    }

    fn from_name(name: &str) -> Option<MachineState> {
        [Self::Empty, Self::Member, Self::Leaving].into_iter().find(|state| state.name() == name)
    }
}

/// The release's scheduled pods.
#[derive(Default)]
pub struct Pods {
    pub nodes: Vec<Pod>,
    pub agents: Vec<Pod>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub machine: String,
    pub address: String,
    pub is_ready: bool,
}

#[derive(Clone, Default)]
pub struct Credentials {
    pub api_key: Option<String>,
    pub ca_pem: Option<String>,
}

#[derive(Default)]
pub struct LocalFiles {
    /// The first word of the instruction that the node's pod has not finished.
    pub instruction: Option<String>,
    pub has_node: bool,
    /// This machine's claim to the bootstrap, which a reboot or a replacement loses.
    pub claim: Option<String>,
    pub has_tried_to_join: bool,
    /// The node's CA and, on the founder, the first key.
    pub credentials: Credentials,
}

/// The state of all machines, which only the coordinator observes.
#[derive(Default)]
pub struct Machines {
    pub draining: BTreeSet<String>,
    /// The machines without a node's pod whose Kubernetes Node no longer exists.
    pub deleted: BTreeSet<String>,
    pub agent_replicas: usize,
}
