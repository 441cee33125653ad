//! `setcap`, which gVisor does not support. `build_keeps_file_capabilities` covers the shared kernel.

use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::json;

use crate::harness::world::World;

pub(super) fn in_a_build(world: &World) {
    let request = |suffix: &str| {
        let base = &world.cluster.ready.default_snapshot;
        let dockerfile = format!(
            "FROM {base}\nRUN cp /bin/true /server && setcap cap_net_bind_service=+ep /server{suffix}"
        );
        json!({ "buildInfo": { "dockerfileContent": dockerfile } })
    };

    let failed = world.track(&world.api(0, Method::POST, "/sandbox", Some(request(""))).expect(200).json());

    let info = world.eventually(TIMEOUT, || {
        let info = world.get(0, &format!("/sandbox/{}", failed.id)).expect(200).json();
        (info["state"] == "build_failed", info)
    });
    assert!(info["errorReason"].as_str().unwrap().contains("gVisor cannot set file capabilities"), "{info}");

    let sandbox = world.create_and_wait(0, request(" || true"));
    let listen = r#"/server && python3 -c 'import socket; socket.create_server(("", 80))'"#;
    assert_eq!(world.exec(0, &sandbox, listen), (0, String::new()));
}
