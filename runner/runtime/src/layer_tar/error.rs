//! Layer errors, classified as faults of the image or of the host.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The image is at fault.
    #[error("the layer cannot be used: {0}")]
    Bad(String),
    /// The operator must act.
    #[error("cannot unpack the layer: {0}")]
    Io(io::Error),
}

impl From<io::Error> for LayerError {
    fn from(error: io::Error) -> LayerError {
        // Errors without an errno come from a decoder and indicate corrupt input.
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof
                if error.raw_os_error().is_none() =>
            {
                LayerError::Bad(format!("its data is corrupt: {error}"))
            }
            // The zstd library reports broken data like this.
            io::ErrorKind::Other if error.raw_os_error().is_none() => {
                LayerError::Bad(format!("its data is corrupt: {error}"))
            }
            _ => LayerError::Io(error),
        }
    }
}

impl From<rustix::io::Errno> for LayerError {
    fn from(error: rustix::io::Errno) -> LayerError {
        LayerError::Io(error.into())
    }
}
