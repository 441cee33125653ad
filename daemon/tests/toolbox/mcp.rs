//! `/v2/mcp`, from an MCP client's perspective.

use axum::body::Body;
use futures_util::FutureExt;
use hyper::Method;
use serde_json::{Value, json};

use crate::world::World;

async fn rpc(world: &World, method: &str, params: Value) -> Value {
    let message = json!({ "jsonrpc": "2.0", "id": 7, "method": method, "params": params });
    let reply = world.post("/v2/mcp", message).await.expect(200).json();
    assert_eq!((&reply["jsonrpc"], &reply["id"]), (&json!("2.0"), &json!(7)), "{reply}");
    reply
}

/// Calls a tool, and returns its text and `isError`.
async fn call(world: &World, tool: &str, arguments: Value) -> (String, bool) {
    let result = &rpc(world, "tools/call", json!({ "name": tool, "arguments": arguments })).await["result"];
    (result["content"][0]["text"].as_str().unwrap().to_owned(), result["isError"].as_bool().unwrap())
}

#[tokio::test]
#[ignore = "needs root"]
async fn tools_can_be_listed_and_called() {
    let world = World::new().await;
    let initialized =
        rpc(&world, "initialize", json!({ "protocolVersion": "2025-06-18", "capabilities": {} })).await;
    assert_eq!(initialized["result"]["protocolVersion"], "2025-06-18");
    let newer = rpc(&world, "initialize", json!({ "protocolVersion": "2199-01-01" })).await;
    assert_eq!(newer["result"]["protocolVersion"], "2025-11-25");
    let notified = json!({ "jsonrpc": "2.0", "method": "notifications/initialized" });
    world.post("/v2/mcp", notified).await.expect(202);
    let tools = rpc(&world, "tools/list", json!({})).await["result"]["tools"].clone();
    assert_eq!(tools.as_array().unwrap().len(), 8);
    assert_eq!(tools[0]["inputSchema"]["required"], json!(["command"]));

    let ok = |text: &str| (text.to_owned(), false);
    assert!(!call(&world, "write_file", json!({ "path": "a/b.txt", "content": "one\ntwo\n" })).await.1);
    assert!(!call(&world, "edit_file", json!({ "path": "a/b.txt", "old": "two", "new": "three" })).await.1);
    assert_eq!(call(&world, "read_file", json!({ "path": "a/b.txt" })).await, ok("one\nthree\n"));
    assert_eq!(call(&world, "list_files", json!({ "path": "a" })).await, ok("b.txt (10 bytes)"));
    let path = world.home().join("a/b.txt").display().to_string();
    assert_eq!(call(&world, "find_files", json!({ "path": ".", "pattern": "*.txt" })).await, ok(&path));
    let found = call(&world, "search_files", json!({ "path": "a", "pattern": "hre" })).await;
    assert_eq!(found, ok(&format!("{path}:2: three")));
    assert_eq!(call(&world, "run_command", json!({ "command": "pwd", "cwd": "/usr" })).await, ok("/usr\n"));
    let code = json!({ "code": "print(6 * 7)", "language": "python" });
    assert_eq!(call(&world, "run_code", code).await, ok("42\n"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn failures_are_reported_as_tool_or_protocol_errors() {
    let world = World::new().await;
    for (tool, arguments, expected) in [
        ("run_command", json!({ "command": "echo oh; exit 3" }), "oh\n\n[exit code 3]"),
        ("run_command", json!({ "command": "sleep 9", "timeout": 1 }), "timeout of 1 s"),
        ("run_command", json!({}), "missing field `command`"),
        ("read_file", json!({ "path": "none" }), "no such file"),
        (
            "edit_file",
            json!({ "path": "/etc/passwd", "old": "no such text", "new": "" }),
            "occurs 0 times in",
        ),
        ("list_files", Value::Null, "arguments"),
    ] {
        let (text, is_error) = call(&world, tool, arguments).await;
        assert!(is_error && text.contains(expected), "{tool}: {text}");
    }
    let (long, _) =
        call(&world, "run_command", json!({ "command": "head -c 9000000 /dev/zero | tr '\\0' x" })).await;
    assert!(long.len() < 300_000 && long.contains("bytes omitted"), "{}", long.len());
    std::fs::write(world.home().join("long"), "x".repeat(9_000_000) + "end").unwrap();
    let (long, _) = call(&world, "read_file", json!({ "path": "long" })).await;
    assert!(
        long.len() < 300_000 && long.contains("bytes omitted") && long.ends_with("end"),
        "{}",
        long.len()
    );
    let (text, is_error) =
        call(&world, "edit_file", json!({ "path": "long", "old": "end", "new": "" })).await;
    assert!(is_error && text.contains("too large"), "{text}");
    std::fs::write(world.home().join("binary"), [1, 0, 2]).unwrap();
    assert!(call(&world, "read_file", json!({ "path": "binary" })).await.0.contains("not text"));
    assert_eq!(rpc(&world, "resources/list", json!({})).await["error"]["code"], -32601);
    assert_eq!(rpc(&world, "tools/call", json!({ "name": "none" })).await["error"]["code"], -32602);
    world.post("/v2/mcp", json!([])).await.expect_error(400, "BAD_REQUEST");
    let ping = || Body::from(json!({ "jsonrpc": "2.0", "id": 1, "method": "ping" }).to_string());
    for (version, status) in [("2025-06-18", 200), ("1999-01-01", 400)] {
        let headers = [("content-type", "application/json"), ("mcp-protocol-version", version)];
        world.call(Method::POST, "/v2/mcp", ping(), &headers).await.expect(status);
    }
    world.call(Method::GET, "/v2/mcp", Body::empty(), &[]).await.expect(405);
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_edits_are_all_applied() {
    let world = World::new().await;
    call(&world, "write_file", json!({ "path": "f", "content": "a b c d e f g h" })).await;

    let edits = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|letter| {
        call(&world, "edit_file", json!({ "path": "f", "old": letter, "new": letter.to_uppercase() })).boxed()
    });
    for (text, is_error) in futures_util::future::join_all(edits).await {
        assert!(!is_error, "{text}");
    }

    assert_eq!(call(&world, "read_file", json!({ "path": "f" })).await.0, "A B C D E F G H");
}
