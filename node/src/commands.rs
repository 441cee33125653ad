//! Commands for people, unlike the node's two processes: the API's client, `atoll dev`, `atoll doctor`, `atoll image`, and
//! what operators do with nodes and whole clusters.

pub mod backup;
mod base_snapshot;
mod build_context;
pub mod client;
pub mod dev;
pub mod dispatch;
pub mod doctor;
pub mod domains;
mod host_ranges;
pub mod images;
pub mod keys;
pub mod login;
pub mod make_config;
pub mod manual;
pub mod nodes;
pub mod organizations;
pub mod output;
mod progress;
pub mod recover;
pub mod resources;
pub mod restore;
pub mod rotate;
pub mod sandboxes;
mod ssh;
pub mod top;
pub mod users;
