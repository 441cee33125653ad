//! Converts between a volume's name and the name of the sandbox record that stores it.

pub use atoll_api::sandbox::{VOLUME_PREFIX as PREFIX, strip_volume_prefix};
use atoll_consensus::state::region::SandboxRecord;

/// Returns the user-visible name of a volume.
pub fn volume_name(record: &SandboxRecord) -> &str {
    strip_volume_prefix(&record.name)
}
