//! Everyday administration of the default snapshot.

use serde_json::json;

use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] = &[
    ("default_snapshot_behaves_like_a_debian_machine", debian_machine),
    ("build_keeps_file_capabilities", setcap_in_build),
];

/// Commands and their expected output.
const COMMANDS: [(&str, &str); 8] = [
    ("python3 -c 'import os; os.rename(\".local\", \"moved\")' && ls moved", "bin"),
    ("LANG=en_US.UTF-8 locale charmap", "UTF-8"),
    ("python3 -c 'import socket; print(socket.getservbyname(\"https\"))'", "443"),
    ("node -p 'os.availableParallelism()'", "1"),
    (
        "python3 -c 'import os, socket; s = socket.create_server((\"127.0.0.1\", 7000)); \
         os.system(\"sudo lsof -nPw -i :7000\")' | grep -o LISTEN",
        "LISTEN",
    ),
    ("grep -c ' / ' /etc/mtab", "1"),
    (
        "cp /bin/ping . && sudo setcap cap_net_raw+ep ping && ./ping -c1 127.0.0.1 | grep -o '1 received'",
        "1 received",
    ),
    (
        "sleep 100 & until sudo start-stop-daemon --stop -q --exec /bin/sleep; do :; done; wait; echo stopped",
        "stopped",
    ),
];

fn debian_machine(world: &World) {
    let sandbox = world.create(0);
    for (command, expected) in COMMANDS {
        let (code, output) = world.exec(1, &sandbox, command);
        assert_eq!((code, output.lines().last()), (0, Some(expected)), "{command}: {output}");
    }
}

fn setcap_in_build(world: &World) {
    let dockerfile = "FROM atoll-base\nRUN cp /bin/true /server && setcap cap_net_bind_service=+ep /server";
    let sandbox = world.create_and_wait(0, json!({ "buildInfo": { "dockerfileContent": dockerfile } }));

    let result = world.exec(0, &sandbox, "/server && getcap /server");

    assert_eq!(result, (0, "/server cap_net_bind_service=ep\n".to_owned()));
}
