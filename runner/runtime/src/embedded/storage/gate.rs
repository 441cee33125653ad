//! The gate: a process that delays a sandbox's `open` calls until the file's object is on this host.
//!
//! When a stub is first opened, overlayfs looks for its object in each data-only layer in turn:
//!
//! ```text
//!  1. <gate>/wait     blocks while the object is missing, and then reports that it has no such file
//!  2. <layers>/data   has the object, unless the wait has timed out
//!  3. <gate>/fail     returns EIO, because a program might ignore ENOENT
//! ```
//!
//! The gate is a FUSE file system without files, so no content passes through it. Overlayfs skips a layer that
//! returns an error, so local objects stay readable without the gate, and it exits when the image is complete.
//! Like the sandbox, it survives a runner restart.

mod filesystem;
mod process;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use atoll_api::ids::SandboxId;
use futures_util::FutureExt;
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;

use self::process::Setup;
pub use self::process::run;
use super::layers::LayerStore;
use super::layers::indexed::{IndexedLayer, ObjectRequester};
use super::mounts::{DataLayers, Mounter, open_dir};
use crate::embedded::channel;
use crate::image::{Image, Layer};
use crate::layer_part::LayerEvent;

/// The start of the finding that [`crate::Runtime::check`] returns if the host cannot mount indexed layers.
pub const UNSUPPORTED: &str = "images are fetched and unpacked in full";
const DEVICE: &str = "/dev/fuse";
const WAIT_DIR: &str = "wait";
const FAIL_DIR: &str = "fail";
const EVENTS_PER_BATCH_MAX: usize = 256;

#[derive(Debug, Clone)]
pub struct GateConfig {
    /// The command that runs [`run`].
    pub command: Vec<OsString>,
    /// How long a process waits for a small object.
    pub timeout: Duration,
}

/// Starts gates and receives their events.
pub(crate) struct Gates {
    config: GateConfig,
    /// A FIFO with one JSON event per line. Unlike a socket, it needs no reconnect after a runner restart.
    fifo: PathBuf,
    events: Mutex<Option<Lines<BufReader<pipe::Receiver>>>>,
}

impl Gates {
    /// Fails if the host cannot mount indexed layers.
    pub(crate) fn open(
        config: GateConfig,
        state_dir: &Path,
        mounter: &Mounter,
        root_id: u32,
    ) -> io::Result<Gates> {
        let fifo = state_dir.join("layer-events");
        match mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let gates = Gates { config, fifo, events: Mutex::default() };
        mounter.probe_data_layers(root_id, |data| gates.probe_layers(data))?;
        Ok(gates)
    }

    /// Puts `data` behind the failing layer, to check that objects stay readable after a gate has exited.
    fn probe_layers(&self, data: OwnedFd) -> io::Result<DataLayers> {
        let gate = self.spawn(None, Vec::new())?;
        let dirs = vec![open_dir(&gate, WAIT_DIR)?, open_dir(&gate, FAIL_DIR)?, data];
        Ok(DataLayers { dirs, gate: Some(gate) })
    }

    /// Returns the data-only layers of a sandbox's root. They include a gate if a layer is incomplete, or to
    /// record the profile of a layer that is used for the first time.
    pub(crate) fn data_layers(
        &self,
        store: &LayerStore,
        image: &Image,
        sandbox_id: SandboxId,
    ) -> io::Result<DataLayers> {
        let mut layers = store.indexed_layers(image);
        if layers.is_empty() {
            return Ok(DataLayers::default());
        }
        let data = open_dir(CWD, store.data_dir())?;
        layers.retain(|(_, indexed)| !indexed.is_complete() || indexed.profile().create());
        if layers.is_empty() {
            return Ok(DataLayers { dirs: vec![data], gate: None });
        }
        let gate = self.spawn(Some(sandbox_id), layers)?;
        let dirs = vec![open_dir(&gate, WAIT_DIR)?, data, open_dir(&gate, FAIL_DIR)?];
        Ok(DataLayers { dirs, gate: Some(gate) })
    }

    pub(crate) fn requester(&self, store: &LayerStore, layers: Vec<Layer>) -> ObjectRequester {
        ObjectRequester { store: store.clone(), layers, fifo: self.fifo.clone() }
    }

    /// Returns a detached mount. The process exits at the latest when the kernel releases the mount.
    fn spawn(
        &self,
        sandbox_id: Option<SandboxId>,
        layers: Vec<(Layer, IndexedLayer)>,
    ) -> io::Result<OwnedFd> {
        let setup = Setup { sandbox_id, layers, fifo: self.fifo.clone(), timeout: self.config.timeout };
        let device = open_device()?;
        let mount = mount(&device)?;
        let (program, args) = self.config.command.split_first().ok_or(io::ErrorKind::NotFound)?;
        let (socket, child_socket) = channel::pair()?;
        let mut process = Command::new(program)
            .args(args)
            .stdin(child_socket)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .env_clear()
            .spawn()?;
        std::thread::Builder::new().name("gate".into()).spawn(move || process.wait())?;
        channel::send(&socket, &setup, &[device.as_fd()])?;
        Ok(mount)
    }

    /// Waits for events. Cancel safe.
    pub(crate) async fn events(&self) -> io::Result<Vec<LayerEvent>> {
        let mut events = self.events.lock().await;
        let lines = match &mut *events {
            Some(lines) => lines,
            None => {
                let fifo = pipe::OpenOptions::new().read_write(true).open_receiver(&self.fifo)?;
                events.insert(BufReader::new(fifo).lines())
            }
        };
        let first = lines.next_line().await?;
        let ready = std::iter::from_fn(|| lines.next_line().now_or_never()?.ok()?);
        let batch = first.into_iter().chain(ready).take(EVENTS_PER_BATCH_MAX);
        // An earlier runner may have consumed part of a line.
        Ok(batch.filter_map(|line| serde_json::from_str(&line).ok()).collect())
    }
}

fn open_device() -> io::Result<File> {
    let opened = File::options().read(true).write(true).open(DEVICE);
    opened.map_err(|error| io::Error::new(error.kind(), format!("{DEVICE}: {error}")))
}

fn mount(device: &File) -> io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let fd = device.as_raw_fd().to_string();
    for (name, value) in [("fd", fd.as_str()), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, name, value)?;
    }
    fsconfig_set_flag(&context, "allow_other")?;
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?)
}
