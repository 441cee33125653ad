//! Operations on a single sandbox: creation, lifecycle, disk, resources and access.

pub(crate) mod access;
mod base_images;
mod bucket_uploads;
pub(crate) mod claim;
pub(crate) mod create;
mod cross_region_fork;
pub(crate) mod daemons;
mod default_labels;
mod diff;
pub(crate) mod disk;
mod disk_source;
pub(crate) mod egress;
mod fork_batch;
mod history;
mod lifecycle;
mod links;
mod name_reservations;
mod names;
mod placement;
mod resources;
pub(crate) mod services;
pub(crate) mod settings;
pub mod telemetry;
mod timeline;
