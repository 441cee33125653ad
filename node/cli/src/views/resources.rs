//! Views of snapshots, images, volumes, secrets and custom domains.

use std::collections::HashMap;

use atoll_api_rest::{Domain, Secret, SnapshotDto, VolumeDto};

use crate::output::{format_size, state_name};
use crate::terminal::{Cell, Table};

pub fn snapshots(snapshots: &[SnapshotDto]) {
    let rows = snapshots.iter().map(|snapshot| {
        [
            Cell::new(&snapshot.name),
            Cell::state(&state_name(snapshot.state)),
            Cell::time(snapshot.created_at),
            source(snapshot),
            Cell::dim(snapshot.id),
        ]
    });
    Table::new(["NAME", "STATE", "CREATED", "SOURCE", "ID"], rows)
        .sorted()
        .optional_columns(2)
        .print_or("No snapshots. Create one with `atoll snapshot create NAME --image IMAGE`.");
}

pub fn snapshot(snapshot: &SnapshotDto) {
    Table::details([
        ("Name", Cell::new(&snapshot.name)),
        ("ID", Cell::new(snapshot.id)),
        ("State", Cell::state(&state_name(snapshot.state))),
        ("Error", Cell::error(snapshot.error_reason.as_deref().unwrap_or_default())),
        ("Source", source(snapshot)),
        ("Stored in", Cell::optional(snapshot.stored_in.as_ref().map(|regions| regions.join(", ")))),
        ("Entrypoint", Cell::optional(snapshot.entrypoint.as_ref().map(|args| args.join(" ")))),
        ("CPUs", Cell::new(snapshot.cpu)),
        ("Memory", gib(snapshot.mem)),
        ("Disk", gib(snapshot.disk)),
        ("Created", Cell::time(snapshot.created_at)),
        ("Last used", Cell::time(snapshot.last_used_at)),
    ])
    .print();
}

fn source(snapshot: &SnapshotDto) -> Cell {
    match (&snapshot.build_info, &snapshot.source_sandbox_id) {
        (Some(_), _) => Cell::new("Dockerfile"),
        (None, Some(_)) => Cell::new("sandbox"),
        (None, None) => Cell::optional(snapshot.image_name.as_ref()),
    }
}

pub fn images<'a>(digests_by_name: impl Iterator<Item = (&'a String, &'a String)>) {
    Table::new(
        ["NAME", "DIGEST"],
        digests_by_name.map(|(name, digest)| [Cell::new(name), Cell::dim(digest)]),
    )
    .sorted()
    .optional_columns(1)
    .print_or("No images. Import one with `atoll image import FILE`.");
}

pub fn volumes(volumes: &[VolumeDto]) {
    let rows = volumes.iter().map(|volume| {
        [
            Cell::new(&volume.name),
            Cell::state(&state_name(volume.state)),
            capacity(volume),
            location(volume),
            Cell::time(volume.created_at),
            Cell::dim(volume.id),
        ]
    });
    Table::new(["NAME", "STATE", "SIZE", "LOCATION", "CREATED", "ID"], rows)
        .sorted()
        .optional_columns(2)
        .print_or("No volumes. Create one with `atoll volume create NAME`.");
}

pub fn volume(volume: &VolumeDto) {
    Table::details([
        ("Name", Cell::new(&volume.name)),
        ("ID", Cell::new(volume.id)),
        ("State", Cell::state(&state_name(volume.state))),
        ("Error", Cell::error(volume.error_reason.as_deref().unwrap_or_default())),
        ("Location", location(volume)),
        ("Endpoint", Cell::optional(volume.bucket.as_ref().map(|bucket| &bucket.endpoint))),
        ("Size", capacity(volume)),
        ("Used", Cell::optional(volume.used_bytes.map(|bytes| format_size(bytes as f64)))),
        ("Created", Cell::time(volume.created_at)),
        ("Last used", Cell::time(volume.last_used_at)),
    ])
    .print();
}

fn location(volume: &VolumeDto) -> Cell {
    match &volume.bucket {
        Some(bucket) => Cell::new(format!("s3://{}/{}", bucket.bucket, bucket.prefix)),
        None => Cell::new(&volume.target),
    }
}

fn capacity(volume: &VolumeDto) -> Cell {
    if volume.bucket.is_some() { Cell::new("") } else { gib(volume.size) }
}

fn gib(size: u32) -> Cell {
    Cell::new(format!("{size} GiB"))
}

pub fn secret_hosts(secret: &Secret, separator: &str) -> String {
    match (secret.header_rules_only, secret.hosts.is_empty()) {
        (true, _) => "header rules only".to_owned(),
        (false, true) => "any host".to_owned(),
        (false, false) => secret.hosts.join(separator),
    }
}

pub fn secrets(secrets: &[Secret]) {
    let rows = secrets.iter().map(|secret| {
        [Cell::new(&secret.name), Cell::time(secret.updated_at), Cell::new(secret_hosts(secret, ", "))]
    });
    Table::new(["NAME", "UPDATED", "HOSTS"], rows)
        .sorted()
        .print_or("No secrets. Create one with `atoll secret set NAME --host HOST`.");
}

pub fn domains(domains: &[Domain], sandbox_names: &HashMap<&str, String>) {
    let rows = domains.iter().map(|domain| {
        let certificate = match &domain.error_reason {
            Some(reason) => Cell::error(reason),
            None => Cell::state(if domain.certified { "issued" } else { "none" }),
        };
        let sandbox = sandbox_names.get(domain.sandbox_id.as_str()).unwrap_or(&domain.sandbox_id);
        [Cell::new(&domain.name), Cell::new(sandbox), Cell::new(domain.port), certificate]
    });
    Table::new(["NAME", "SANDBOX", "PORT", "CERTIFICATE"], rows)
        .sorted()
        .print_or("No custom domains. Add one with `atoll domain set DOMAIN SANDBOX PORT`.");
}
