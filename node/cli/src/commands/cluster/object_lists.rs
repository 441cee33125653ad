//! Formats the lists of objects that have too few replicas.

use atoll_api::sandbox::strip_volume_prefix;
use atoll_api_rest::ReplicationStatus;

use crate::output::sanitize;

const MAX_LISTED_OBJECTS: usize = 20;

/// Formats one indented line for each object. Every line starts with a newline.
pub(super) fn list_objects(status: &ReplicationStatus) -> String {
    let regions =
        status.unreachable_regions.iter().map(|region| format!("the disks of region {region}: not checked"));
    let objects = status.objects.iter().map(|object| {
        let (kind, replicas) = (object.kind.name(), object.nodes.len());
        format!("{kind} {}: {replicas} of {} replicas", object.name, object.desired_replicas)
    });
    list(regions.chain(objects), status.unreachable_regions.len() + status.under_replicated)
}

/// Formats what each sandbox and volume would lose with its node, like [`list_objects`].
pub(super) fn list_disks_at_risk(status: &ReplicationStatus) -> String {
    let lines = status.disks_at_risk.iter().map(|disk| {
        let (kind, name) = (disk.kind.name(), strip_volume_prefix(&disk.name));
        match disk.checkpoint_created_at {
            Some(time) => format!("{kind} {name}: any changes since {time}"),
            None => format!("{kind} {name}: all files, because no other node has a restore point"),
        }
    });
    list(lines, status.at_risk)
}

pub(super) fn list(lines: impl Iterator<Item = String>, total: usize) -> String {
    let mut shown: Vec<String> = lines.take(MAX_LISTED_OBJECTS).collect();
    if total > shown.len() {
        shown.push(format!("and {} more", total - shown.len()));
    }
    shown.iter().map(|line| format!("\n  {}", sanitize(line))).collect()
}
