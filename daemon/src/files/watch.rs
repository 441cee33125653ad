//! Watches a directory with inotify. `GET /v2/files/watch` streams the changes as server-sent events.

mod poller;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::unix::AsyncFd;

use super::parse_path;
use crate::http::errors::{ApiError, Params};
use crate::sandbox::Sandbox;
use crate::sys::clock::now_ms;
use crate::sys::workers::Workers;
use crate::sys::{async_fd, kernel};
use poller::{Difference, Poller};

const BUFFER_BYTES: usize = 16 * 1024;
/// Keeps proxies from closing the connection while nothing changes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Deserialize)]
pub struct Query {
    path: String,
    recursive: Option<bool>,
}

pub async fn watch(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<Query>,
) -> Result<Response, ApiError> {
    let root = parse_path(&sandbox, &query.path)?;
    let watcher = Watcher::start(sandbox.workers.clone(), root, query.recursive == Some(true)).await;
    let watcher = watcher.map_err(|error| api_error(&error, &query.path))?;
    let events = stream::unfold(Some(watcher), next_events);
    let start = stream::once(std::future::ready(event("start", &json!({}))));
    let mut response = Response::new(Body::from_stream(start.chain(events).map(Ok::<_, Infallible>)));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

pub struct Watcher {
    watch: Watch,
    inotify_fd: AsyncFd<OwnedFd>,
    workers: Workers,
    /// Why a new directory is not watched. This is reported after the changes that came before.
    failure: Option<io::Error>,
}

pub struct Batch {
    pub changes: Vec<Change>,
    /// How often the kernel's queue overflowed and lost changes.
    pub overflows: u64,
}

impl Watcher {
    pub async fn start(workers: Workers, root: PathBuf, is_recursive: bool) -> io::Result<Watcher> {
        let (watch, inotify_fd) = workers.run(move || Watch::start(root, is_recursive)).await?;
        Ok(Watcher { watch, inotify_fd: async_fd::descriptor(inotify_fd)?, workers, failure: None })
    }

    /// Waits for new changes, after [`Watcher::try_next`] has returned `None`. Cancel-safe.
    pub async fn ready(&self) -> io::Result<()> {
        tokio::select! {
            readable = self.inotify_fd.readable() => readable?.clear_ready(),
            () = self.watch.poller.due() => {}
        }
        Ok(())
    }

    /// Returns some of the pending changes, or `None` if there are none. After an error, the watch may miss changes.
    /// Not cancel-safe.
    pub async fn try_next(&mut self) -> Result<Option<Batch>, ApiError> {
        self.read_batch().await.map_err(|error| api_error(&error, &self.watch.root.to_string_lossy()))
    }

    async fn read_batch(&mut self) -> io::Result<Option<Batch>> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        // A busy directory must not starve the daemon's other tasks.
        tokio::task::coop::consume_budget().await;
        let (mut changes, new_dirs, overflows) = match self.watch.read(&self.inotify_fd) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => match self.poll_if_due().await? {
                (changes, _) if changes.is_empty() => return Ok(None),
                (changes, new_dirs) => (changes, new_dirs, 0),
            },
            read => read?,
        };
        if !new_dirs.is_empty() {
            let descriptor = self.inotify_fd.get_ref().try_clone()?;
            let mut watch = std::mem::take(&mut self.watch);
            let add = move || {
                let added =
                    new_dirs.into_iter().try_for_each(|dir| watch.add(&descriptor, dir, Some(&mut changes)));
                if added.is_err() {
                    watch.poller = Poller::default();
                    // The sandbox's programs share the limit.
                    for (wd, _) in watch.dirs.drain() {
                        let _ = inotify::remove_watch(&descriptor, wd);
                    }
                }
                (watch, changes, added.err())
            };
            (self.watch, changes, self.failure) = self.workers.run(add).await;
        }
        Ok(Some(Batch { changes, overflows }))
    }

    /// Returns the changes that inotify has missed, and the new directories among them.
    async fn poll_if_due(&mut self) -> io::Result<(Vec<Change>, Vec<PathBuf>)> {
        let (mut changes, mut new_dirs) = (Vec::new(), Vec::new());
        if !self.watch.poller.is_due() {
            return Ok((changes, new_dirs));
        }
        let mut poller = std::mem::take(&mut self.watch.poller);
        let (differences, poller) = self.workers.run(move || (poller.poll(), poller)).await;
        self.watch.poller = poller;
        for Difference { kind, path, is_dir } in differences? {
            let (name, is_new) = (relative_path(&self.watch.root, &path), kind == ChangeKind::Create);
            changes.push(Change { kind, name, is_dir, is_found_file: is_new && !is_dir });
            if is_new && is_dir && self.watch.is_recursive {
                new_dirs.push(path);
            }
        }
        Ok((changes, new_dirs))
    }
}

