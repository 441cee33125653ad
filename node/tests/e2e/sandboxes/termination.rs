//! Tests that termination reasons are readable through every node, also after deletion.

use reqwest::Method;

use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] = &[("termination_reason_outlasts_the_sandbox", reason_outlasts_the_sandbox)];

fn reason_outlasts_the_sandbox(world: &World) {
    let sandbox = world.create(0);
    let path = format!("/sandbox/{}", sandbox.id);
    let termination = format!("{path}/termination");
    world.get(1, &termination).expect(409);

    let stopped = world.api(0, Method::POST, &format!("{path}/stop"), None).expect(200).json();
    assert_eq!(stopped["lastTermination"]["reason"], "stopped");
    let deleted = world.api(0, Method::DELETE, &path, None).expect(200).json();
    assert_eq!(deleted["lastTermination"]["reason"], "deleted");

    for node in 0..world.cluster.ready.nodes.len() {
        assert_eq!(world.get(node, &termination).expect(200).json(), deleted["lastTermination"]);
    }
    let error = world.atoll(&["sandbox", "info", &sandbox.id]).unwrap_err();
    assert!(error.contains("termination reason: deleted"), "{error}");
}
