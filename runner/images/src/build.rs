//! Builds an image from a Dockerfile without Docker: text → program → stage plan → layers.
//!
//! ```text
//! lines     joins continuation lines and extracts here-documents        ┐
//! words     expands $X, ${X:-d}, quotes and escapes                     │ pure
//! program   parses and validates the whole Dockerfile up front          │
//! plan      derives a stage's steps from its base's configuration       ┘
//! tree      merged view of a stack of tars, without unpacking; `copy` builds COPY layers from it
//! mounts    provides the contents of RUN --mount and decides which writes persist
//! executor  runs the steps on a `BuildHost`, skipping cached steps
//! host      interface to the node; `atoll_reconciler::build_host` runs each RUN in a sandbox
//! hints     advice for failed commands
//! log       build output, with any number of readers
//! builds    the node's bounded build queue, with cancellation and deadlines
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
mod preselected;
mod tree;

mod builds;
mod executor;
mod hints;
mod host;
mod key;
mod log;
mod oci;

mod downloads;

/// Checks the text of a Dockerfile without building anything. An error names the line at fault.
pub fn check(dockerfile: &str) -> Result<(), BuildError> {
    program::read(dockerfile, &Default::default()).map(drop)
}

/// Returns whether any instruction in the Dockerfile reads the build context. ONBUILD instructions of base
/// images are not considered.
pub fn uses_context(dockerfile: &str) -> Result<bool, BuildError> {
    Ok(program::read(dockerfile, &Default::default())?.uses_context())
}

/// Returns the image that the final stage is built on, or `None` for `scratch`.
pub fn base_image(dockerfile: &str) -> Result<Option<String>, BuildError> {
    Ok(program::read(dockerfile, &Default::default())?.base_image().map(str::to_owned))
}

pub use builds::{BuildLimits, BuildState, Builds, StartError};
pub use downloads::Downloads;
pub use error::BuildError;
pub use executor::{BuildRequest, build};
pub use host::{AnonymousAccess, AuthorizedBase, BaseAccess, BaseImage, BuildHost, RunOutput, StepOutput};
pub use log::BuildLog;
pub use mounts::MAX_CACHE_MOUNT_BYTES;
pub use oci::read_config;
pub use pattern::{IGNORE_FILE, Ignore};
pub use plan::{RunStep, StageConfig};
pub use program::Network;
