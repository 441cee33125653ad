//! Carries out verbs, in this region or through a node of the right one. Doors propose changes only through it.
//!
//!   door ─ Verb ─▶ ControlPlane ─┬─ this region ──▶ RegionVerbs ─▶ propose, wait for the owner's report
//!                                ├─ other region ─▶ Forward stream ─▶ RegionVerbs there
//!                                └─ the cluster ──▶ ClusterVerbs · CatalogueVerbs · MemberVerbs · WebhookVerbs

mod access;
mod audit;
pub mod backup;
pub mod buckets;
pub mod build;
pub mod catalogue;
pub mod claim;
pub mod cluster;
pub mod create;
mod cursor;
mod disk;
mod domains;
pub mod forward;
mod invitations;
mod itemized;
pub mod keys;
mod lifecycle;
mod links;
mod lookup;
mod matching;
pub mod members;
mod names;
pub mod orders;
mod organizations;
mod pages;
pub mod payload;
pub mod plane;
pub mod public_state;
mod queue;
mod quotas;
pub mod region;
pub mod requirements;
mod resources;
mod secrets;
mod settings;
pub mod status;
mod trust;
mod users;
pub mod verb;
pub mod volumes;
mod warm_pools;
pub mod webhooks;