/// Describes why a watch of `path` failed.
pub fn api_error(error: &io::Error, path: &str) -> ApiError {
    const TOO_LARGE: &str = "it has too many directories; watch a subdirectory";
    if error.kind() == io::ErrorKind::QuotaExceeded {
        return ApiError::unprocessable(format!(
            "cannot watch {path}, because it has more than {} files on volumes; watch a subdirectory",
            poller::ENTRIES_MAX
        ));
    }
    let (problem, limit) = match Errno::from_io_error(error) {
        Some(Errno::NOSPC) => (TOO_LARGE, "fs.inotify.max_user_watches"),
        Some(Errno::MFILE) if kernel::watches_use_descriptors() => {
            (TOO_LARGE, "the runner's limit of open files")
        }
        Some(Errno::MFILE) => ("too many watches are open; stop one first", "fs.inotify.max_user_instances"),
        _ => return ApiError::from_io(error, path),
    };
    ApiError::unprocessable(format!("cannot watch {path}, because {problem}, or raise {limit} on the node"))
}

#[derive(Default)]
struct Watch {
    root: PathBuf,
    is_recursive: bool,
    /// Watched directories, by watch descriptor.
    dirs: HashMap<i32, PathBuf>,
    /// Also covers the directories in which inotify misses changes.
    poller: Poller,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    Create,
    Write,
    Remove,
    /// The old name of a renamed file. Its new name is reported as created.
    Rename,
    Chmod,
}

impl ChangeKind {
    /// Returns the kind's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Write => "write",
            Self::Remove => "remove",
            Self::Rename => "rename",
            Self::Chmod => "chmod",
        }
    }
}

pub struct Change {
    pub kind: ChangeKind,
    /// The path relative to the watched root.
    pub name: String,
    is_dir: bool,
    /// Whether this file was already in a new directory when its watch began, so that writes may have been missed.
    pub is_found_file: bool,
}

impl Watch {
    /// Starts watching. This must run as the user, so that directory permissions apply.
    fn start(root: PathBuf, is_recursive: bool) -> io::Result<(Watch, OwnedFd)> {
        let inotify_fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let mut watch = Watch { root: root.clone(), is_recursive, ..Watch::default() };
        watch.add(&inotify_fd, root, None)?;
        Ok((watch, inotify_fd))
    }

