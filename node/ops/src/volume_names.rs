//! Converts between a volume's name and the name of the sandbox record that stores it.

use atoll_consensus::state::region::SandboxRecord;

/// Sandboxes' own names have no slash.
pub const PREFIX: &str = "volume/";

/// The name that its user gave it.
pub fn volume_name(record: &SandboxRecord) -> &str {
    name_given(&record.name)
}

pub fn name_given(name: &str) -> &str {
    name.strip_prefix(PREFIX).unwrap_or(name)
}
