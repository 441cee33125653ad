//! `GET /v2/files/watch`: streams a directory's inotify events as server-sent events.

use std::collections::HashMap;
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
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::unix::AsyncFd;

use super::parse_path;
use super::workers::Workers;
use crate::exec::jobs::start::now_ms;
use crate::http::errors::{ApiError, Params};
use crate::state::Daemon;
use crate::sys::async_fd;

/// Maximum number of directories per watch, including the root. The kernel also has a per-user limit.
const FOLDERS_MAX: usize = 4_096;
const BUFFER_BYTES: usize = 16 * 1024;
/// Keeps proxies from closing the connection while nothing changes.
const STILL_THERE_EVERY: Duration = Duration::from_secs(15);

#[derive(Deserialize)]
pub struct Query {
    path: String,
    recursive: Option<bool>,
}

pub async fn watch(
    State(daemon): State<Arc<Daemon>>,
    Params(query): Params<Query>,
) -> Result<Response, ApiError> {
    let root = parse_path(&daemon, &query.path)?;
    let shown = query.path.clone();
    let is_recursive = query.recursive == Some(true);
    let begun = daemon.workers.run(move || Watch::begin(root, is_recursive)).await;
    let (watch, changes) = begun.map_err(|error| ApiError::from_io(&error, &shown))?;
    let changes = async_fd::descriptor(changes).map_err(|error| ApiError::from_io(&error, &shown))?;
    let told = stream::unfold((watch, changes, daemon.workers.clone()), next);
    let start = stream::once(std::future::ready(event("start", &json!({}))));
    let mut response = Response::new(Body::from_stream(start.chain(told).map(Ok::<_, Infallible>)));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

struct Watch {
    root: PathBuf,
    is_recursive: bool,
    /// Watched directories, by watch descriptor.
    folders: HashMap<i32, PathBuf>,
}

struct Change {
    kind: &'static str,
    /// The path relative to the watched root.
    name: String,
    is_dir: bool,
}

impl Watch {
    /// Starts watching. This must run as the user, so that directory permissions apply.
    fn begin(root: PathBuf, is_recursive: bool) -> io::Result<(Watch, OwnedFd)> {
        let changes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let mut watch = Watch { root: root.clone(), is_recursive, folders: HashMap::new() };
        watch.add(&changes, root, None)?;
        Ok((watch, changes))
    }

    /// Watches a directory. In a recursive watch, existing entries are reported to `found`.
    fn add(
        &mut self,
        changes: impl AsFd,
        folder: PathBuf,
        mut found: Option<&mut Vec<Change>>,
    ) -> io::Result<()> {
        let changes = changes.as_fd();
        let wanted = WatchFlags::CREATE
            | WatchFlags::MOVED_TO
            | WatchFlags::MOVED_FROM
            | WatchFlags::DELETE
            | WatchFlags::MODIFY
            | WatchFlags::ATTRIB
            | WatchFlags::ONLYDIR;
        let mut folders = vec![folder];
        while let Some(folder) = folders.pop() {
            if self.folders.len() >= FOLDERS_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::QuotaExceeded,
                    "too many directories to watch them all",
                ));
            }
            match inotify::add_watch(changes, &folder, wanted) {
                Ok(number) => drop(self.folders.insert(number, folder.clone())),
                // A subdirectory may have been removed, or may be inaccessible.
                Err(_) if folder != self.root => continue,
                Err(error) => return Err(error.into()),
            }
            if self.is_recursive {
                for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
                    let (path, is_dir) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
                    if let Some(found) = &mut found {
                        found.push(Change { kind: "create", name: within(&self.root, &path), is_dir });
                    }
                    if is_dir {
                        folders.push(path);
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads pending events. Returns the changes, the new directories and the number of queue overflows.
    fn read(&mut self, changes: impl AsFd) -> io::Result<(Vec<Change>, Vec<PathBuf>, u64)> {
        let changes = changes.as_fd();
        let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
        let mut reader = inotify::Reader::new(changes, &mut buffer);
        let (mut found, mut new_folders, mut gone, mut dropped) = (Vec::new(), Vec::new(), Vec::new(), 0);
        loop {
            let told = match reader.next() {
                Ok(told) => told,
                Err(rustix::io::Errno::AGAIN) if !found.is_empty() || dropped > 0 => break,
                Err(error) => return Err(error.into()),
            };
            let flags = told.events();
            if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
                dropped += 1;
            } else if flags.contains(ReadFlags::IGNORED) {
                self.folders.remove(&told.wd());
            } else if let (Some(kind), Some(folder)) = (kind(flags), self.folders.get(&told.wd())) {
                let name =
                    told.file_name().map(|name| std::ffi::OsStr::from_bytes(name.to_bytes()).to_owned());
                let path = name.map_or_else(|| folder.clone(), |name| folder.join(name));
                let is_dir = flags.contains(ReadFlags::ISDIR);
                if is_dir && kind == "create" && self.is_recursive {
                    new_folders.push(path.clone());
                }
                if is_dir && kind == "rename" {
                    gone.push(path.clone());
                }
                found.push(Change { kind, name: within(&self.root, &path), is_dir });
            }
            if reader.is_buffer_empty() && (!found.is_empty() || dropped > 0) {
                break;
            }
        }
        // Unwatch moved directories. If they are still within the root, they are added again as new ones.
        self.folders.retain(|number, folder| {
            let is_here = !gone.iter().any(|gone| folder.starts_with(gone));
            is_here || inotify::remove_watch(changes, *number).is_err()
        });
        Ok((found, new_folders, dropped))
    }
}

fn kind(flags: ReadFlags) -> Option<&'static str> {
    [
        (ReadFlags::CREATE | ReadFlags::MOVED_TO, "create"),
        (ReadFlags::MODIFY, "write"),
        (ReadFlags::DELETE, "remove"),
        (ReadFlags::MOVED_FROM, "rename"),
        (ReadFlags::ATTRIB, "chmod"),
    ]
    .into_iter()
    .find_map(|(these, kind)| flags.intersects(these).then_some(kind))
}

