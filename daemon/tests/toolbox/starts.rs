//! Programs that take long to start, and requests that arrive in the meantime.

use std::path::{Path, PathBuf};
use std::pin::pin;

use futures_util::future::join_all;
use serde_json::json;

use crate::channels::{Channel, exec};
use crate::strace::Strace;
use crate::world::{Setup, World, eventually};

/// Until it is dropped, blocks the daemon's children when they execute a certain program, as an unresponsive file
/// system would. It uses strace, because gVisor has no file leases.
struct ExecBlocker(Strace);

impl ExecBlocker {
    async fn attach(world: &World, program: &Path) -> ExecBlocker {
        let program = program.to_str().unwrap();
        let options = ["-f", "-e", "trace=execve", "-e", "inject=execve:delay_enter=600s", "-P", program];
        ExecBlocker(Strace::attach(world, &options).await)
    }

    async fn wait_until_blocked(&self, starts: usize) {
        eventually("the start is blocked", async || self.0.count("execve(") >= starts).await;
    }

    /// strace prints this result for a call that ends with the death of its process.
    async fn wait_until_all_are_killed(&self) {
        eventually("all blocked children are killed", async || {
            self.0.count(" = ?") == self.0.count("execve(")
        })
        .await;
    }
}

async fn copy_of_sh(world: &World) -> PathBuf {
    assert_eq!(world.execute("cp /bin/sh sh").await["exitCode"], 0);
    world.home().join("sh")
}

#[tokio::test]
#[ignore = "needs root"]
async fn script_without_an_interpreter_line_runs_in_sh() {
    let world = World::new().await;
    assert_eq!(world.execute("echo 'exit $1' > script; chmod +x script").await["exitCode"], 0);

    let job = world.post("/v2/processes?waitMs=60000", json!({ "argv": ["./script", "7"] })).await;

    assert_eq!(job.expect(201).json()["exitCode"], 7);
}

/// On gVisor, these children use the daemon's memory at the same time.
#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_starts_keep_their_own_arguments_and_errors() {
    let world = World::new().await;
    let start = |number: usize| {
        let cwd = if number.is_multiple_of(2) { "/" } else { "/no/such" };
        world.post("/process/execute", json!({ "command": format!("echo {number}"), "cwd": cwd }))
    };

    let responses = join_all((0..16).map(start)).await;

    for (number, response) in responses.into_iter().enumerate() {
        let response = response.expect(200).json();
        let result = response["result"].as_str().unwrap();
        if number.is_multiple_of(2) {
            assert_eq!(result, format!("{number}\n"));
        } else {
            assert!(result.contains("No such file or directory"), "{result}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn blocked_start_delays_no_other_request() {
    let world = World::new().await;
    let program = copy_of_sh(&world).await;
    let mut cat = Channel::opened(&world, &exec("cat")).await;
    let blocker = ExecBlocker::attach(&world, &program).await;
    let request = json!({ "argv": [program, "-c", "exit 7"] });
    let mut blocked = pin!(world.post("/v2/processes?waitMs=60000", request));

    let others = async {
        blocker.wait_until_blocked(1).await;
        world.get("/version").await.expect(200);
        world.get("/e2b/envd/health").await.expect(204);
        assert_eq!(world.execute("echo other").await["result"], "other\n");
        // The blocked child was forked with a copy of this program's input pipe and connection.
        cat.send(atoll_api::channel::FrameKind::StdinEof, b"").await;
        cat.finish().await;
    };
    tokio::select! {
        response = &mut blocked => panic!("the start was not blocked: {}", response.text()),
        () = others => drop(blocker),
    }

    assert_eq!(blocked.await.expect(201).json()["exitCode"], 7);
}

#[tokio::test]
#[ignore = "needs root"]
async fn disconnect_or_timeout_ends_a_blocked_start() {
    let world = World::with(Setup { shells: "", ..Setup::default() }).await;
    let shell = copy_of_sh(&world).await;
    let passwd = world.dir.path().join("etc/passwd");
    let accounts = std::fs::read_to_string(&passwd).unwrap();
    std::fs::write(&passwd, accounts.replace("/bin/bash", shell.to_str().unwrap())).unwrap();
    crate::identity::set_identity(&world, "root", &[]).await.expect(200);
    let blocker = ExecBlocker::attach(&world, &shell).await;

    tokio::select! {
        response = world.post("/process/pty", json!({ "id": "t" })) => panic!("{}", response.text()),
        () = blocker.wait_until_blocked(1) => {}
    }
    let channel = Channel::open(&world, &exec("true")).await;
    blocker.wait_until_blocked(2).await;
    let command = json!({ "command": "true", "timeout": 1 });
    world.post("/process/execute", command).await.expect_error(408, "PROCESS_EXECUTION_TIMEOUT");
    drop(channel);

    blocker.wait_until_all_are_killed().await;
    drop(blocker);
    eventually("all children are reaped", async || world.children().is_empty()).await;
    world.post("/process/pty", json!({ "id": "t" })).await.expect(201);
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_starts_with_one_name_create_one_process() {
    let world = World::new().await;

    for (path, request) in [
        ("/process/session", json!({ "sessionId": "s" })),
        ("/process/pty", json!({ "id": "t" })),
        ("/v2/processes", json!({ "name": "j", "argv": ["/bin/sleep", "300"] })),
    ] {
        let responses = join_all((0..8).map(|_| world.post(path, request.clone()))).await;

        let mut statuses: Vec<_> = responses.iter().map(|response| response.status.as_u16()).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [201, 409, 409, 409, 409, 409, 409, 409], "{path}");
    }
    eventually("the daemon has three children", async || world.children().len() == 3).await;
}
