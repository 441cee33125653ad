//! Screen recordings. Each is an ffmpeg process, which is stopped gracefully so that it finalizes its file.
//!
//! ```text
//! recording ──stop, or time or size limit──▶ completed ──delete──▶ removed
//!     └───────ffmpeg fails─────────────────▶ failed ─────────────────┘
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal};
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::log::Log;
use super::session::RunningDesktop;
use crate::child::launch::{Input, Output, Running};
use crate::child::output::Stream;
use crate::child::reaper::{Exit, ExitWatch};
use crate::sandbox::Sandbox;
use crate::utf8::floor_char_boundary;

/// Maximum number of recordings. Each file is kept until its recording is deleted.
const RECORDINGS_MAX: usize = 100;
/// Maximum number of concurrent recordings. Each uses most of a CPU while the screen changes.
const ACTIVE_MAX: usize = 2;
/// A recording stops normally when it reaches this duration or `BYTES_MAX`.
const SECONDS_MAX: u32 = 2 * 60 * 60;
const BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
const FRAME_RATE: u32 = 15;
/// Time allowed for ffmpeg to write its first bytes.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed after SIGINT for ffmpeg to write the MP4 index at the start of the file.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const LABEL_CHARS_MAX: usize = 100;

#[derive(Debug, thiserror::Error)]
pub enum RecordingError {
    #[error("no recording {0:?}")]
    Unknown(String),
    #[error("the recording {0:?} is still active: stop it first")]
    StillActive(String),
    #[error("the recording {0:?} has already ended")]
    Ended(String),
    #[error("a label has at most {LABEL_CHARS_MAX} characters, and no control characters")]
    BadLabel,
    #[error("a sandbox can have at most {RECORDINGS_MAX} recordings; delete one first")]
    TooMany,
    #[error("at most {ACTIVE_MAX} recordings at a time: stop one")]
    TooManyActive,
    #[error(
        "ffmpeg is not in the sandbox's PATH; create the sandbox from the snapshot atoll-desktop, or install it"
    )]
    NoFfmpeg,
    #[error("{1}: {0}")]
    Io(io::Error, String),
    #[error("ffmpeg did not start recording: {0}")]
    StartFailed(String),
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Recording {
    id: String,
    file_name: String,
    file_path: String,
    start_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_time: Option<String>,
    status: &'static str,
    duration_seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_bytes: Option<u64>,
}

#[derive(Default)]
pub struct Recordings {
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
    /// Serializes starts, so that concurrent requests cannot exceed the limits.
    starting: tokio::sync::Mutex<()>,
}

struct Entry {
    id: String,
    path: PathBuf,
    /// When ffmpeg was spawned. With a cold disk cache, `capture_started` can be seconds later.
    started: OffsetDateTime,
    capture_started: OnceLock<OffsetDateTime>,
    leader: Pid,
    exit: ExitWatch,
    errors: Arc<Log>,
    ended: Mutex<Option<Ended>>,
}

#[derive(Clone, Copy)]
struct Ended {
    at: OffsetDateTime,
    is_complete: bool,
}

impl Recordings {
    pub async fn start(
        &self,
        label: Option<&str>,
        live: &RunningDesktop<'_>,
    ) -> Result<Recording, RecordingError> {
        let label = label.map(str::trim).filter(|label| !label.is_empty()).unwrap_or("recording");
        if label.chars().count() > LABEL_CHARS_MAX || label.chars().any(char::is_control) {
            return Err(RecordingError::BadLabel);
        }
        let sandbox = live.sandbox;
        let _starting = self.starting.lock().await;
        {
            let entries = self.lock();
            if entries.len() >= RECORDINGS_MAX {
                return Err(RecordingError::TooMany);
            }
            if entries.values().filter(|entry| entry.is_active()).count() >= ACTIVE_MAX {
                return Err(RecordingError::TooManyActive);
            }
        }
        let found = sandbox.first_in_path(&live.environment, &["ffmpeg"]).await;
        let (_, program) = found.ok_or(RecordingError::NoFfmpeg)?;
        let id = uuid::Uuid::new_v4().to_string();
        let started = OffsetDateTime::now_utc();
        let path = create_output_dir(sandbox).await?.join(file_name(label, started, &id));
        let args = arguments(&path);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let running = sandbox
            .launcher
            .start(live.launch(program, &args), Input::Empty, Output::Merged)
            .await
            .map_err(|error| RecordingError::StartFailed(error.to_string()))?;
        let entry = Arc::new(Entry {
            id: id.clone(),
            path,
            started,
            capture_started: OnceLock::new(),
            leader: running.pid,
            exit: running.exit.clone(),
            errors: Arc::default(),
            ended: Mutex::default(),
        });
        self.lock().insert(id.clone(), entry.clone());
        // The task exits with ffmpeg.
        tokio::spawn(watch(running, entry.clone()));
        if let Err(error) = entry.wait_for_output(sandbox).await {
            sandbox.launcher.reaper.signal_group(entry.leader, Signal::KILL);
            self.lock().remove(&id);
            let path = entry.path.clone();
            sandbox.workers.detach(move || drop(std::fs::remove_file(path)));
            return Err(error);
        }
        Ok(entry.describe(sandbox).await)
    }

