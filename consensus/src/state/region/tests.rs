//! Tests for the region state machine. `world` provides the fixture and command builders.

pub(crate) mod bucket;
mod builds;
mod captures;
pub(crate) mod durability;
mod events;
mod history;
mod idle_policy;
mod itemized;
mod labels;
mod lifecycle;
mod links;
mod listing;
mod nodes;
mod placing;
mod properties;
pub(crate) mod queue;
mod quota;
mod resources;
mod rule;
mod stored;
mod timeouts;
mod tokens;
mod volume_versions;
pub(crate) mod volumes;
mod warm;
pub(crate) mod world;
