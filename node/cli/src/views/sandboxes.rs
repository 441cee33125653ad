//! Views of sandboxes.

use crate::client::responses::Sandbox;
use crate::terminal::{Cell, Table, count};

pub fn list(sandboxes: &[Sandbox]) {
    let rows = sandboxes.iter().map(|sandbox| {
        [
            Cell::new(&sandbox.name),
            state(sandbox),
            Cell::new(&sandbox.target),
            Cell::time(sandbox.created_at),
            Cell::new(sandbox.cpu),
            Cell::new(format!("{} GiB", sandbox.memory)),
            Cell::optional(sandbox.snapshot.as_ref()),
            Cell::optional(sandbox.isolation.as_ref()),
            Cell::dim(&sandbox.id),
        ]
    });
    Table::new(["NAME", "STATE", "REGION", "CREATED", "CPUS", "MEMORY", "SNAPSHOT", "ISOLATION", "ID"], rows)
        .optional_columns(6)
        .print_or("No sandboxes. Create one with `atoll sandbox create NAME`.");
}

pub fn info(sandbox: &Sandbox, node: Option<String>) {
    let auto_stop = match sandbox.auto_stop_interval {
        0 => Cell::dim("never"),
        minutes => Cell::new(format!("after {}", count(minutes, "idle minute"))),
    };
    Table::details([
        ("Name", Cell::new(&sandbox.name)),
        ("ID", Cell::new(&sandbox.id)),
        ("State", state(sandbox)),
        ("Error", Cell::error(sandbox.error_reason.as_deref().unwrap_or_default())),
        ("Last termination", Cell::optional(sandbox.last_termination.as_ref().map(|last| &last.reason))),
        ("Region", Cell::new(&sandbox.target)),
        ("Node", Cell::optional(node)),
        ("Snapshot", Cell::optional(sandbox.snapshot.as_ref())),
        ("Isolation", Cell::optional(sandbox.isolation.as_ref())),
        ("CPUs", Cell::new(sandbox.cpu)),
        ("Memory", Cell::new(format!("{} GiB", sandbox.memory))),
        ("Disk", Cell::new(format!("{} GiB", sandbox.disk))),
        ("Volumes", join(sandbox.volumes.iter().map(|volume| volume.mount_path.clone()))),
        ("Labels", join(sandbox.labels.iter().map(|(key, value)| format!("{key}={value}")))),
        // The values are often credentials.
        ("Variables", join(sandbox.env.keys().cloned())),
        ("Previews", Cell::new(if sandbox.public { "public" } else { "private" })),
        ("Auto-stop", auto_stop),
        ("Created", Cell::time(sandbox.created_at)),
        ("Last activity", Cell::time(sandbox.last_activity_at)),
        ("Kept awake by", Cell::new(sandbox.awake_reason.as_deref().unwrap_or_default())),
        ("Restore point", Cell::time(sandbox.backup_created_at)),
        ("Save error", Cell::error(sandbox.backup_error_reason.as_deref().unwrap_or_default())),
    ])
    .print();
}

fn state(sandbox: &Sandbox) -> Cell {
    let state = sandbox.state.name();
    if sandbox.unresponsive { Cell::error(format!("{state} (unresponsive)")) } else { Cell::state(state) }
}

fn join(items: impl Iterator<Item = String>) -> Cell {
    Cell::new(items.collect::<Vec<_>>().join(", "))
}
