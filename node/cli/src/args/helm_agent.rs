//! The arguments of the Helm chart's agent. The previous release's chart must be able to set them.

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub struct HelmAgentArgs {
    /// The task to perform.
    #[arg(value_enum)]
    pub task: HelmAgentTask,
    /// The name of this machine's Kubernetes Node.
    #[arg(long, env = "MACHINE")]
    pub machine: String,
    /// The name of the Helm release.
    #[arg(long, env = "RELEASE")]
    pub release: String,
    /// The namespace of the Helm release.
    #[arg(long, env = "NAMESPACE")]
    pub namespace: String,
    /// The region of the release's nodes.
    #[arg(long, env = "REGION")]
    pub region: String,
    /// The first of each node's four ports.
    #[arg(long, env = "BASE_PORT", value_parser = clap::value_parser!(u16).range(1..=65_532))]
    pub base_port: u16,
    /// The number of other nodes that must be ready before a node leaves.
    #[arg(long, env = "MIN_NODES", value_parser = clap::value_parser!(u16).range(1..))]
    pub min_nodes: u16,
    /// The only machine that may create the cluster, unless empty.
    #[arg(long, env = "FOUNDER", default_value = "")]
    pub founder: String,
    /// A node of a cluster that exists outside this release, unless empty.
    #[arg(long, env = "PEER", default_value = "")]
    pub peer: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum HelmAgentTask {
    /// Reconcile the node's membership until terminated.
    Run,
    /// If the machine is being drained, exit once its node has left.
    DrainHook,
}
