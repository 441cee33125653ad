//! Tests that a database is saved as patches, and that every kind of copy has its exact content.

use serde_json::json;

use crate::TestCase;
use crate::harness::world::{TestSandbox, World};
use crate::storage::checkpoints::{layers, run};
use crate::storage::disks::post;

pub const TESTS: &[TestCase] = &[("a_changed_sqlite_row_is_saved_as_a_patch_and_restored", changed_row)];

/// The size of the rows that [`CREATE`] inserts.
const DATA_BYTES: u64 = 9_000_000;
const CREATE: &str = "sqlite3 db 'create table t as with recursive n(i) as \
    (select 1 union all select i + 1 from n limit 90) select 0 as version, randomblob(100000) as data from n'";
const CHECK: &str = "sqlite3 db 'pragma integrity_check; select sum(version) from t' && cksum db";

fn changed_row(world: &World) {
    let sandbox = world.create_with(0, json!({ "checkpointInterval": 0 }));
    let call = |operation: &str, body| post(world, 0, &sandbox, operation, body).expect(200).json();
    let update = |row: u32| {
        run(world, &sandbox, &format!("sqlite3 db 'update t set version = 1 where rowid = {row}' && {CHECK}"))
    };
    let image_layers = layers(world, &sandbox).len();
    let saved_bytes = |copy: &TestSandbox<'_>| -> u64 {
        layers(world, copy)[image_layers..].iter().map(|layer| layer["blob_bytes"].as_u64().unwrap()).sum()
    };
    run(world, &sandbox, CREATE);
    call("backup", json!({}));
    let first = update(10);
    call("checkpoints", json!({ "name": "first", "memory": false }));
    let second = update(80);
    assert!(second.starts_with("ok\n2\n"), "{second}");

    let fork = world.track(&call("fork", json!({})));
    assert_eq!(run(world, &fork, CHECK), second);
    assert_eq!(saved_bytes(&fork) / DATA_BYTES, 1, "three saves store the database once");

    let third =
        run(world, &fork, &format!("sqlite3 db 'update t set version = 1 where rowid = 40' && {CHECK}"));
    let grandchild = world.track(&post(world, 0, &fork, "fork", json!({})).expect(200).json());
    assert_eq!(run(world, &grandchild, CHECK), third);
    assert_eq!(saved_bytes(&grandchild) / DATA_BYTES, 1, "a fork patches its parent's database");
    drop(grandchild);

    call("snapshot", json!({ "name": "of-a-database" }));
    let copy = world.create_with(0, json!({ "snapshot": "of-a-database" }));
    assert_eq!(run(world, &copy, CHECK), second);
    assert_eq!(saved_bytes(&copy) / DATA_BYTES, 2, "a snapshot has the whole file in place of its patches");

    call("checkpoints/first/restore", json!({}));
    assert_eq!(run(world, &sandbox, CHECK), first);
}
