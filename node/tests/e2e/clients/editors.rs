//! Tests remote editors over SSH, through a node that does not own the sandbox. These tests are slow and have
//! many dependencies, so only `deploy/test.sh clients` runs them.

use std::process::Command;

use atoll_testkit::fixture;
use serde_json::json;

use crate::TestCase;
use crate::clients::sdk::{run_script, with_timeout};
use crate::harness::world::World;
use crate::network::data_path::Ssh;

pub const TESTS: &[TestCase] = &[
    ("vs_code_installs_its_server_edits_a_file_and_connects_again", vs_code),
    ("the_ssh_library_of_jetbrains_gateway_deploys_and_reaches_a_backend", gateway),
];

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/clients/editors");

fn vs_code(world: &World) {
    run_editor(
        world,
        with_timeout("node").arg(format!("{SCRIPTS}/vs_code.mjs")).arg(fixture("ATOLL_VS_CODE_SERVER")),
    );
}

fn gateway(world: &World) {
    let jars = fixture("ATOLL_SSHJ");
    run_editor(
        world,
        with_timeout("java").args(["-cp", &format!("{jars}/*"), &format!("{SCRIPTS}/Gateway.java")]),
    );
}

/// Runs the editor against a sandbox without network access, so all traffic must use SSH.
fn run_editor(world: &World, editor: &mut Command) {
    let sandbox = world.create_with(0, json!({ "networkBlockAll": true }));
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    run_script(editor.args([&ssh.host, &ssh.port, &ssh.token])).unwrap_or_else(|error| panic!("{error}"));
}
