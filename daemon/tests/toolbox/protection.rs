//! Authentication, isolation from the sandbox user, reaping, shutdown and memory footprint.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::processes::status_kib;
use crate::world::{Setup, TIMEOUT, World, eventually};

/// The limit for the private memory of an idle release build, which every sandbox adds to its node.
const IDLE_PRIVATE_KIB_MAX: u64 = 768;
/// The limit that includes the executable's pages, which a node's sandboxes share.
const IDLE_RSS_KIB_MAX: u64 = 6 * 1024;
const BINARY_BYTES_MAX: u64 = 12 * 1024 * 1024;

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_secret_gets_no_response() {
    let world = World::new().await;
    let wrong = format!("ATOLL/1 {}\nGET /version HTTP/1.1\r\nHost: x\r\n\r\n", "0".repeat(64));
    let plain = format!("GET /version HTTP/1.1\r\nHost: x\r\nX-Pad: {}\r\n\r\n", "x".repeat(100));

    for bytes in [wrong, plain] {
        let mut stream = world.connect_unauthenticated().await;
        stream.write_all(bytes.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        // Closing with unread data may cause a reset instead of EOF.
        let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await.unwrap();
        assert_eq!(response, b"");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn idle_unauthenticated_connections_time_out_without_blocking_the_node() {
    let world = World::new().await;
    let start = Instant::now();
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(world.connect_unauthenticated().await);
    }

    world.get("/version").await.expect(200);

    let mut last = idle.pop().unwrap();
    let closed = tokio::time::timeout(TIMEOUT, last.read(&mut [0])).await.unwrap();
    assert_eq!(closed.unwrap_or(0), 0);
    assert!(start.elapsed() > Duration::from_secs(4), "closed by the deadline and not before");
}

#[tokio::test]
#[ignore = "needs root"]
async fn user_cannot_kill_or_inspect_the_daemon() {
    let world = World::new().await;
    let pid = world.pid();

    for command in [
        format!("kill -KILL {pid}"),
        format!(
            "for thread in /proc/{pid}/task/*; do kill -KILL $(basename $thread) && exit 0; done; exit 1"
        ),
        format!("cat /proc/{pid}/environ"),
        format!("head -c1 /proc/{pid}/mem"),
        "cat ../config.json".to_owned(),
        "ls ../state".to_owned(),
    ] {
        assert_ne!(world.execute(&command).await["exitCode"], 0, "{command}");
    }
    world.get("/version").await.expect(200);
}

/// `tgkill` targets individual threads, and the file workers use the user's file system IDs.
#[tokio::test]
#[ignore = "needs root"]
async fn user_cannot_kill_daemon_threads() {
    let world = World::new().await;
    let script = format!(
        "import ctypes, os\nlibc = ctypes.CDLL(None, use_errno=True)\nfor tid in os.listdir('/proc/{0}/task'):\n    print(libc.syscall(234, {0}, int(tid), 9), ctypes.get_errno())",
        world.pid()
    );

    let request = serde_json::json!({ "language": "python", "code": script });
    let response = world.post("/process/code-run", request).await.expect(200).json();

    let result = response["result"].as_str().unwrap();
    assert!(result.lines().count() > 3 && result.lines().all(|line| line == "-1 1"), "{result}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn children_inherit_no_fds_oom_score_or_signal_mask() {
    let world = World::new().await;

    // Descriptor 3 is the directory that `ls` reads.
    assert_eq!(world.execute("exec ls /proc/self/fd").await["result"], "0\n1\n2\n3\n");
    assert_eq!(world.execute("exec cat /proc/self/oom_score_adj").await["result"], "500\n");
    let blocked = world.execute("exec grep SigBlk /proc/self/status").await;
    assert_eq!(blocked["result"], "SigBlk:\t0000000000000000\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn reaping_orphans_preserves_exit_codes() {
    let world = World::new().await;
    // Each command leaves grandchildren that are reparented to the daemon and exit later.
    let orphan = "(setsid sh -c 'sleep 0.0$$; exit 9' >/dev/null 2>&1 </dev/null &)";

    let runs = (0..20).map(|number| {
        let command = format!("{orphan}; {orphan}; exit {number}");
        let world = &world;
        async move { (number, world.execute(&command).await["exitCode"].as_i64()) }
    });
    for (number, exit_code) in futures_util::future::join_all(runs).await {
        assert_eq!(exit_code, Some(number));
    }

    let children = format!("/proc/{0}/task/{0}/children", world.pid());
    eventually("no child is left", async || std::fs::read_to_string(&children).unwrap().trim().is_empty())
        .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn shutdown_terminates_all_processes() {
    let entrypoint = ["sleep", "300"].map(str::to_owned).into();
    let mut world = World::with(Setup { entrypoint, ..Setup::default() }).await;
    world
        .execute(
            "(trap '' TERM HUP; echo $BASHPID > stubborn; while :; do sleep 300; done) >/dev/null 2>&1 &",
        )
        .await;
    world.execute("setsid sh -c 'echo $$ > gentle; exec sleep 300' >/dev/null 2>&1 &").await;
    world.post("/process/pty", serde_json::json!({ "id": "t" })).await.expect(201);
    let pid =
        |name: &str| std::fs::read_to_string(world.home().join(name)).unwrap_or_default().trim().to_owned();
    eventually("both run", async || !pid("stubborn").is_empty() && !pid("gentle").is_empty()).await;
    let pids = [pid("stubborn"), pid("gentle")];
    let start = Instant::now();

    world.signal(Signal::TERM);

    assert_eq!(world.wait(), Some(0));
    assert!(start.elapsed() < Duration::from_secs(6));
    for pid in pids {
        let process = format!("/proc/{pid}/stat");
        let is_gone = || std::fs::read_to_string(&process).map_or(true, |stat| stat.contains(") Z "));
        eventually("the process has exited", async || is_gone()).await;
    }
    assert!(!world.dir.path().join("state").exists());
}

mod packages {
    use super::*;

    /// Measures a build with the profile `daemon`, which takes minutes to compile.
    #[tokio::test]
    #[ignore = "deploy/test.sh packages"]
    async fn idle_rss_and_size_of_the_shipped_binary_are_within_bounds() {
        let binary =
            std::env::var_os("ATOLL_SHIPPED_DAEMON").expect("deploy/test.sh sets ATOLL_SHIPPED_DAEMON");
        let binary = std::path::PathBuf::from(binary);
        assert!(std::fs::metadata(&binary).unwrap().len() <= BINARY_BYTES_MAX);
        // The kernel maps more of a file that the linker has just written, so evict it from the page cache.
        let file = std::fs::File::open(&binary).unwrap();
        file.sync_all().unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        let world = World::with(Setup { binary, ..Setup::default() }).await;
        world.execute("echo once").await;
        world.post("/process/session", serde_json::json!({ "sessionId": "s" })).await.expect(201);
        world.delete("/process/session/s").await.expect(204);

        let [private, rss] = ["RssAnon", "VmRSS"].map(|field| status_kib(world.pid(), field));

        assert!(private <= IDLE_PRIVATE_KIB_MAX, "{private} KiB are private");
        assert!(rss <= IDLE_RSS_KIB_MAX, "{rss} KiB are resident");
    }
}
