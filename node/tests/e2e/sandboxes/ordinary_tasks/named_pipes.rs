//! Named pipes, which gVisor keeps in memory.

use reqwest::Method;
use serde_json::json;

use super::{GVISOR, SHARED_KERNEL, create_request, run};
use crate::harness::world::World;

const SEND: &str = "test -p pipe && { echo through > pipe & cat pipe; }";

pub(super) fn in_a_fork(world: &World) {
    for (level, memory, is_kept) in
        [(SHARED_KERNEL, false, true), (GVISOR, true, true), (GVISOR, false, false)]
    {
        let parent = world.create_with(0, create_request(level));
        run(world, &parent, "mkfifo pipe");

        let body = json!({ "count": 1, "memory": memory });
        let forks = world
            .api(0, Method::POST, &format!("/sandbox/{}/forks", parent.id), Some(body))
            .expect(200)
            .json();
        let fork = world.track(&forks["results"][0]["sandbox"]);

        if !is_kept {
            // Nothing is left at the path, so a program can create the pipe again.
            run(world, &fork, "mkfifo pipe");
        }
        for sandbox in [&fork, &parent] {
            assert_eq!(run(world, sandbox, SEND), "through\n", "{level}, memory: {memory}");
        }
    }
}
