//! Sandboxes that run before anybody has asked for them.

use std::collections::BTreeMap;

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WarmPool {
    pub id: uuid::Uuid,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    /// Its name.
    pub snapshot: String,
    /// The region.
    pub target: String,
    /// The target number of ready sandboxes.
    pub pool: u32,
    /// How many are ready.
    pub current_size: u32,
    pub cpu: u32,
    /// GiB.
    pub mem: u32,
    /// GiB.
    pub disk: u32,
    pub os_user: String,
    pub env: BTreeMap<String, String>,
    /// Why the pool is below its target size, if known.
    pub error_reason: Option<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// A request to create a warm pool. Whole numbers may be written as floats, as some clients do.
#[derive(Debug, Clone, PartialEq, Deserialize, ToSchema)]
pub struct CreateWarmPool {
    /// Id or name. A pool serves creates from this snapshot with its own resources, whatever their environment, user, labels
    /// and name.
    pub snapshot: String,
    pub pool: f64,
    /// The region. Defaults to the region of the receiving node.
    pub target: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, ToSchema)]
pub struct UpdateWarmPool {
    /// 0 drains the pool.
    pub pool: f64,
}
