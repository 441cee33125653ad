//! Builds an image from a Dockerfile without Docker: text → program → stage plan → layers.
//!
//! ```text
//! lines           joins continuation lines and extracts here-documents        ┐
//! word_expansion  expands $X, ${X:-d}, quotes and escapes                     │ pure
//! instruction     parses one instruction and its flags                        │
//! dockerfile      splits the Dockerfile into stages, and checks those needed  │
//! plan            derives a stage's steps from its base's configuration       ┘
//! tree            merged view of a stack of tars, without unpacking
//! copy            writes the files that `selection` finds in a tree to a `layer_builder`
//! mounts          provides the contents of RUN --mount and decides which writes persist
//! executor        runs the steps on a `BuildHost`, skipping cached steps
//! host            interface to the node; `atoll_reconciler::build_host` runs each RUN in a sandbox
//! hints           advice for failed commands
//! log             build output, with any number of readers
//! builds          the node's bounded build queue, with cancellation and deadlines
//! ```

mod dockerfile;
mod error;
mod flags;
mod healthcheck;
mod instruction;
mod lines;
mod mount_flag;
mod parameter_expansion;
#[cfg(feature = "node")]
mod plan;
mod platform;
#[cfg(feature = "node")]
mod settings;
mod word_expansion;

#[cfg(feature = "node")]
mod accounts;
#[cfg(feature = "node")]
mod archive;
#[cfg(feature = "node")]
mod chmod;
#[cfg(feature = "node")]
mod copy;
#[cfg(feature = "node")]
mod layer_builder;
#[cfg(feature = "node")]
mod mounts;
mod pattern;
#[cfg(feature = "node")]
mod preselected;
#[cfg(feature = "node")]
mod selection;
#[cfg(feature = "node")]
mod tree;

#[cfg(feature = "node")]
mod builds;
#[cfg(feature = "node")]
mod executor;
#[cfg(feature = "node")]
mod hints;
#[cfg(feature = "node")]
mod host;
#[cfg(feature = "node")]
mod key;
#[cfg(feature = "node")]
mod log;
#[cfg(feature = "node")]
mod oci;

#[cfg(feature = "node")]
mod downloads;

/// Checks the text of a Dockerfile without building anything. An error names the line at fault.
pub fn check(dockerfile: &str) -> Result<(), BuildError> {
    dockerfile::read(dockerfile, &Default::default()).map(drop)
}

/// Returns whether any instruction in the Dockerfile reads the build context. ONBUILD instructions of base
/// images are not considered.
pub fn uses_context(dockerfile: &str) -> Result<bool, BuildError> {
    Ok(dockerfile::read(dockerfile, &Default::default())?.uses_context())
}

/// Returns the image that the final stage is built on, or `None` for `scratch`.
pub fn base_image(dockerfile: &str) -> Result<Option<String>, BuildError> {
    Ok(dockerfile::read(dockerfile, &Default::default())?.base_image().map(str::to_owned))
}

#[cfg(feature = "node")]
pub use builds::{BuildLimits, BuildState, Builds, StartError};
#[cfg(feature = "node")]
pub use downloads::Downloads;
pub use error::BuildError;
#[cfg(feature = "node")]
pub use executor::{BuildRequest, build};
#[cfg(feature = "node")]
pub use host::{AnonymousAccess, AuthorizedBase, BaseAccess, BaseImage, BuildHost, RunOutput, StepOutput};
pub use instruction::Network;
#[cfg(feature = "node")]
pub use log::BuildLog;
#[cfg(feature = "node")]
pub use mounts::MAX_CACHE_MOUNT_BYTES;
#[cfg(feature = "node")]
pub use oci::read_config;
pub use pattern::{IGNORE_FILE, Ignore};
#[cfg(feature = "node")]
pub use plan::{RunStep, StageConfig};
