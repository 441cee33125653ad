//! Image store errors, grouped by who can fix them.

use std::io;

use atoll_runtime::RuntimeError;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Not found locally or on any node or registry that was queried.
    #[error("{0}")]
    NotFound(String),
    /// The image, its name or an uploaded blob is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The registry denied access.
    #[error("{0}")]
    Denied(String),
    /// A registry or another node could not be reached. A later retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    #[error("the image store's disk: {0}")]
    Io(#[from] io::Error),
}

impl StoreError {
    pub fn is_disk_full(&self) -> bool {
        matches!(self, StoreError::Io(cause) if cause.kind() == io::ErrorKind::StorageFull)
    }
}

impl From<StoreError> for RuntimeError {
    fn from(error: StoreError) -> RuntimeError {
        match error {
            StoreError::NotFound(text) | StoreError::Invalid(text) | StoreError::Denied(text) => {
                RuntimeError::Spec(text)
            }
            StoreError::Unreachable(text) => RuntimeError::Host(text),
            StoreError::Io(ref cause) if error.is_disk_full() => RuntimeError::disk_full(cause),
            StoreError::Io(_) => RuntimeError::Host(error.to_string()),
        }
    }
}
