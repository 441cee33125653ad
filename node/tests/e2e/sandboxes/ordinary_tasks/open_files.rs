//! Files that stay open while a sandbox's memory is saved and restored.

use serde_json::json;

use super::{GVISOR, LEVELS, create_request, python, request_with_volume, run};
use crate::harness::world::{TestSandbox, World};
use crate::storage::disks::post;
use crate::storage::volumes::Volume;

const PROGRAM: &str = include_str!("programs/open_files.py");

/// Returns how often the background process has used its file, or the error that it got.
fn use_file(world: &World, sandbox: &TestSandbox<'_>) -> String {
    run(world, sandbox, &python(PROGRAM, "use"))
}

fn while_paused(world: &World, sandbox: &TestSandbox<'_>, action: impl FnOnce()) {
    world.pause(0, sandbox);
    action();
    post(world, 0, sandbox, "start", json!({})).expect(200);
}

fn fork_with_memory<'w>(world: &'w World, parent: &TestSandbox<'_>) -> TestSandbox<'w> {
    let forks = post(world, 0, parent, "forks", json!({ "count": 1, "memory": true })).expect(200).json();
    world.track(&forks["results"][0]["sandbox"])
}

pub(super) fn database(world: &World) {
    let parent = world.create_with(0, create_request(GVISOR));
    run(world, &parent, &python(PROGRAM, "database"));
    post(world, 0, &parent, "checkpoints", json!({ "name": "open" })).expect(200);

    let fork = fork_with_memory(world, &parent);
    assert_eq!(use_file(world, &fork), "1\n");

    run(world, &fork, "git init -q repo && cd repo && echo a > file && git add file");
    run(world, &fork, "cd repo && echo b > file && git diff > ../change && git checkout -q file");
    while_paused(world, &fork, || ());
    assert_eq!(use_file(world, &fork), "2\n");
    run(world, &fork, "cd repo && git apply --index ../change");

    post(world, 0, &parent, "checkpoints/open/restore", json!({})).expect(200);
    assert_eq!(use_file(world, &parent), "1\n");
}

pub(super) fn rotated_log(world: &World) {
    let _volume = Volume::new(world, 0, "rotated");
    for level in LEVELS {
        let [writer, rotator] =
            [level; 2].map(|level| world.create_with(0, request_with_volume(level, "rotated")));
        run(world, &writer, &format!("cd /data && {}", python(PROGRAM, "log")));

        for (rename, uses) in
            [("mv log log.1 && touch log", "1\n"), ("mkdir old && mv log.1 old/log.2", "2\n")]
        {
            while_paused(world, &writer, || drop(run(world, &rotator, &format!("cd /data && {rename}"))));
            assert_eq!(use_file(world, &writer), uses, "{level}");
        }

        assert_eq!(
            run(world, &rotator, "cd /data && cat old/log.2 && rm -r old log"),
            "0\n1\n2\n",
            "{level}"
        );
    }
}

pub(super) fn moved_files(world: &World) {
    let _volume = Volume::new(world, 0, "moved");
    let [writer, mover] = [GVISOR; 2].map(|level| world.create_with(0, request_with_volume(level, "moved")));
    run(world, &writer, &format!("cd /data && {}", python(PROGRAM, "logs")));

    let swap = "mv a/log old && mv b/log a/log && mv old b/log";
    let moves = "mkdir -p a/x/y && mv c a/x/y && mv d/log d.log && touch d/log";
    while_paused(world, &writer, || drop(run(world, &mover, &format!("cd /data && {swap} && {moves}"))));

    assert_eq!(use_file(world, &writer), "1\n");
    assert_eq!(run(world, &mover, "cd /data && cat b/log a/log a/x/y/c/log d.log d/log"), "aabbccdd");
}

pub(super) fn terminal(world: &World) {
    let parent = world.create_with(0, create_request(GVISOR));
    run(world, &parent, &python(PROGRAM, "terminal"));

    assert_eq!(use_file(world, &fork_with_memory(world, &parent)), "1\n");
}

pub(super) fn listener(world: &World) {
    let sandbox = world.create_with(0, create_request(GVISOR));
    run(world, &sandbox, &python(PROGRAM, "listener"));

    while_paused(world, &sandbox, || ());

    assert_eq!(use_file(world, &sandbox), "1\n");
}

pub(super) fn deleted_pipe(world: &World) {
    let parent = world.create_with(0, create_request(GVISOR));
    run(world, &parent, &python(PROGRAM, "deleted_pipe"));

    assert_eq!(use_file(world, &fork_with_memory(world, &parent)), "1\n");
}
