//! Very long commands, variables and output. Frameworks embed whole files in commands.

use axum::body::Body;
use hyper::Method;
use serde_json::json;

use crate::channels::{Channel, exec};
use crate::processes::status_kib;
use crate::world::{NEW_SDK, Setup, World, eventually};

#[tokio::test]
async fn a_command_has_no_length_that_matters() {
    for login_shell in ["/bin/bash", "/bin/sh"] {
        let world = World::with(Setup { shells: "", login_shell, ..Setup::default() }).await;
        for length in [131_069, 131_070, 131_072, 1_000_000, 5_000_000] {
            let ended = world.execute(&format!(": {}", "a".repeat(length))).await;
            assert_eq!((&ended["exitCode"], &ended["result"]), (&json!(0), &json!("")), "{length}");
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
async fn a_long_command_means_what_a_short_one_means() {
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
                let said = long["result"].as_str().unwrap();
                assert!(
                    said.to_lowercase().contains("syntax error")
                        || said.contains("unterminated quoted")
                        || said.contains("unexpected EOF"),
                    "{said:.300}"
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
async fn a_long_command_of_an_older_client_runs() {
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
    let ended = world.execute(&wrapped).await;

    assert_eq!((&ended["exitCode"], &ended["result"]), (&json!(3), &json!("20000\nb\n")));
}

#[tokio::test]
async fn a_long_variable_is_the_shells() {
    let world = World::new().await;
    let long = "it's \"$long\"\n".repeat(20_000);

    let command = "printf %s \"$LONG\" | sha256sum; /bin/echo $SHORT; (exit 3)";
    let request = json!({ "command": command, "envs": { "LONG": long, "SHORT": "s" } });
    let ended = world.post("/process/execute", request).await.expect(200).json();

    std::fs::write(world.home().join("expected"), &long).unwrap();
    let sum = world.execute("sha256sum < expected").await["result"].as_str().unwrap().to_owned();
    assert_eq!((&ended["exitCode"], &ended["result"]), (&json!(3), &json!(format!("{sum}s\n"))));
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
async fn many_variables_are_given_together() {
    let world = World::new().await;
    let envs: serde_json::Map<_, _> =
        (0..40).map(|number| (format!("V{number}"), json!("v".repeat(100_000)))).collect();

    let request = json!({ "command": "/bin/sh -c 'echo ${#V0} ${#V39}'", "envs": envs });
    let ended = world.post("/process/execute", request).await.expect(200).json();

    assert_eq!(ended["result"], "100000 100000\n");
    let too_many: serde_json::Map<_, _> =
        (0..75).map(|number| (format!("V{number}"), json!("v".repeat(100_000)))).collect();
    let refused = world.post("/process/execute", json!({ "command": "true", "envs": too_many })).await;
    refused.expect_error(413, "BAD_REQUEST");
}

#[tokio::test]
async fn much_output_is_whole() {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let expected: String = (1..=1_500_000).map(|number| format!("{number}\n")).collect();
    assert!(expected.len() > 10_000_000);

    let ended = world.execute("seq 1500000; echo oh >&2").await;
    assert!(ended["stdout"] == expected && ended["stderr"] == "oh\n");
    assert_eq!(ended["result"].as_str().unwrap().len(), expected.len() + 3);
    assert_eq!((ended.get("truncated"), ended.get("omittedBytes")), (None, None));

    let body = Body::from(json!({ "command": "seq 1500000; echo oh >&2" }).to_string());
    let ended =
        world.call(Method::POST, "/process/session/s/exec", body, &[NEW_SDK]).await.expect(200).json();
    assert!(ended["stdout"] == expected && ended["stderr"] == "oh\n");
    assert_eq!(ended.get("truncated"), None);
    assert!(status_kib(world.pid(), "VmHWM") < 60 * 1024);
}

#[tokio::test]
async fn endless_output_is_cut_in_the_middle_and_the_answer_says_so() {
    const BYTES_MAX: usize = 32 * 1024 * 1024;
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let command = "echo first; head -c 50000000 /dev/zero | tr '\\0' x; echo; echo last";

    let ended = world.execute(command).await;
    let body = Body::from(json!({ "command": command }).to_string());
    let of_session =
        world.call(Method::POST, "/process/session/s/exec", body, &[NEW_SDK]).await.expect(200).json();

    for (ended, field) in [(&ended, "result"), (&of_session, "stdout")] {
        let result = ended[field].as_str().unwrap();
        assert!(result.len().abs_diff(BYTES_MAX) < 100_000, "{}", result.len());
        assert!(result.starts_with("first\nxxx") && result.ends_with("x\nlast\n"));
        assert!(result.contains("bytes omitted"));
        assert_eq!(ended["truncated"], true);
        let omitted = ended["omittedBytes"].as_u64().unwrap() as usize;
        assert!((omitted + result.len()).abs_diff(50_000_012) < 100, "{omitted}");
    }
    let peak = status_kib(world.pid(), "VmHWM");
    assert!(peak < 60 * 1024, "peak memory was {peak} KiB");
    eventually("the memory is released", async || status_kib(world.pid(), "VmRSS") < 25 * 1024).await;
}
