//! Very long commands, variables and output. Frameworks embed whole files in commands.

use axum::body::Body;
use hyper::Method;
use serde_json::json;

use crate::channels::{Channel, exec};
use crate::processes::status_kib;
use crate::world::{NEW_SDK, Setup, World, eventually};

#[tokio::test]
#[ignore = "needs root"]
async fn commands_beyond_the_argument_limit_run() {
    for login_shell in ["/bin/bash", "/bin/sh"] {
        let world = World::with(Setup { shells: "", login_shell, ..Setup::default() }).await;
        for length in [131_069, 131_070, 131_072, 1_000_000, 5_000_000] {
            let response = world.execute(&format!(": {}", "a".repeat(length))).await;
            assert_eq!((&response["exitCode"], &response["result"]), (&json!(0), &json!("")), "{length}");
        }
        let file: String = (0..40_000).map(|line| format!("{line} 'ä' \"$HOME\" `x` \\\n")).collect();

        let written = world.execute(&format!("cat > file <<'EOF'\n{file}EOF\necho $# \"$0\"; exit 4")).await;

        assert_eq!(
            (&written["exitCode"], &written["result"]),
            (&json!(4), &json!(format!("0 {login_shell}\n")))
        );
        assert!(std::fs::read_to_string(world.home().join("file")).unwrap() == file);
    }
}

/// Compares each command with and without padding.
#[tokio::test]
#[ignore = "needs root"]
async fn long_commands_behave_like_short_ones() {
    for login_shell in ["/bin/bash", "/bin/sh"] {
        let world = World::with(Setup { shells: "", login_shell, ..Setup::default() }).await;
        let padding = format!("# {}", "x".repeat(200_000));
        for command in [
            "set -e\nfalse\necho never",
            "cat; echo $LINENO $# \"$@\"; no-such-program; (exit 5)",
            "exec sh -c 'echo replaced; exit 6'",
            "cat <<EOF\nno end",
            "trap 'echo bye' EXIT; exit 7",
            "kill -TERM $$",
            "f() { return 3; }; f",
            "echo 'open",
            "if; then",
        ] {
            let (mut short, mut long) =
                (world.execute(command).await, world.execute(&format!("{command}\n{padding}")).await);
            if command.starts_with("cat <<") {
                long = world.execute(&format!("{padding}\n{command}")).await;
                short = world.execute(&format!("#\n{command}")).await;
            }
            if matches!(command, "echo 'open" | "if; then") {
                assert_eq!((&long["exitCode"], &short["exitCode"]), (&json!(2), &json!(2)), "{command}");
                let message = long["result"].as_str().unwrap();
                assert!(
                    message.to_lowercase().contains("syntax error")
                        || message.contains("unterminated quoted")
                        || message.contains("unexpected EOF"),
                    "{message:.300}"
                );
                continue;
            }
            let long: serde_json::Value =
                serde_json::from_str(&long.to_string().replace(" eval:", "")).unwrap();
            assert_eq!(long, short, "{command} in {login_shell}");
        }
    }
}

/// Uses the wrapper that SDKs up to 0.15x send, with a client variable.
#[tokio::test]
#[ignore = "needs root"]
async fn long_command_from_an_older_sdk_runs() {
    use base64::Engine;
    let encoded = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
    let world = World::new().await;
    let command =
        format!("cat <<'EOF' | wc -l\n{}EOF\necho $A; exit 3", "a 'line' of \"it\"\n".repeat(20_000));

    let wrapped = format!(
        "sh -c \"export A=$(echo '{}' | base64 -d); echo '{}' | base64 -d | sh\"",
        encoded("b"),
        encoded(&command)
    );
    let response = world.execute(&wrapped).await;

    assert_eq!((&response["exitCode"], &response["result"]), (&json!(3), &json!("20000\nb\n")));
}

