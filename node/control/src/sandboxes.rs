//! Operations on a single sandbox: creation, lifecycle, disk, resources and access.

mod access;
pub mod claim;
pub(crate) mod create;
mod default_labels;
pub(crate) mod disk;
mod disk_source;
pub(crate) mod egress;
mod fork_batch;
mod history;
mod lifecycle;
mod links;
mod lookup;
mod names;
mod partial_update;
mod placement;
mod resources;
mod saving;
mod services;
pub mod telemetry;
mod termination;
