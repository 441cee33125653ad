//! The toolbox's watch of a volume that another sandbox changes.

use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::Value;

use super::{LEVELS, request_with_volume, run};
use crate::harness::world::World;
use crate::storage::volumes::Volume;

pub(super) fn sees_other_sandbox(world: &World) {
    let _volume = Volume::new(world, 0, "watched");
    for level in LEVELS {
        let [watcher, writer] = [(); 2].map(|()| world.create_with(0, request_with_volume(level, "watched")));
        let request = world.toolbox(0, &watcher, Method::GET, "/v2/files/watch?path=/data&recursive=true");
        let mut stream = world.block_on(async { request.timeout(TIMEOUT).send().await }).unwrap();
        assert_eq!(stream.status(), 200, "{level}");

        for (command, kind, name) in [
            ("mkdir /data/dir && touch /data/dir/file", "create", "dir/file"),
            ("echo text >> /data/dir/file", "write", "dir/file"),
            ("rm /data/dir/file", "remove", "dir/file"),
            ("rmdir /data/dir", "remove", "dir"),
        ] {
            run(world, &writer, command);

            let is_expected = |line: &str| {
                let event =
                    line.strip_prefix("data: ").and_then(|data| serde_json::from_str::<Value>(data).ok());
                event.is_some_and(|event| event["type"] == kind && event["name"] == name)
            };
            let mut received = String::new();
            while !received.lines().any(is_expected) {
                let chunk = world.block_on(stream.chunk());
                let Ok(Some(chunk)) = chunk else { panic!("{level}: {command}: {chunk:?} after {received}") };
                received.push_str(&String::from_utf8_lossy(&chunk));
            }
        }
    }
}
