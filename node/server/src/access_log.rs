//! The access log: one JSON line per edge request, written to the configured file.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use atoll_edge::Access;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Entries are dropped while the queue is full.
const QUEUE_CAPACITY: usize = 16_384;
/// The maximum number of lines per write.
const MAX_BATCH_SIZE: usize = 1_024;

#[derive(Debug, Clone)]
pub struct AccessLog(mpsc::Sender<Line>);

#[derive(Debug, Serialize)]
struct Line {
    at: String,
    #[serde(flatten)]
    access: Access,
}

impl atoll_edge::AccessLog for AccessLog {
    fn record(&self, access: Access) {
        let at = OffsetDateTime::now_utc().format(&Rfc3339).unwrap_or_default();
        // Drop the entry rather than let a slow disk block requests.
        let _ = self.0.try_send(Line { at, access });
    }
}

impl AccessLog {
    /// Opens the log and returns it with its writer task.
    pub fn open(
        path: &Path,
        cancel: CancellationToken,
    ) -> Result<(AccessLog, impl Future<Output = ()> + use<>)> {
        let file = LogFile::open(path).with_context(|| format!("open the access log {}", path.display()))?;
        let (lines, receiver) = mpsc::channel(QUEUE_CAPACITY);
        Ok((AccessLog(lines), write(file, receiver, cancel)))
    }
}

async fn write(mut file: LogFile, mut receiver: mpsc::Receiver<Line>, cancel: CancellationToken) {
    let mut lines = Vec::new();
    let mut last_write_ok = true;
    loop {
        let count = tokio::select! {
            biased;
            count = receiver.recv_many(&mut lines, MAX_BATCH_SIZE) => count,
            () = cancel.cancelled() => return,
        };
        if count == 0 {
            return;
        }
        let batch = std::mem::take(&mut lines);
        let written = tokio::task::spawn_blocking(move || {
            let written = file.append(&batch);
            (file, written)
        });
        let Ok((returned_file, written)) = written.await else { return };
        file = returned_file;
        if let (Err(error), true) = (&written, last_write_ok) {
            warn!(%error, path = %file.path.display(), "dropped access log entries");
        }
        last_write_ok = written.is_ok();
    }
}

struct LogFile {
    path: PathBuf,
    file: File,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<LogFile> {
        let file = OpenOptions::new().create(true).append(true).mode(0o640).open(path)?;
        Ok(LogFile { path: path.to_owned(), file })
    }

    fn append(&mut self, lines: &[Line]) -> io::Result<()> {
        // Reopen the file if it was rotated.
        let inode = |meta: io::Result<std::fs::Metadata>| meta.ok().map(|meta| (meta.dev(), meta.ino()));
        if inode(std::fs::metadata(&self.path)) != inode(self.file.metadata()) {
            *self = LogFile::open(&self.path)?;
        }
        let mut text = Vec::new();
        for line in lines {
            serde_json::to_writer(&mut text, line)?;
            text.push(b'\n');
        }
        self.file.write_all(&text)
    }
}

#[cfg(test)]
mod tests {
    use atoll_edge::AccessLog as _;

    use super::*;

    #[tokio::test]
    async fn writes_json_lines_and_reopens_after_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("access.log"), dir.path().join("access.log.1"));
        let (log, writer) = AccessLog::open(&path, CancellationToken::new()).unwrap();
        let writer = tokio::spawn(writer);
        let access = |method: &str| Access {
            request_id: "r".into(),
            addresses: None,
            endpoint: "api",
            method: method.into(),
            path: Some("/api/\"\n".into()),
            sandbox_id: None,
            status: Some(200),
            sent_bytes: 1,
            took_ms: 2,
        };
        let until_written = async |path: &Path| {
            while std::fs::read_to_string(path).unwrap_or_default().is_empty() {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };

        log.record(access("GET"));
        until_written(&path).await;
        std::fs::rename(&path, &old).unwrap();
        log.record(access("POST"));
        until_written(&path).await;
        drop(log);
        writer.await.unwrap();

        for (path, method) in [(old, "GET"), (path, "POST")] {
            let text = std::fs::read_to_string(path).unwrap();
            let line: serde_json::Value = serde_json::from_str(text.strip_suffix('\n').unwrap()).unwrap();
            assert_eq!((&line["method"], &line["path"]), (&method.into(), &"/api/\"\n".into()));
            assert!(line["at"].is_string());
        }
    }
}
