//! Build errors, grouped by who can fix them.

#[cfg(feature = "node")]
use std::io;

#[cfg(feature = "node")]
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
    /// The node is low on disk space or memory. A later attempt may succeed.
    #[error("{0}")]
    Shortage(String),
    #[error("the build took longer than {0} s")]
    TimedOut(u64),
    #[error("the build was cancelled")]
    Cancelled,
}

impl BuildError {
    pub(crate) fn at(line: usize, reason: impl Into<String>) -> BuildError {
        BuildError::Dockerfile { line, reason: reason.into() }
    }

    /// Classifies a failure of `action` on the node's own files.
    #[cfg(feature = "node")]
    pub(crate) fn io(action: &str, error: io::Error) -> BuildError {
        let reason = format!("cannot {action}: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull => RuntimeError::disk_full(&reason).into(),
            _ => BuildError::Host(reason),
        }
    }
}

#[cfg(feature = "node")]
impl From<RuntimeError> for BuildError {
    fn from(error: RuntimeError) -> BuildError {
        match error {
            RuntimeError::DiskFull(reason) | RuntimeError::Exhausted(reason) => BuildError::Shortage(reason),
            error => BuildError::Host(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_or_an_exhausted_host_is_a_shortage() {
        let is_shortage = |error: BuildError| matches!(error, BuildError::Shortage(_));

        assert!(is_shortage(RuntimeError::DiskFull("no space".into()).into()));
        assert!(is_shortage(RuntimeError::Exhausted("no memory".into()).into()));
        assert!(is_shortage(BuildError::io("write", io::ErrorKind::StorageFull.into())));
        assert!(!is_shortage(RuntimeError::Host("no runner".into()).into()));
        assert!(!is_shortage(BuildError::io("write", io::ErrorKind::PermissionDenied.into())));
    }
}
