//! Builds an image from a Dockerfile without Docker: text → program → plan of a stage → layers.
//!
//! ```text
//! lines     continuation lines joined, here-documents lifted out        ┐
//! words     $X, ${X:-d}, quotes, escapes                                │ pure
//! program   the whole Dockerfile, checked before anything runs          │
//! plan      the steps of one stage, from its base's configuration       ┘
//! tree      the merged files of a stack of tars, without unpacking; copy makes a COPY's layer from them
//! mounts    what RUN --mount shows, and which changes to it are kept
//! executor  runs the steps on a `BuildHost`, skipping those in the cache
//! host      what the steps need from a node; the real one runs each RUN in a sandbox (`atoll_reconciler::build_host`)
//! log       a build's output, for any number of readers
//! builds    the builds of a node: bounded, cancellable, with a deadline
//! ```

mod cut;
mod error;
mod lines;
mod mount_flag;
mod plan;
mod program;
mod words;

mod accounts;
mod archive;
mod copy;
mod mounts;
mod pattern;
mod tree;

mod builds;
mod cache_locks;
mod executor;
mod host;
mod key;
mod log;
mod oci;

mod downloads;

/// Checks the text of a Dockerfile without building anything. An error names the line at fault.
pub fn check(dockerfile: &str) -> Result<(), BuildError> {
    program::read(dockerfile, &Default::default()).map(drop)
}

/// Whether some instruction of its own takes files of the build context. Images that it builds upon may have more, for their ONBUILD.
pub fn uses_context(dockerfile: &str) -> Result<bool, BuildError> {
    Ok(program::read(dockerfile, &Default::default())?.uses_context())
}

pub use builds::{BuildLimits, BuildState, Builds, StartError};
pub use cache_locks::Folders;
pub use downloads::Downloads;
pub use error::BuildError;
pub use executor::{BuildRequest, build};
pub use host::{Admitted, AnonymousAccess, BaseAccess, BaseImage, BuildHost, Made, Ran};
pub use log::BuildLog;
pub use mounts::CACHE_FOLDER_BYTES_MAX;
pub use oci::read_config;
pub use pattern::{IGNORE_FILE, Ignore};
pub use plan::{RunStep, StageConfig};
pub use program::Network;