#[tokio::test]
#[ignore = "needs root"]
async fn oversized_variable_is_available_only_in_the_shell() {
    let world = World::new().await;
    let long = "it's \"$long\"\n".repeat(20_000);

    let command = "printf %s \"$LONG\" | sha256sum; /bin/echo $SHORT; (exit 3)";
    let request = json!({ "command": command, "envs": { "LONG": long, "SHORT": "s" } });
    let response = world.post("/process/execute", request).await.expect(200).json();

    std::fs::write(world.home().join("expected"), &long).unwrap();
    let sum = world.execute("sha256sum < expected").await["result"].as_str().unwrap().to_owned();
    assert_eq!((&response["exitCode"], &response["result"]), (&json!(3), &json!(format!("{sum}s\n"))));
    // Endpoints that do not run a command shell reject the variable.
    let request = json!({ "code": "pass", "language": "python", "envs": { "LONG": long } });
    world.post("/process/code-run", request).await.expect_error(413, "BAD_REQUEST");
    world
        .post("/process/pty", json!({ "id": "p", "envs": { "LONG": long } }))
        .await
        .expect_error(413, "BAD_REQUEST");

    // An oversized sandbox variable does not prevent processes from starting.
    world.post("/env", json!({ "set": { "LONG": long } })).await.expect(200);
    let short = "printf %s \"$LONG\" | sha256sum";
    assert_eq!(world.execute(short).await["result"], sum);
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let in_session =
        world.post("/process/session/s/exec", json!({ "command": short })).await.expect(200).json();
    assert_eq!(in_session["output"], sum);
    assert_eq!(Channel::opened(&world, &exec(short)).await.finish().await.0, sum);
    let code = json!({ "code": "print('on')", "language": "python" });
    assert_eq!(world.post("/process/code-run", code).await.expect(200).json()["result"], "on\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn large_environment_is_passed_up_to_the_limit() {
    let world = World::new().await;
    let envs: serde_json::Map<_, _> =
        (0..40).map(|number| (format!("V{number}"), json!("v".repeat(100_000)))).collect();

    let request = json!({ "command": "/bin/sh -c 'echo ${#V0} ${#V39}'", "envs": envs });
    let response = world.post("/process/execute", request).await.expect(200).json();

    assert_eq!(response["result"], "100000 100000\n");
    let too_many: serde_json::Map<_, _> =
        (0..75).map(|number| (format!("V{number}"), json!("v".repeat(100_000)))).collect();
    let rejected = world.post("/process/execute", json!({ "command": "true", "envs": too_many })).await;
    rejected.expect_error(413, "BAD_REQUEST");
}

#[tokio::test]
#[ignore = "needs root"]
async fn large_output_is_complete() {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let expected: String = (1..=1_500_000).map(|number| format!("{number}\n")).collect();
    assert!(expected.len() > 10_000_000);

    let response = world.execute("seq 1500000; echo oh >&2").await;
    assert!(response["stdout"] == expected && response["stderr"] == "oh\n");
    assert_eq!(response["result"].as_str().unwrap().len(), expected.len() + 3);
    assert_eq!((response.get("truncated"), response.get("omittedBytes")), (None, None));

    let body = Body::from(json!({ "command": "seq 1500000; echo oh >&2" }).to_string());
    let response =
        world.call(Method::POST, "/process/session/s/exec", body, &[NEW_SDK]).await.expect(200).json();
    assert!(response["stdout"] == expected && response["stderr"] == "oh\n");
    assert_eq!(response.get("truncated"), None);
    assert!(status_kib(world.pid(), "VmHWM") < 60 * 1024);
}

#[tokio::test]
#[ignore = "needs root"]
async fn oversized_output_is_truncated_in_the_middle() {
    const BYTES_MAX: usize = 32 * 1024 * 1024;
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let command = "echo first; head -c 50000000 /dev/zero | tr '\\0' x; echo; echo last";
    // The size of an idle daemon depends on how much of its executable the kernel counts.
    let idle = status_kib(world.pid(), "VmRSS");

    let response = world.execute(command).await;
    let body = Body::from(json!({ "command": command }).to_string());
    let session_response =
        world.call(Method::POST, "/process/session/s/exec", body, &[NEW_SDK]).await.expect(200).json();

    for (response, field) in [(&response, "result"), (&session_response, "stdout")] {
        let result = response[field].as_str().unwrap();
        assert!(result.len().abs_diff(BYTES_MAX) < 100_000, "{}", result.len());
        assert!(result.starts_with("first\nxxx") && result.ends_with("x\nlast\n"));
        assert!(result.contains("bytes omitted"));
        assert_eq!(response["truncated"], true);
        let omitted = response["omittedBytes"].as_u64().unwrap() as usize;
        assert!((omitted + result.len()).abs_diff(50_000_012) < 100, "{omitted}");
    }
    let peak = status_kib(world.pid(), "VmHWM");
    // The whole output is 48 MiB. On gVisor, the resident size varies by several MiB between runs.
    assert!(peak < idle + 45 * 1024, "memory grew from {idle} KiB to {peak} KiB");
    eventually("the memory is released", async || status_kib(world.pid(), "VmRSS") < idle + 8 * 1024).await;
}
