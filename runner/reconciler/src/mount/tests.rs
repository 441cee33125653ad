use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_api::sandbox::{Resources, SandboxSpec};
use tokio::io::AsyncWriteExt;

use super::*;

struct TestDir(PathBuf);

impl TestDir {
    /// Returns a path that exceeds the socket path limit.
    fn new() -> TestDir {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("atoll-mount-test-{}-{number}-{}", std::process::id(), "deep".repeat(30));
        TestDir(std::env::temp_dir().join(name))
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn incarnation(number: u8, generation: u64) -> Incarnation {
    let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14]);
    Incarnation { sandbox_id, generation: Generation(generation) }
}

fn spec() -> RunnerSpec {
    let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
    RunnerSpec {
        env: BTreeMap::from([("A".to_owned(), "b".to_owned())]),
        entrypoint: vec!["sleep".into()],
        ..RunnerSpec::from(SandboxSpec::new("i", "daytona", resources))
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

async fn connect(listener: &HelloListener) -> UnixStream {
    // Connect through the descriptor, because the path is too long for a socket.
    let dir = fs::File::open(&listener.run).unwrap();
    let path = format!("/proc/self/fd/{}/hello.sock", dir.as_raw_fd());
    UnixStream::connect(path).await.unwrap()
}

async fn send_line(listener: &HelloListener, line: &[u8]) {
    let _ = connect(listener).await.write_all(line).await;
}

fn hello_line(sandbox_id: &str, secret: &str) -> Vec<u8> {
    let hello =
        Hello { sandbox_id: sandbox_id.to_owned(), secret: secret.to_owned(), version: "1".to_owned() };
    [serde_json::to_vec(&hello).unwrap(), b"\n".to_vec()].concat()
}

#[tokio::test]
async fn prepared_mount_has_daemon_and_private_config() {
    let dir = TestDir::new();
    let mounts = Mounts::open(&dir.0, b"binary").unwrap();

    let listener = mounts.prepare_start(incarnation(1, 3), &spec()).unwrap();

    let mount = mounts.mount_dir(incarnation(1, 3));
    assert_eq!(fs::read(mount.join("atoll-daemon")).unwrap(), b"binary");
    assert_eq!(mode(&mount.join("atoll-daemon")), 0o755);
    assert_eq!(mode(&mount.join("run")), 0o700);
    assert_eq!(mode(&mount.join("run/config.json")), 0o600);
    let config: DaemonConfig =
        serde_json::from_slice(&fs::read(mount.join("run/config.json")).unwrap()).unwrap();
    assert_eq!((config.user.as_str(), config.env["A"].as_str()), ("daytona", "b"));
    assert_eq!(mounts.secret(incarnation(1, 3)).as_ref(), Some(listener.secret()));
    assert_eq!(config.secret, listener.secret().reveal());
    drop(listener);
    assert_eq!(fs::read_dir(mount.join("run")).unwrap().count(), 0);
}

#[tokio::test]
async fn every_start_has_its_own_secret() {
    let dir = TestDir::new();
    let mounts = Mounts::open(&dir.0, b"binary").unwrap();

    let first = mounts.prepare_start(incarnation(1, 1), &spec()).unwrap().secret().clone();
    let second = mounts.prepare_start(incarnation(1, 1), &spec()).unwrap().secret().clone();

    assert_ne!(first, second);
    assert_eq!(mounts.secret(incarnation(1, 1)), Some(second));
}

#[tokio::test]
async fn only_valid_hello_is_accepted() {
    let dir = TestDir::new();
    let mounts = Mounts::open(&dir.0, b"binary").unwrap();
    let listener = mounts.prepare_start(incarnation(1, 1), &spec()).unwrap();
    let (id, secret) = (incarnation(1, 1).sandbox_id.to_string(), listener.secret().reveal().to_owned());

    for invalid in [
        b"\n".to_vec(),
        b"no end".to_vec(),
        b"{}\n".to_vec(),
        hello_line(&id, &"0".repeat(64)),
        hello_line(&id, &secret[..63]),
        hello_line(&incarnation(2, 1).sandbox_id.to_string(), &secret),
        vec![b'x'; HELLO_BYTES_MAX * 2],
        [vec![b' '; HELLO_BYTES_MAX], hello_line(&id, &secret)].concat(),
    ] {
        let (_, result) = tokio::join!(
            send_line(&listener, &invalid),
            tokio::time::timeout(Duration::from_millis(50), listener.hello())
        );
        assert!(result.is_err(), "{:?}", String::from_utf8_lossy(&invalid));
    }
    let line = hello_line(&id, &secret);
    let (_, result) = tokio::join!(send_line(&listener, &line), listener.hello());
    assert_eq!(result.unwrap().version, "1");
}

#[tokio::test(start_paused = true)]
async fn hello_is_accepted_long_after_its_connection() {
    let dir = TestDir::new();
    let mounts = Mounts::open(&dir.0, b"binary").unwrap();
    let listener = mounts.prepare_start(incarnation(1, 1), &spec()).unwrap();
    let line = hello_line(&incarnation(1, 1).sandbox_id.to_string(), listener.secret().reveal());
    let mut stream = connect(&listener).await;
    let boot_slowly = async {
        // Each step lets the listener run, although the clock is paused.
        for _ in 0..9 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        stream.write_all(&line).await.unwrap();
    };

    let ((), hello) = tokio::join!(boot_slowly, listener.hello());

    assert_eq!(hello.unwrap().version, "1");
}

#[test]
fn reopening_completes_an_interrupted_removal() {
    let dir = TestDir::new();
    let mounts = Mounts::open(&dir.0, b"binary").unwrap();
    let (kept, removed) = (incarnation(1, 1), incarnation(2, 1));
    mounts.prepare(kept).unwrap();
    mounts.prepare(removed).unwrap();
    fs::remove_dir_all(mounts.dir(removed)).unwrap();

    let mounts = Mounts::open(&dir.0, b"binary").unwrap();

    assert_eq!(mounts.list().unwrap(), [kept]);
    assert_eq!(fs::read_dir(&mounts.sandboxes).unwrap().count(), 1);
}

#[test]
fn removing_last_generation_removes_sandbox_dir() {
    let dir = TestDir::new();
    let mounts = Mounts::open(&dir.0, b"binary").unwrap();
    for generation in [1, 2] {
        mounts.prepare(incarnation(1, generation)).unwrap();
    }
    assert_eq!(mounts.list().unwrap().len(), 2);

    mounts.remove(incarnation(1, 1)).unwrap();
    mounts.remove(incarnation(1, 1)).unwrap();
    assert_eq!(mounts.list().unwrap(), [incarnation(1, 2)]);
    mounts.remove(incarnation(1, 2)).unwrap();

    assert_eq!(fs::read_dir(dir.0.join("sandboxes")).unwrap().count(), 0);
}

#[test]
fn daemon_upgrade_does_not_affect_existing_mounts() {
    let dir = TestDir::new();
    let old = Mounts::open(&dir.0, b"old").unwrap().prepare(incarnation(1, 1)).unwrap();

    let new = Mounts::open(&dir.0, b"new").unwrap().prepare(incarnation(2, 1)).unwrap();

    assert_eq!(fs::read(old.join("atoll-daemon")).unwrap(), b"old");
    assert_eq!(fs::read(new.join("atoll-daemon")).unwrap(), b"new");
}

#[test]
fn relative_data_dir_is_rejected() {
    let opened = Mounts::open(Path::new("data"), b"binary");

    assert!(matches!(opened, Err(RuntimeError::Host(text)) if text.contains("absolute")));
}
