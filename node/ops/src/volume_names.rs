//! Converts between a volume's name and the name of the sandbox record that stores it.

use atoll_consensus::state::region::SandboxRecord;

/// Sandbox names cannot contain a slash, so prefixed names never collide with them.
pub const PREFIX: &str = "volume/";

/// Returns the user-visible name of a volume.
pub fn volume_name(record: &SandboxRecord) -> &str {
    strip_volume_prefix(&record.name)
}

pub fn strip_volume_prefix(name: &str) -> &str {
    name.strip_prefix(PREFIX).unwrap_or(name)
}
