//! Measurements of the nodes and of the links between them, an Atoll extension.

use atoll_api::ids::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterDiagnostics {
    /// The responding node's clock at the end of the measurements.
    pub now: Timestamp,
    pub nodes: Vec<NodeDiagnostics>,
}

/// The measurements of one node. All but `id` and `error` are absent if the node did not respond.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeDiagnostics {
    #[schema(value_type = String)]
    pub id: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The node's release, such as `0.5.0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// How far the node's clock is ahead of the responding node's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// The largest possible error of `clockOffsetMs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_uncertainty_ms: Option<u64>,
    /// The expiry of the certificate that identifies the node to other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_expires_at: Option<Timestamp>,
    /// The earliest expiry of the node's publicly trusted certificates, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_certificate_expires_at: Option<Timestamp>,
    /// The links to up to four other nodes of each region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkDiagnostics>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct LinkDiagnostics {
    #[schema(value_type = String)]
    pub to: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<LinkFault>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_micros: Option<u64>,
    /// The largest IP packet that is known to arrive. The true MTU can be up to 40 bytes larger, and the search ends
    /// at about 6,400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    Unreachable,
    /// Small messages arrive, but full packets do not.
    DropsLargePackets,
}
