//! Remote editors by SSH, through a node that does not own the sandbox. They take long and much must be installed: `deploy/test.sh --all` runs them.

use std::process::Command;

use serde_json::json;

use crate::Rule;
use crate::doors::Ssh;
use crate::sdk::{in_time, played, provided};
use crate::world::World;

pub const RULES: &[Rule] = &[
    ("vs_code_installs_its_server_edits_a_file_and_connects_again", vs_code),
    ("the_ssh_library_of_jetbrains_gateway_deploys_and_reaches_a_backend", gateway),
];

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/editors");

fn vs_code(world: &World) {
    if let (Some(server), Some(_)) = (provided("ATOLL_VS_CODE_SERVER"), provided("ATOLL_NODE_MODULES")) {
        play(world, in_time("node").arg(format!("{SCRIPTS}/vs_code.mjs")).arg(server));
    }
}

fn gateway(world: &World) {
    if let Some(jars) = provided("ATOLL_SSHJ") {
        play(world, in_time("java").args(["-cp", &format!("{jars}/*"), &format!("{SCRIPTS}/Gateway.java")]));
    }
}

/// In a sandbox without a network: everything comes and goes by SSH.
fn play(world: &World, editor: &mut Command) {
    let sandbox = world.create_with(0, json!({ "networkBlockAll": true }));
    let ssh = Ssh::to(world, &sandbox, world.other_than(&sandbox));
    played(editor.args([&ssh.host, &ssh.port, &ssh.token])).unwrap_or_else(|why| panic!("{why}"));
}
