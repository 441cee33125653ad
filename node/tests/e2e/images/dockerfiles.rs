//! Compares the images that Atoll builds with BuildKit's recorded results. The cases are in `tests/dockerfiles/`.

use atoll_testkit::fixture;

use crate::TestCase;
use crate::clients::sdk::{ca_bundle, python_with_ca_bundle, run_script};
use crate::harness::world::{EU, World};

pub const TESTS: &[TestCase] =
    &[("common_dockerfiles_build_as_with_buildkit", |world| check(world, "^common/"))];

/// Few of these builds start a sandbox, so they are not repeated on the shared kernel.
pub const GVISOR_TESTS: &[TestCase] =
    &[("every_instruction_and_flag_builds_as_with_buildkit", |world| check(world, "^(?!common/)"))];

fn check(world: &World, cases: &str) {
    let bundle = ca_bundle(world);
    let mut python = python_with_ca_bundle(bundle.path(), &fixture("ATOLL_PYTHON"));
    python.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dockerfiles/check.py")]);
    python.args([env!("CARGO_BIN_EXE_atoll"), cases, &world.cluster.ready.api_key]);
    run_script(python.arg(&world.cluster.node(EU[0]).http)).unwrap_or_else(|error| panic!("{error}"));
}
