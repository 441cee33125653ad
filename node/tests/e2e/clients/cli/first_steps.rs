//! The commands with which a team starts to use a cluster.

use serde_json::Value;

use super::User;
use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] =
    &[("cli_upgrade_status_shows_the_release_of_each_node_in_the_cluster", releases)];

fn releases(world: &World) {
    let status = User::logged_in(world).run_ok(&["cluster", "upgrade-status", "--output", "json"]);

    let status: Value = serde_json::from_str(&status).unwrap();
    let series = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"), ".");
    assert!(status["nodes"][0]["release"].as_str().unwrap().starts_with(series), "{status}");
}