    /// Watches a directory. In a recursive watch, existing entries are reported to `found`.
    fn add(
        &mut self,
        inotify_fd: impl AsFd,
        dir: PathBuf,
        mut found: Option<&mut Vec<Change>>,
    ) -> io::Result<()> {
        let inotify_fd = inotify_fd.as_fd();
        let mask = WatchFlags::CREATE
            | WatchFlags::MOVED_TO
            | WatchFlags::MOVED_FROM
            | WatchFlags::DELETE
            | WatchFlags::MODIFY
            | WatchFlags::ATTRIB
            | WatchFlags::ONLYDIR;
        let mut dirs = vec![dir];
        while let Some(dir) = dirs.pop() {
            match inotify::add_watch(inotify_fd, &dir, mask) {
                Ok(wd) => drop(self.dirs.insert(wd, dir.clone())),
                Err(error @ (Errno::NOSPC | Errno::NOMEM | Errno::MFILE)) => return Err(error.into()),
                // A subdirectory may have been removed, or may be inaccessible.
                Err(_) if dir != self.root => continue,
                Err(error) => return Err(error.into()),
            }
            if kernel::hides_external_changes(&dir) {
                self.poller.add(&dir)?;
            }
            if self.is_recursive {
                let entries = match std::fs::read_dir(&dir) {
                    Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => return Err(error),
                    entries => entries,
                };
                for entry in entries.into_iter().flatten().flatten() {
                    let (path, is_dir) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
                    if let Some(found) = &mut found {
                        let is_found_file = entry.file_type().is_ok_and(|kind| kind.is_file());
                        let name = relative_path(&self.root, &path);
                        found.push(Change { kind: ChangeKind::Create, name, is_dir, is_found_file });
                    }
                    if is_dir {
                        dirs.push(path);
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads pending events. Returns the changes, the new directories and the number of queue overflows.
    fn read(&mut self, inotify_fd: impl AsFd) -> io::Result<(Vec<Change>, Vec<PathBuf>, u64)> {
        let inotify_fd = inotify_fd.as_fd();
        let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
        let mut reader = inotify::Reader::new(inotify_fd, &mut buffer);
        let (mut found, mut new_dirs, mut moved, mut dropped) = (Vec::new(), Vec::new(), HashSet::new(), 0);
        loop {
            let raw_event = match reader.next() {
                Ok(raw_event) => raw_event,
                Err(Errno::AGAIN) if !found.is_empty() || dropped > 0 => break,
                Err(error) => return Err(error.into()),
            };
            let flags = raw_event.events();
            if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
                dropped += 1;
            } else if flags.contains(ReadFlags::IGNORED) {
                self.dirs.remove(&raw_event.wd());
            } else if let (Some(kind), Some(dir)) = (kind(flags), self.dirs.get(&raw_event.wd())) {
                let name =
                    raw_event.file_name().map(|name| std::ffi::OsStr::from_bytes(name.to_bytes()).to_owned());
                let path = name.map_or_else(|| dir.clone(), |name| dir.join(name));
                let is_dir = flags.contains(ReadFlags::ISDIR);
                self.poller.note_reported(kind, &path);
                if is_dir && kind == ChangeKind::Create && self.is_recursive {
                    new_dirs.push(path.clone());
                }
                if is_dir && kind == ChangeKind::Rename {
                    moved.insert(path.clone());
                }
                found.push(Change {
                    kind,
                    name: relative_path(&self.root, &path),
                    is_dir,
                    is_found_file: false,
                });
            }
            if reader.is_buffer_empty() && (!found.is_empty() || dropped > 0) {
                break;
            }
        }
        // Unwatch moved directories. If they are still within the root, they are added again as new ones.
        if !moved.is_empty() {
            self.dirs.retain(|wd, dir| {
                let is_unmoved = !dir.ancestors().any(|ancestor| moved.contains(ancestor));
                is_unmoved || inotify::remove_watch(inotify_fd, *wd).is_err()
            });
        }
        Ok((found, new_dirs, dropped))
    }
}

fn kind(flags: ReadFlags) -> Option<ChangeKind> {
    [
        (ReadFlags::CREATE | ReadFlags::MOVED_TO, ChangeKind::Create),
        (ReadFlags::MODIFY, ChangeKind::Write),
        (ReadFlags::DELETE, ChangeKind::Remove),
        (ReadFlags::MOVED_FROM, ChangeKind::Rename),
        (ReadFlags::ATTRIB, ChangeKind::Chmod),
    ]
    .into_iter()
    .find_map(|(mask, kind)| flags.intersects(mask).then_some(kind))
}

fn relative_path(root: &Path, path: &Path) -> String {
    path.strip_prefix(root).unwrap_or(path).to_string_lossy().into_owned()
}

/// The stream ends after an `error` event, which leaves no watcher.
async fn next_events(watcher: Option<Watcher>) -> Option<(Bytes, Option<Watcher>)> {
    let mut watcher = watcher?;
    let keepalive_at = tokio::time::Instant::now() + KEEPALIVE_INTERVAL;
    let Batch { changes, overflows } = loop {
        match watcher.try_next().await {
            Ok(Some(batch)) => break batch,
            Ok(None) => {}
            Err(error) => return Some((event("error", &json!(error.body("GET", "/v2/files/watch"))), None)),
        }
        let Ok(ready) = tokio::time::timeout_at(keepalive_at, watcher.ready()).await else {
            return Some((Bytes::from_static(b": still there\n\n"), Some(watcher)));
        };
        ready.ok()?;
    };
    let mut text = Vec::new();
    for Change { kind, name, is_dir, .. } in changes {
        let data = json!({ "type": kind.name(), "name": name, "isDir": is_dir, "timestamp": now_ms() });
        text.extend_from_slice(&event("fs", &data));
    }
    if overflows > 0 {
        text.extend_from_slice(&event("overflow", &json!({ "dropped": overflows })));
    }
    Some((text.into(), Some(watcher)))
}

fn event(kind: &str, data: &Value) -> Bytes {
    format!("event: {kind}\ndata: {data}\n\n").into()
}
