//! Unprivileged image handling: the node's image store, the registry client and the Dockerfile builder.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]
#![cfg_attr(not(feature = "node"), allow(dead_code, reason = "the full build detects unused code"))]

pub mod build;
#[cfg(feature = "node")]
pub mod history;
#[cfg(feature = "node")]
mod overlay;
#[cfg(feature = "node")]
mod shortage;
#[cfg(feature = "node")]
mod source;
#[cfg(feature = "node")]
pub mod store;

#[cfg(feature = "node")]
pub use shortage::ShortageBackoff;
#[cfg(feature = "node")]
pub use source::{EngineImages, ImageSource};
