//! Unprivileged image handling: the node's image store, the registry client and the Dockerfile builder.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod build;
pub mod history;
mod overlay;
mod shortage;
mod source;
pub mod store;

pub use shortage::ShortageBackoff;
pub use source::{EngineImages, ImageSource};
