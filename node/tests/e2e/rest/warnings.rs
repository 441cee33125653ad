//! Tests that warnings reach the clients of every API.

use atoll_api::warning;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::clients::e2b;
use crate::harness::world::{EU, TestResponse, US, World};

pub const TESTS: &[TestCase] = &[
    ("memory_beyond_every_node_causes_a_warning_in_any_region", memory),
    ("e2b_and_mcp_report_misspelled_labels", labels),
];

fn warnings(response: &TestResponse) -> Vec<String> {
    let values = response.headers.get_all(warning::HEADER);
    values.iter().flat_map(|value| warning::decode(value.to_str().unwrap())).collect()
}

fn memory(world: &World) {
    let cluster = world.get(EU[0], "/cluster").expect(200).json();
    let nodes = cluster["nodes"].as_array().unwrap().iter();
    let gib = nodes.filter_map(|node| node["load"]["host"]["memoryMib"].as_u64()).max().unwrap() / 1024;
    for (node, memory, expected) in [(EU[0], gib + 1, 1), (US, gib + 1, 1), (US, gib, 0)] {
        let body = json!({ "memory": memory, "target": "eu" });
        let response = world.api(node, Method::POST, "/sandbox", Some(body)).expect(200);
        let _sandbox = world.track(&response.json());

        let found = warnings(&response);
        assert_eq!(found.len(), expected, "{memory} GiB: {found:?}");
        assert!(found.iter().all(|text| text.contains("largest node in region eu")), "{found:?}");
    }
}

fn labels(world: &World) {
    let key = &world.cluster.ready.api_key;
    let e2b = |labels: &Value| {
        let body = json!({ "templateID": world.cluster.ready.default_snapshot, "metadata": labels });
        e2b::call(world, key, Method::POST, "/sandboxes", body)
    };
    let mcp = |labels: &Value| {
        let params =
            json!({ "name": "create_sandbox", "arguments": { "name": "mcp-typo", "labels": labels } });
        let request = world.http.post(format!("{}/mcp", world.cluster.node(EU[0]).http)).bearer_auth(key);
        let body = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params });
        world
            .send(request.header("accept", "application/json, text/event-stream").json(&body))
            .expect(200)
            .body
    };

    let near_miss = json!({ "Atoll/isolation": "gvisor" });
    for message in [e2b(&near_miss).expect(400).body, mcp(&near_miss)] {
        assert!(message.contains("did you mean atoll/isolation?"), "{message}");
    }

    let unknown = json!({ "atoll/copie": "2" });
    let (created, result) = (e2b(&unknown).expect(201), mcp(&unknown));
    for sandbox in [created.json()["sandboxID"].as_str().unwrap(), "mcp-typo"] {
        world.api(EU[0], Method::DELETE, &format!("/sandbox/{sandbox}"), None).expect(200);
    }
    let expected = "the label atoll/copie has no effect; did you mean atoll/copies?";
    assert_eq!(warnings(&created), [expected]);
    assert!(result.contains(&format!("Warning: {expected}")), "{result}");
}
