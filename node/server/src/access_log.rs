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
const WAITING_MAX: usize = 16_384;
/// The maximum number of lines per write.
const TOGETHER_MAX: usize = 1_024;

#[derive(Debug, Clone)]
pub struct AccessLog(mpsc::Sender<Line>);

#[derive(Debug, Serialize)]
struct Line {
    at: String,
    #[serde(flatten)]
    access: Access,
}

impl atoll_edge::AccessLog for AccessLog {
    fn note(&self, access: Access) {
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
        let file = Appended::open(path).with_context(|| format!("open the access log {}", path.display()))?;
        let (lines, waiting) = mpsc::channel(WAITING_MAX);
        Ok((AccessLog(lines), write(file, waiting, cancel)))
    }
}

async fn write(mut file: Appended, mut waiting: mpsc::Receiver<Line>, cancel: CancellationToken) {
    let mut lines = Vec::new();
    let mut is_well = true;
    loop {
        let count = tokio::select! {
            biased;
            count = waiting.recv_many(&mut lines, TOGETHER_MAX) => count,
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
        let Ok((back, written)) = written.await else { return };
        file = back;
        if let (Err(error), true) = (&written, is_well) {
            warn!(%error, path = %file.path.display(), "dropped access log entries");
        }
        is_well = written.is_ok();
    }
}

struct Appended {
    path: PathBuf,
    file: File,
}

impl Appended {
    fn open(path: &Path) -> io::Result<Appended> {
        let file = OpenOptions::new().create(true).append(true).mode(0o640).open(path)?;
        Ok(Appended { path: path.to_owned(), file })
    }

    fn append(&mut self, lines: &[Line]) -> io::Result<()> {
        // Reopen the file if it was rotated.
        let inode = |meta: io::Result<std::fs::Metadata>| meta.ok().map(|meta| (meta.dev(), meta.ino()));
        if inode(std::fs::metadata(&self.path)) != inode(self.file.metadata()) {
            *self = Appended::open(&self.path)?;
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
    async fn each_request_is_a_line_and_a_file_that_was_moved_is_begun_anew() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("access.log"), dir.path().join("access.log.1"));
        let (log, writing) = AccessLog::open(&path, CancellationToken::new()).unwrap();
        let writing = tokio::spawn(writing);
        let access = |method: &str| Access {
            request_id: "r".into(),
            addresses: None,
            door: "api",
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

        log.note(access("GET"));
        until_written(&path).await;
        std::fs::rename(&path, &old).unwrap();
        log.note(access("POST"));
        until_written(&path).await;
        drop(log);
        writing.await.unwrap();

        for (path, method) in [(old, "GET"), (path, "POST")] {
            let text = std::fs::read_to_string(path).unwrap();
            let line: serde_json::Value = serde_json::from_str(text.strip_suffix('\n').unwrap()).unwrap();
            assert_eq!((&line["method"], &line["path"]), (&method.into(), &"/api/\"\n".into()));
            assert!(line["at"].is_string());
        }
    }
}
