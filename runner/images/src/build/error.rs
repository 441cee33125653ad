//! Build errors, grouped by who can fix them.

use atoll_runtime::RuntimeError;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// An instruction is invalid and had no effect. Line numbers start at 1.
    #[error("Dockerfile line {line}: {reason}")]
    Dockerfile { line: usize, reason: String },
    /// A command of the Dockerfile exited with a code other than 0.
    #[error("Dockerfile line {line}: {step} ended with exit code {exit_code}")]
    Command { line: usize, step: String, exit_code: i64 },
    /// The uploaded context, or another tar that the build reads, is malformed.
    #[error("build context: {0}")]
    Context(String),
    /// A problem on the node that the operator must fix.
    #[error("{0}")]
    Host(String),
    #[error("the build took longer than {0} s")]
    TimedOut(u64),
    #[error("the build was cancelled")]
    Cancelled,
}

impl BuildError {
    pub(crate) fn at(line: usize, reason: impl Into<String>) -> BuildError {
        BuildError::Dockerfile { line, reason: reason.into() }
    }
}

impl From<RuntimeError> for BuildError {
    fn from(error: RuntimeError) -> BuildError {
        BuildError::Host(error.to_string())
    }
}
