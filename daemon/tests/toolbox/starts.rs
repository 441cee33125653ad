//! Programs that take long to start, and requests that arrive in the meantime.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::pin::pin;

use futures_util::future::join_all;
use nix::libc;
use serde_json::json;

use crate::channels::{Channel, exec};
use crate::world::{Setup, World, eventually};

/// A write lease on a program. Executing the program blocks in the kernel until the lease is dropped, as it
/// would on an unresponsive file system.
struct Lease(File);

impl Lease {
    async fn take(path: &std::path::Path) -> Lease {
        let lease = Lease(File::open(path).unwrap());
        // The kernel notifies the holder with SIGIO by default, which would kill this process.
        const F_SETSIG: i32 = 10;
        assert!(lease.fcntl(F_SETSIG, libc::SIGWINCH) == 0);
        eventually("the lease is granted", async || lease.fcntl(libc::F_SETLEASE, libc::F_WRLCK) == 0).await;
        lease
    }

    async fn wait_until_blocking(&self) {
        eventually("a start is blocked", async || self.fcntl(libc::F_GETLEASE, 0) != libc::F_WRLCK).await;
    }

    #[allow(unsafe_code)]
    fn fcntl(&self, command: i32, argument: i32) -> i32 {
        // SAFETY: the descriptor is open, and these commands take a number.
        unsafe { libc::fcntl(self.0.as_raw_fd(), command, argument) }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // A child that another test is spawning may have a copy of the descriptor.
        self.fcntl(libc::F_SETLEASE, libc::F_UNLCK);
    }
}

async fn copy_of_sh(world: &World) -> PathBuf {
    assert_eq!(world.execute("cp /bin/sh sh").await["exitCode"], 0);
    world.home().join("sh")
}

fn children(world: &World) -> usize {
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", world.pid()));
    children.unwrap().split_whitespace().count()
}

#[tokio::test]
async fn script_without_an_interpreter_line_runs_in_sh() {
    let world = World::new().await;
    assert_eq!(world.execute("echo 'exit $1' > script; chmod +x script").await["exitCode"], 0);

    let job = world.post("/v2/processes?waitMs=60000", json!({ "argv": ["./script", "7"] })).await;

    assert_eq!(job.expect(201).json()["exitCode"], 7);
}

/// On gVisor, these children use the daemon's memory at the same time.
#[tokio::test]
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
async fn blocked_start_delays_no_other_request() {
    let world = World::new().await;
    let program = copy_of_sh(&world).await;
    let mut cat = Channel::opened(&world, &exec("cat")).await;
    let lease = Lease::take(&program).await;
    let request = json!({ "argv": [program, "-c", "exit 7"] });
    let mut blocked = pin!(world.post("/v2/processes?waitMs=60000", request));

    let others = async {
        lease.wait_until_blocking().await;
        world.get("/version").await.expect(200);
        world.get("/e2b/envd/health").await.expect(204);
        assert_eq!(world.execute("echo other").await["result"], "other\n");
        // The blocked child was forked with a copy of this program's input pipe and connection.
        cat.send(atoll_api::channel::FrameKind::StdinEof, b"").await;
        cat.finish().await;
    };
    tokio::select! {
        response = &mut blocked => panic!("the start was not blocked: {}", response.text()),
        () = others => drop(lease),
    }

    assert_eq!(blocked.await.expect(201).json()["exitCode"], 7);
}

#[tokio::test]
async fn disconnect_or_timeout_ends_a_blocked_start() {
    let world = World::with(Setup { shells: "", ..Setup::default() }).await;
    let shell = copy_of_sh(&world).await;
    let passwd = world.dir.path().join("etc/passwd");
    let accounts = std::fs::read_to_string(&passwd).unwrap();
    std::fs::write(&passwd, accounts.replace("/bin/bash", shell.to_str().unwrap())).unwrap();
    crate::identity::set_identity(&world, "root", &[]).await.expect(200);
    let lease = Lease::take(&shell).await;

    tokio::select! {
        response = world.post("/process/pty", json!({ "id": "t" })) => panic!("{}", response.text()),
        () = lease.wait_until_blocking() => {}
    }
    let channel = Channel::open(&world, &exec("true")).await;
    let command = json!({ "command": "true", "timeout": 1 });
    world.post("/process/execute", command).await.expect_error(408, "PROCESS_EXECUTION_TIMEOUT");
    drop(channel);

    eventually("all children are killed", async || children(&world) == 0).await;
    drop(lease);
    world.post("/process/pty", json!({ "id": "t" })).await.expect(201);
}

#[tokio::test]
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
    eventually("the daemon has three children", async || children(&world) == 3).await;
}
