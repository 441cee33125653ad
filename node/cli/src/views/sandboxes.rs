//! Views of sandboxes. They read untyped JSON, because the fields differ between releases.

use atoll_api_rest::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use crate::terminal::{Cell, Table, count};

pub fn list(sandboxes: &[Value]) {
    let rows = sandboxes.iter().map(|sandbox| {
        [
            Cell::new(text(&sandbox["name"])),
            state(sandbox),
            Cell::new(text(&sandbox["target"])),
            time(&sandbox["createdAt"]),
            Cell::new(&sandbox["cpu"]),
            Cell::new(format!("{} GiB", sandbox["memory"])),
            Cell::new(text(&sandbox["snapshot"])),
            Cell::new(text(&sandbox["isolation"])),
            Cell::dim(text(&sandbox["id"])),
        ]
    });
    Table::new(["NAME", "STATE", "REGION", "CREATED", "CPUS", "MEMORY", "SNAPSHOT", "ISOLATION", "ID"], rows)
        .optional_columns(6)
        .print_or("No sandboxes. Create one with `atoll sandbox create NAME`.");
}

pub fn info(sandbox: &Value) {
    let entries = |field: &str| sandbox[field].as_object().into_iter().flatten();
    let volumes = sandbox["volumes"].as_array().into_iter().flatten();
    let auto_stop = match sandbox["autoStopInterval"].as_u64() {
        None | Some(0) => Cell::dim("never"),
        Some(minutes) => Cell::new(format!("after {}", count(minutes, "idle minute"))),
    };
    Table::details([
        ("Name", Cell::new(text(&sandbox["name"]))),
        ("ID", Cell::new(text(&sandbox["id"]))),
        ("State", state(sandbox)),
        ("Error", Cell::error(text(&sandbox["errorReason"]))),
        ("Last termination", Cell::new(text(&sandbox["lastTermination"]["reason"]))),
        ("Region", Cell::new(text(&sandbox["target"]))),
        ("Snapshot", Cell::new(text(&sandbox["snapshot"]))),
        ("Isolation", Cell::new(text(&sandbox["isolation"]))),
        ("CPUs", Cell::new(&sandbox["cpu"])),
        ("Memory", Cell::new(format!("{} GiB", sandbox["memory"]))),
        ("Disk", Cell::new(format!("{} GiB", sandbox["disk"]))),
        ("Volumes", join(volumes.map(|volume| text(&volume["mountPath"]).to_owned()))),
        ("Labels", join(entries("labels").map(|(key, value)| format!("{key}={}", text(value))))),
        // The values are often credentials.
        ("Variables", join(entries("env").map(|(name, _)| name.clone()))),
        ("Previews", Cell::new(if sandbox["public"] == true { "public" } else { "private" })),
        ("Auto-stop", auto_stop),
        ("Created", time(&sandbox["createdAt"])),
        ("Last activity", time(&sandbox["lastActivityAt"])),
        ("Restore point", time(&sandbox["backupCreatedAt"])),
        ("Save error", Cell::error(text(&sandbox["backupErrorReason"]))),
    ])
    .print();
}

fn state(sandbox: &Value) -> Cell {
    let state = text(&sandbox["state"]);
    if sandbox["unresponsive"] == true {
        Cell::error(format!("{state} (unresponsive)"))
    } else {
        Cell::state(state)
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn time(value: &Value) -> Cell {
    Cell::time(Timestamp::deserialize(value).ok())
}

fn join(items: impl Iterator<Item = String>) -> Cell {
    Cell::new(items.collect::<Vec<_>>().join(", "))
}
