//! Filters, order and paging of sandbox lists.

use std::collections::BTreeMap;

use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::isolation::Isolation;
use serde::{Deserialize, Serialize};

use crate::public_state::ErrorCase;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSandboxes {
    /// Opaque: `next_cursor` of the previous page.
    pub cursor: Option<String>,
    /// 1 to 200.
    pub limit: u32,
    /// Prefixes of the id and of the name.
    pub id_prefix: Option<String>,
    pub name_prefix: Option<String>,
    /// Every pair must match.
    pub labels: BTreeMap<String, String>,
    /// Public state names (`started`, `stopped`, …). If empty, all states except destroyed match.
    pub states: Vec<String>,
    pub snapshots: Vec<String>,
    /// If empty, all regions are searched.
    pub regions: Vec<RegionName>,
    #[serde(default)]
    pub bounds: Bounds,
    #[serde(default)]
    pub sort: Sort,
    /// A 1-based page number, as an alternative to `cursor`.
    #[serde(default)]
    pub page: Option<u32>,
}

/// Additional list filters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bounds {
    /// Substrings of the id and of the name.
    pub id_part: Option<String>,
    pub name_part: Option<String>,
    pub cpu: Between,
    pub memory_gib: Between,
    pub disk_gib: Between,
    /// Matches every level of the same [class](Isolation::class).
    pub isolation: Option<Isolation>,
    pub public: Option<bool>,
    pub recoverable: Option<bool>,
    /// Narrows the state `error`, unless empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub error_cases: Vec<ErrorCase>,
    pub created_at_ms: Between,
    pub used_at_ms: Between,
    pub destroy_at_ms: Between,
    /// Include failed sandboxes whose deletion was requested.
    pub with_failed_deletes: bool,
    /// Include unclaimed members of warm pools.
    pub with_warm: bool,
}

/// An inclusive range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Between {
    pub from: Option<u64>,
    pub to: Option<u64>,
}

impl Between {
    pub fn is_any(&self) -> bool {
        *self == Between::default()
    }

    pub fn contains(&self, value: u64) -> bool {
        self.from.is_none_or(|from| from <= value) && self.to.is_none_or(|to| value <= to)
    }
}

/// The default is newest first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sort {
    pub by: SortBy,
    pub direction: Direction,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    #[default]
    Created,
    Updated,
    Used,
    Id,
    Name,
    State,
    Snapshot,
    Region,
    Cpu,
    Memory,
    Disk,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    Ascending,
    #[default]
    Descending,
}

/// The sort key of one sandbox. All keys of a list have the same variant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SortKey {
    Number(u64),
    Text(String),
}

/// The order of a list at the time its first page was requested. Later changes cannot move a sandbox between
/// pages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub sandbox_ids: Vec<SandboxId>,
    pub unreachable_regions: Vec<RegionName>,
}