    pub async fn stop(&self, id: &str, sandbox: &Sandbox) -> Result<Recording, RecordingError> {
        let entry = self.find(id)?;
        if !entry.is_active() {
            return Err(RecordingError::Ended(id.to_owned()));
        }
        entry.stop(sandbox).await;
        Ok(entry.describe(sandbox).await)
    }

    pub async fn stop_all(&self, sandbox: &Sandbox) {
        let active: Vec<_> = self.lock().values().filter(|entry| entry.is_active()).cloned().collect();
        for entry in active {
            entry.stop(sandbox).await;
        }
    }

    pub async fn list(&self, sandbox: &Sandbox) -> Vec<Recording> {
        let mut entries: Vec<_> = self.lock().values().cloned().collect();
        entries.sort_by_key(|entry| entry.started);
        let mut recordings = Vec::new();
        for entry in entries {
            recordings.push(entry.describe(sandbox).await);
        }
        recordings
    }

    pub async fn show(&self, id: &str, sandbox: &Sandbox) -> Result<Recording, RecordingError> {
        Ok(self.find(id)?.describe(sandbox).await)
    }

    /// Returns the path of a finished recording.
    pub fn finished(&self, id: &str) -> Result<PathBuf, RecordingError> {
        let entry = self.find(id)?;
        if entry.is_active() {
            Err(RecordingError::StillActive(id.to_owned()))
        } else {
            Ok(entry.path.clone())
        }
    }

    pub async fn delete(&self, id: &str, sandbox: &Sandbox) -> Result<(), RecordingError> {
        let path = self.finished(id)?;
        let display_path = path.display().to_string();
        let removed = sandbox.workers.run(move || std::fs::remove_file(path)).await;
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(RecordingError::Io(error, display_path))
            }
            _ => {
                self.lock().remove(id);
                Ok(())
            }
        }
    }

    fn find(&self, id: &str) -> Result<Arc<Entry>, RecordingError> {
        self.lock().get(id).cloned().ok_or_else(|| RecordingError::Unknown(id.to_owned()))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Entry>>> {
        self.entries.lock()
    }
}

impl Entry {
    fn ended(&self) -> Option<Ended> {
        *self.ended.lock()
    }

    fn is_active(&self) -> bool {
        self.ended().is_none()
    }

