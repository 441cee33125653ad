//! Tests for incremental checkpoints.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use atoll_runtime::{Changes, Flush, LayerFormat, Runtime};
use tokio::io::AsyncReadExt;

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("incremental_checkpoints_restore_identical_files", are_incremental),
    ("precopy_with_concurrent_writes_is_consistent", precopy),
    ("checkpoint_includes_mmap_writes", sees_mapped_writes),
];

pub struct Checkpoint {
    pub tar: Vec<u8>,
    pub mark: u64,
    replaces: Option<u32>,
}

pub async fn take_checkpoint(runtime: &dyn Runtime, since: Option<u64>) -> Checkpoint {
    assert!(
        runtime
            .checkpoints()
            .unwrap()
            .has_changed(incarnation(1, 1), since, Flush::BestEffort)
            .await
            .unwrap()
    );
    runtime.pause(incarnation(1, 1)).await.unwrap();
    let checkpoint = read(
        runtime.checkpoints().unwrap().changes(incarnation(1, 1), since, LayerFormat::Oci).await.unwrap(),
    )
    .await;
    runtime.resume(incarnation(1, 1)).await.unwrap();
    checkpoint
}

pub async fn read(changes: Changes) -> Checkpoint {
    try_read(changes).await.unwrap()
}

async fn try_read(Changes { mut layer, mark, replaces, .. }: Changes) -> std::io::Result<Checkpoint> {
    let mut tar = Vec::new();
    layer.read_to_end(&mut tar).await?;
    Ok(Checkpoint { tar, mark, replaces })
}

const LIST: &str = "cd / && find root usr bin home | sort | xargs stat -c '%n %F %a %u %g %Y'; md5sum /root/*.txt /root/old/*";

fn precopy(host: &Host) {
    const WRITE: &str = "mkdir /root/old; head -c 60000000 /dev/urandom > /root/large.txt; head -c 20000000 /dev/urandom > /root/old/shrinks
        echo '
            i=0
            while ! [ -e /root/stop ]; do
                i=$((i + 1))
                echo $i >> /root/grows.txt
                echo $i > /root/old/shrinks
                mkdir -p /root/old/$i/a/b; echo $i > /root/old/$i/a/b/file; ln /root/old/$i/a/b/file /root/old/link$i
                mv /root/old/$i /root/moved$i; rm -r /root/moved$((i - 3)) /root/old/link$((i - 2))
                rm -rf /usr/share/old; mkdir -p /usr/share/old; echo $i > /usr/share/old/$i
            done
            echo > /root/stopped' > /root/writer
        sh /root/writer > /dev/null 2>&1 &";
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        let mut stack = vec![take_checkpoint(&*runtime, None).await];
        let since = stack[0].mark;
        assert!(
            runtime
                .checkpoints()
                .unwrap()
                .has_changed(incarnation(1, 1), Some(since), Flush::BestEffort)
                .await
                .is_ok()
        );
        let little = runtime
            .checkpoints()
            .unwrap()
            .read_ahead(incarnation(1, 1), Some(since), LayerFormat::Oci)
            .await
            .unwrap();
        assert!(little.is_none(), "small changes are not pre-copied");
        run(&harness.runner, 1, WRITE).await;

        assert!(
            runtime
                .checkpoints()
                .unwrap()
                .has_changed(incarnation(1, 1), Some(since), Flush::BestEffort)
                .await
                .unwrap()
        );
        let precopy = async |since| {
            let checkpoints = runtime.checkpoints().unwrap();
            let changes = checkpoints.read_ahead(incarnation(1, 1), since, LayerFormat::Oci).await.unwrap();
            try_read(changes.expect("80 MB is enough to pre-copy")).await
        };
        let precopied = match precopy(Some(since)).await {
            // The writer has moved a link during the walk. The reconciler then reads the whole disk too.
            Err(error) if error.to_string().contains("hard links") => precopy(None).await.unwrap(),
            result => result.unwrap(),
        };
        assert!(precopied.tar.len() > 60_000_000);
        run(&harness.runner, 1, "touch /root/stop; while ! [ -e /root/stopped ]; do sleep 0.1; done").await;
        let last = take_checkpoint(&*runtime, Some(precopied.mark)).await;
        assert!(
            last.tar.len() < 10_000_000 && last.replaces == Some(0),
            "{} bytes were left",
            last.tar.len()
        );
        let again = take_checkpoint(&*runtime, Some(since)).await;
        assert!(again.tar.len() > 60_000_000, "the older mark still yields all changes");

        stack.truncate(precopied.replaces.map_or(0, |replaced| stack.len() - replaced as usize));
        stack.extend([precopied, last]);
        let tars: Vec<_> = stack.into_iter().map(|checkpoint| checkpoint.tar).collect();
        host.images.stack(IMAGE, "checkpoint", &tars);
        harness.place(2, spec("checkpoint"));
        harness.until_running(2).await;
        let [original, restored] = [run(&harness.runner, 1, LIST).await, run(&harness.runner, 2, LIST).await];
        assert_eq!((original.exit_code, &original.output), (0, &restored.output));
        harness.runner.destroy_all().await.unwrap();
    });
}

