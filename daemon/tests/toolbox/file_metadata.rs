//! The metadata that E2B's clients attach to files.

use std::fs;

use hyper::Method;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use serde_json::{Value, json};

use crate::e2b::{filesystem, upload};
use crate::world::World;

async fn metadata_of(world: &World, path: &str) -> Value {
    filesystem(world, "Stat", json!({ "path": path })).await.expect(200).json()["entry"]["metadata"].take()
}

#[tokio::test]
#[ignore = "needs root"]
async fn metadata_is_listed_and_follows_its_file() {
    let world = World::new().await;
    let headers = [("X-Metadata-Author", "a b"), ("x-metadata-author", "second"), ("x-metadata-empty", "")];
    let expected = json!({ "author": "a b", "empty": "" });

    assert_eq!(upload(&world, "d/a", "x", &headers).await.expect(200).json()[0]["metadata"], expected);

    let listing = filesystem(&world, "ListDir", json!({ "path": "d" })).await.json();
    assert_eq!(listing["entries"][0]["metadata"], expected);
    let moved = filesystem(&world, "Move", json!({ "source": "d/a", "destination": "b" })).await.json();
    assert_eq!(moved["entry"]["metadata"], expected);
    // Daytona's uploads have no metadata, and keep a file's attributes.
    world.call(Method::POST, "/files/upload-v2?path=b", "y".into(), &[]).await.expect(200);
    assert_eq!(metadata_of(&world, "b").await, expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn upload_replaces_metadata_but_keeps_other_attributes() {
    let world = World::new().await;
    for name in ["renamed", "overwritten"] {
        upload(&world, name, "old", &[]).await.expect(200);
        setxattr(world.home().join(name), "user.e2b.old", b"1", XattrFlags::empty()).unwrap();
    }
    setxattr(world.home().join("overwritten"), "user.other", b"1", XattrFlags::empty()).unwrap();

    for name in ["renamed", "overwritten"] {
        assert_eq!(metadata_of(&world, name).await, json!({ "old": "1" }));
        upload(&world, name, "x", &[("x-metadata-new", "2")]).await.expect(200);
        assert_eq!(metadata_of(&world, name).await, json!({ "new": "2" }));
        assert_eq!(upload(&world, name, "y", &[]).await.expect(200).json()[0].get("metadata"), None);
        assert_eq!(metadata_of(&world, name).await, Value::Null);
        assert_eq!(fs::read(world.home().join(name)).unwrap(), b"y");
    }
    assert_eq!(getxattr(world.home().join("overwritten"), "user.other", &mut [0_u8; 1]), Ok(1));
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_metadata_is_rejected_before_anything_is_written() {
    let world = World::new().await;
    let (long_key, long_value) = (format!("x-metadata-{}", "k".repeat(247)), "v".repeat(4096));

    for header in [
        ("x-metadata-", "v"),
        (long_key.as_str(), "v"),
        ("x-metadata-a", "a\tb"),
        ("x-metadata-a", long_value.as_str()),
    ] {
        upload(&world, "a", "x", &[header]).await.expect(400);
    }

    assert!(!world.home().join("a").exists());
    upload(&world, "a", "x", &[(&long_key[..long_key.len() - 1], "v")]).await.expect(200);
}
