//! The events of a sandbox.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// Something that happened to a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TimelineEvent {
    /// The time of the last occurrence.
    pub at: Timestamp,
    /// Such as `started`, `failed_over` or `oom_kill`. Later releases may add kinds.
    pub kind: String,
    /// A description for people. Its wording may change.
    pub message: String,
    /// The number of occurrences.
    pub count: u32,
    /// Whether the event is a failure or loses work.
    pub warning: bool,
    /// The termination reason of a stop, failure, restart or deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The name of the node, or its ID if it was removed. For a move or failover, the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The name of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The start of the interval whose changes a failover has lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_from: Option<Timestamp>,
    /// The end of that interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_until: Option<Timestamp>,
}