    async fn wait_for_output(&self, sandbox: &Sandbox) -> Result<(), RecordingError> {
        let writes = async {
            while self.is_active() {
                if self.size_bytes(sandbox).await.is_some_and(|bytes| bytes > 0) {
                    return true;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            false
        };
        match tokio::time::timeout(START_TIMEOUT, writes).await {
            Ok(true) => {
                let _ = self.capture_started.set(OffsetDateTime::now_utc());
                Ok(())
            }
            Ok(false) | Err(_) => {
                let last_line = self.errors.last_line();
                Err(RecordingError::StartFailed(last_line.unwrap_or_else(|| "no output".into())))
            }
        }
    }

    async fn stop(&self, sandbox: &Sandbox) {
        sandbox.launcher.reaper.signal_group(self.leader, Signal::INT);
        let mut exit = self.exit.clone();
        if tokio::time::timeout(STOP_TIMEOUT, exit.exited()).await.is_err() {
            sandbox.launcher.reaper.signal_group(self.leader, Signal::KILL);
            exit.exited().await;
        }
        // Wait for `watch` to record the exit.
        while self.is_active() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn size_bytes(&self, sandbox: &Sandbox) -> Option<u64> {
        let path = self.path.clone();
        sandbox.workers.run(move || std::fs::metadata(path).ok().map(|metadata| metadata.len())).await
    }

    async fn describe(&self, sandbox: &Sandbox) -> Recording {
        let ended = self.ended();
        let started_at = *self.capture_started.get().unwrap_or(&self.started);
        let until = ended.map_or_else(OffsetDateTime::now_utc, |ended| ended.at);
        let text = |at: OffsetDateTime| at.format(&Rfc3339).unwrap_or_default();
        Recording {
            id: self.id.clone(),
            file_name: self.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            file_path: self.path.display().to_string(),
            start_time: text(started_at),
            end_time: ended.map(|ended| text(ended.at)),
            status: match ended {
                None => "recording",
                Some(Ended { is_complete: true, .. }) => "completed",
                Some(Ended { is_complete: false, .. }) => "failed",
            },
            duration_seconds: (until - started_at).as_seconds_f64().max(0.0),
            size_bytes: self.size_bytes(sandbox).await,
        }
    }
}

async fn watch(running: Running, entry: Arc<Entry>) {
    let mut exit = running.exit.clone();
    if let Some(stdout) = running.stdout {
        let mut stream = Stream::new(stdout, exit.clone());
        while let Some(bytes) = stream.next().await {
            entry.errors.push(bytes);
        }
    }
    // After SIGINT, ffmpeg finalizes the file and exits with code 255.
    let is_complete = matches!(exit.exited().await, Exit::Code(0 | 255));
    let ended = Ended { at: OffsetDateTime::now_utc(), is_complete };
    *entry.ended.lock() = Some(ended);
}

async fn create_output_dir(sandbox: &Sandbox) -> Result<PathBuf, RecordingError> {
    let dir = sandbox.launcher.account().home.join(".daytona/recordings");
    let path = dir.clone();
    let result = sandbox.workers.run(move || std::fs::create_dir_all(path)).await;
    result.map_err(|error| RecordingError::Io(error, dir.display().to_string()))?;
    Ok(dir)
}

/// Builds a unique file name from the sanitized label.
fn file_name(label: &str, started_at: OffsetDateTime, id: &str) -> String {
    let label: String = label
        .chars()
        .map(|char| if char.is_alphanumeric() || "-_.".contains(char) { char } else { '_' })
        .collect();
    let label = label.trim_start_matches('.');
    // File names are limited to 255 bytes.
    let end = floor_char_boundary(label, 120);
    let (date, (hour, minute, second)) = (started_at.date(), started_at.to_hms());
    format!("{}_{date}_{hour:02}-{minute:02}-{second:02}_{}.mp4", &label[..end], &id[..8])
}

fn arguments(path: &Path) -> Vec<String> {
    let frames = FRAME_RATE.to_string();
    let (seconds, bytes) = (SECONDS_MAX.to_string(), BYTES_MAX.to_string());
    let input =
        ["-hide_banner", "-nostdin", "-loglevel", "warning", "-f", "x11grab", "-framerate", &frames, "-i"];
    // yuv420p requires even dimensions. Use only two threads, to leave CPU for the sandbox's other work.
    let output = [
        "-t",
        &seconds,
        "-fs",
        &bytes,
        "-vf",
        "crop=trunc(iw/2)*2:trunc(ih/2)*2",
        "-c:v",
        "libx264",
        "-preset",
        "ultrafast",
        "-crf",
        "26",
        "-pix_fmt",
        "yuv420p",
        "-threads",
        "2",
        "-movflags",
        "+faststart",
        "-f",
        "mp4",
        "-y",
    ];
    let path = path.display().to_string();
    let all = input.into_iter().chain([super::DISPLAY]).chain(output).map(str::to_owned);
    all.chain([path]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_sanitizes_and_truncates_the_label() {
        let started_at = OffsetDateTime::UNIX_EPOCH;
        let name_for = |label: &str| file_name(label, started_at, "01234567-89");

        assert_eq!(name_for("my demo/../x"), "my_demo_.._x_1970-01-01_00-00-00_01234567.mp4");
        assert_eq!(name_for(".hidden"), "hidden_1970-01-01_00-00-00_01234567.mp4");
        assert!(name_for(&"é".repeat(100)).len() < 255);
    }
}