fn within(root: &Path, path: &Path) -> String {
    path.strip_prefix(root).unwrap_or(path).to_string_lossy().into_owned()
}

async fn next(
    (mut watch, changes, workers): (Watch, AsyncFd<OwnedFd>, Workers),
) -> Option<(Bytes, (Watch, AsyncFd<OwnedFd>, Workers))> {
    let (mut found, new_folders, dropped) = loop {
        let Ok(ready) = tokio::time::timeout(STILL_THERE_EVERY, changes.readable()).await else {
            return Some((Bytes::from_static(b": still there\n\n"), (watch, changes, workers)));
        };
        if let Ok(read) = ready.ok()?.try_io(|changes| watch.read(changes)) {
            break read.ok()?;
        }
    };
    if !new_folders.is_empty() {
        let descriptor = changes.get_ref().try_clone().ok()?;
        (watch, found) = workers
            .run(move || {
                for folder in new_folders {
                    // A directory beyond the limit is skipped, and the existing watches continue.
                    let _ = watch.add(&descriptor, folder, Some(&mut found));
                }
                (watch, found)
            })
            .await;
    }
    let mut text = Vec::new();
    for Change { kind, name, is_dir } in found {
        let data = json!({ "type": kind, "name": name, "isDir": is_dir, "timestamp": now_ms() });
        text.extend_from_slice(&event("fs", &data));
    }
    if dropped > 0 {
        text.extend_from_slice(&event("overflow", &json!({ "dropped": dropped })));
    }
    Some((text.into(), (watch, changes, workers)))
}

fn event(kind: &str, data: &Value) -> Bytes {
    format!("event: {kind}\ndata: {data}\n\n").into()
}
