//! The handles that most of a node's components are constructed from.

use std::sync::Arc;

use atoll_api::ids::{NodeId, RegionName};
use atoll_common::secrets::Secrets;
use atoll_consensus::{ClusterGroup, Consensus, RegionGroup};
use atoll_mesh::link::Link;

use crate::membership::peers::Peers;
use crate::settings::LiveSettings;

/// This node's identity, its Raft replicas and its connections to other nodes. A constructor copies the handles that
/// its component needs.
pub struct NodeContext {
    pub me: NodeId,
    pub home: RegionName,
    pub consensus: Arc<Consensus>,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    pub link: Arc<dyn Link>,
    pub peers: Arc<Peers>,
    pub secrets: Arc<Secrets>,
    pub settings: Arc<LiveSettings>,
}
