//! A build's log: an append-only file of bounded size with any number of readers. Readers can disconnect
//! without affecting the build, and late readers can start from the beginning.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use parking_lot::Mutex;
use tokio::sync::watch;

pub const LOG_BYTES_MAX: u64 = 16 << 20;
const CHUNK_BYTES: usize = 64 * 1024;
/// Number of lines kept in memory for [`BuildLog::tail`].
const TAIL_LINES_MAX: usize = 20;
const TAIL_LINE_BYTES_MAX: usize = 400;
const TRUNCATION_NOTICE: &[u8] = b"\n(the log is full; further output is discarded)\n";

#[derive(Debug)]
pub struct BuildLog {
    writer: Mutex<WriterState>,
    progress: watch::Sender<Progress>,
    reader: File,
}

#[derive(Debug)]
struct WriterState {
    file: File,
    tail: VecDeque<String>,
    /// The current, unterminated line.
    partial_line: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    bytes: u64,
    ended: bool,
}

impl BuildLog {
    /// Creates an empty log and replaces any file at `path`.
    pub fn create(path: &Path) -> io::Result<BuildLog> {
        let mut options = File::options();
        options.create(true).truncate(true).write(true).mode(0o600);
        let file = options.open(path)?;
        Ok(BuildLog::from_parts(file, File::open(path)?, Progress { bytes: 0, ended: false }))
    }

    /// Opens the log of a finished build.
    pub fn open(path: &Path) -> io::Result<BuildLog> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        Ok(BuildLog::from_parts(file.try_clone()?, file, Progress { bytes, ended: true }))
    }

    fn from_parts(writer: File, reader: File, progress: Progress) -> BuildLog {
        let writer = WriterState { file: writer, tail: VecDeque::new(), partial_line: Vec::new() };
        BuildLog { writer: Mutex::new(writer), progress: watch::Sender::new(progress), reader }
    }

    /// Appends output. If the log or the disk is full, the output is dropped and the build continues.
    pub fn append(&self, output: &[u8]) {
        let mut writer = self.writer.lock();
        writer.update_tail(output);
        let before = self.progress.borrow().bytes;
        if self.progress.borrow().ended || before >= LOG_BYTES_MAX {
            return;
        }
        let remaining = (LOG_BYTES_MAX - before) as usize;
        let written = match output.len() < remaining {
            true => writer.file.write_all(output).map(|()| output.len()),
            false => writer
                .file
                .write_all(&output[..remaining])
                .and_then(|()| writer.file.write_all(TRUNCATION_NOTICE))
                .map(|()| remaining + TRUNCATION_NOTICE.len()),
        };
        match written {
            Ok(count) => {
                self.progress.send_modify(|progress| progress.bytes = before + count as u64);
            }
            Err(error) => tracing::warn!(%error, "write a build's log"),
        }
    }

    pub fn line(&self, text: &str) {
        self.append(format!("{text}\n").as_bytes());
    }

    /// Marks the log as complete, which ends the streams of its followers.
    pub fn close(&self) {
        self.progress.send_modify(|progress| progress.ended = true);
    }

    /// Returns the last non-blank lines, for use in a failure reason.
    pub fn tail(&self, lines: usize) -> String {
        let writer = self.writer.lock();
        let open = String::from_utf8_lossy(&writer.partial_line).into_owned();
        let recent = writer.tail.iter().cloned().chain((!open.trim().is_empty()).then_some(open));
        let recent: Vec<String> = recent.collect();
        recent[recent.len().saturating_sub(lines)..].join("\n")
    }

    /// Returns the number of readers following the log.
    pub fn followers(&self) -> usize {
        self.progress.receiver_count()
    }

    /// Reads from this offset to the current end.
    pub fn read(self: Arc<Self>, from: u64) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let progress = *self.progress.borrow();
        let (_, ended) = watch::channel(Progress { ended: true, ..progress });
        chunks(self, ended, from)
    }

    /// Reads from this offset until the build ends.
    pub fn follow(self: Arc<Self>, from: u64) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let changes = self.progress.subscribe();
        chunks(self, changes, from)
    }
}

fn chunks(
    log: Arc<BuildLog>,
    changes: watch::Receiver<Progress>,
    from: u64,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold((log, changes, from), |(log, mut changes, at)| async move {
        loop {
            let progress = *changes.borrow_and_update();
            if at < progress.bytes {
                let length = (progress.bytes - at).min(CHUNK_BYTES as u64) as usize;
                let mut chunk = vec![0; length];
                log.reader.read_exact_at(&mut chunk, at)?;
                return Ok(Some((Bytes::from(chunk), (log, changes, at + length as u64))));
            }
            if progress.ended || changes.changed().await.is_err() {
                return Ok(None);
            }
        }
    })
}

impl WriterState {
    fn update_tail(&mut self, output: &[u8]) {
        for byte in output {
            match byte {
                b'\n' | b'\r' => {
                    let line = String::from_utf8_lossy(&std::mem::take(&mut self.partial_line)).into_owned();
                    if !line.trim().is_empty() {
                        self.tail.push_back(line);
                    }
                    if self.tail.len() > TAIL_LINES_MAX {
                        self.tail.pop_front();
                    }
                }
                byte if self.partial_line.len() < TAIL_LINE_BYTES_MAX => self.partial_line.push(*byte),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;

    async fn text(stream: impl Stream<Item = io::Result<Bytes>>) -> String {
        let chunks: Vec<_> = stream.map(|chunk| chunk.unwrap()).collect().await;
        String::from_utf8(chunks.concat()).unwrap()
    }

    #[tokio::test]
    async fn follower_reads_all_output_until_build_ends() {
        let dir = tempfile::tempdir().unwrap();
        let log = Arc::new(BuildLog::create(&dir.path().join("log")).unwrap());
        log.line("early");
        let following = tokio::spawn(text(log.clone().follow(0)));
        let dropped = log.clone().follow(0);
        assert_eq!(log.followers(), 2);
        drop(dropped);
        assert_eq!(log.followers(), 1);

        tokio::task::yield_now().await;
        log.append(b"la");
        assert_eq!(text(log.clone().read(0)).await, "early\nla");
        log.append(b"te\n");
        log.close();

        assert_eq!(following.await.unwrap(), "early\nlate\n");
        assert_eq!(text(log.clone().follow(6)).await, "late\n", "resumes at the given offset");
        assert_eq!(text(log.clone().read(600)).await, "");
        assert_eq!(
            text(Arc::new(BuildLog::open(&dir.path().join("log")).unwrap()).follow(0)).await,
            "early\nlate\n"
        );
    }

    #[tokio::test]
    async fn full_log_is_truncated_but_keeps_tail() {
        let dir = tempfile::tempdir().unwrap();
        let log = Arc::new(BuildLog::create(&dir.path().join("log")).unwrap());

        for _ in 0..LOG_BYTES_MAX / 1024 + 5 {
            log.append(&[b'x'; 1024]);
        }
        log.append(b"\n1\n\n2\nunended");
        log.close();

        let contents = text(log.clone().read(0)).await;
        assert!(contents.ends_with(std::str::from_utf8(TRUNCATION_NOTICE).unwrap()));
        assert_eq!(contents.len() as u64, LOG_BYTES_MAX + TRUNCATION_NOTICE.len() as u64);
        assert_eq!(log.tail(3), "1\n2\nunended");
    }
}