fn are_incremental(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        let large = "head -c 10000000 /dev/urandom > /root/large.txt; mkdir /root/old; echo 1 > /root/old/file; rm -r /home/user";
        run(&harness.runner, 1, large).await;

        // Wait, because changes made just before a checkpoint are also included in the next one.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let first = take_checkpoint(&*runtime, None).await;
        assert!(first.tar.len() > 10_000_000 && first.replaces.is_none());
        // Delayed writeback must not register as a change.
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert!(!runtime.checkpoints().unwrap().has_changed(incarnation(1, 1), Some(first.mark), Flush::BestEffort).await.unwrap());
        }

        // Metadata-only changes are detected.
        for change in ["mkdir /root/empty", "chmod 700 /root/empty", "rmdir /root/empty", "mv /root/large.txt /root/moved.txt"] {
            run(&harness.runner, 1, change).await;
            assert!(runtime.checkpoints().unwrap().has_changed(incarnation(1, 1), Some(first.mark), Flush::BestEffort).await.unwrap(), "{change}");
        }
        run(&harness.runner, 1, "mv /root/moved.txt /root/large.txt").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        let first = take_checkpoint(&*runtime, None).await;
        run(&harness.runner, 1, "echo small > /root/small.txt; rm -r /root/old /bin/ls").await;
        let second = take_checkpoint(&*runtime, Some(first.mark)).await;
        assert!(second.tar.len() < 100_000, "{} bytes for some small changes", second.tar.len());
        assert_eq!(second.replaces, Some(0));

        run(&harness.runner, 1, "echo more >> /root/small.txt; mkdir /root/old; echo 2 > /root/old/other").await;
        let third = take_checkpoint(&*runtime, Some(second.mark)).await;
        assert_eq!(third.replaces, Some(1), "small layers are merged");

        // Simulate losing the third checkpoint.
        let again = take_checkpoint(&*runtime, Some(second.mark)).await;
        assert_eq!(again.replaces, Some(1));
        let unknown = take_checkpoint(&*runtime, Some(7)).await;
        assert!(unknown.replaces.is_none() && unknown.tar.len() > 10_000_000);

        host.images.stack(IMAGE, "checkpoint", &[first.tar, again.tar]);
        harness.place(2, spec("checkpoint"));
        harness.until_running(2).await;
        let [original, restored] = [run(&harness.runner, 1, LIST).await, run(&harness.runner, 2, LIST).await];
        assert_eq!((original.exit_code, &original.output), (0, &restored.output));
        harness.runner.destroy_all().await.unwrap();
    });
}

/// The kernel only detects a write through `mmap` if the page was flushed after the previous write.
fn sees_mapped_writes(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        run(&harness.runner, 1, "head -c 4096 /dev/zero > /root/mapped").await;
        // Map the file from the host, because BusyBox cannot.
        let mut pages = MmapWriter::new(&host.upper().join("root/mapped"));

        let mut since = None;
        for round in 1..=20 {
            pages.set_first(round);
            let checkpoint = take_checkpoint(&*runtime, since).await;
            let content = content_of(&checkpoint.tar, "root/mapped");
            assert_eq!(content.first(), Some(&round), "round {round}");
            since = Some(checkpoint.mark);
        }
        drop(pages);
        harness.runner.destroy_all().await.unwrap();
    });
}

pub fn content_of(tar: &[u8], path: &str) -> Vec<u8> {
    let mut archive = tar::Archive::new(tar);
    let found =
        archive.entries().unwrap().map(Result::unwrap).find(|entry| entry.path_bytes() == path.as_bytes());
    let mut content = Vec::new();
    std::io::Read::read_to_end(&mut found.expect("the layer has the file"), &mut content).unwrap();
    content
}

/// A program that writes to a mapped file.
struct MmapWriter {
    program: Child,
    replies: BufReader<ChildStdout>,
}

impl MmapWriter {
    fn new(path: &Path) -> MmapWriter {
        const PROGRAM: &str = "import mmap, sys\nfile = open(sys.argv[1], 'r+b')\npage = mmap.mmap(file.fileno(), 4096)\n\
                               for line in sys.stdin:\n page[0] = int(line)\n print(flush=True)";
        let mut program = Command::new("python3")
            .args(["-c", PROGRAM])
            .arg(path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let replies = BufReader::new(program.stdout.take().unwrap());
        MmapWriter { program, replies }
    }

    fn set_first(&mut self, byte: u8) {
        writeln!(self.program.stdin.as_ref().unwrap(), "{byte}").unwrap();
        self.replies.read_line(&mut String::new()).unwrap();
    }
}

impl Drop for MmapWriter {
    fn drop(&mut self) {
        drop(self.program.stdin.take());
        self.program.wait().unwrap();
    }
}
