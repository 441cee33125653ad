//! One standby instance. It starts as a placeholder sandbox, for which the runner takes the node's part, and its
//! daemon waits in the [standby handshake](atoll_api::daemon::standby).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::daemon::standby::{CONFIG, READY};
use atoll_api::isolation::Isolation;
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::SandboxSpec;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};

use crate::HostMemory;
use crate::blocking::blocking;
use crate::embedded::channel;
use crate::embedded::context::HostContext;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::etc_files::{self, NetworkIdentity};
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::node_files::NodeFiles;
use crate::embedded::sandbox::record::{Durability, Record, StartMode, StoredMountDir, dir_name};
use crate::embedded::start;
use crate::embedded::storage::disk::fs_dir;
use crate::image::Image;
use crate::runtime::{Incarnation, RuntimeError, host};

/// No instance boots unless more slots than this are left for sandboxes.
const SLOTS_RESERVED: usize = 4;
/// A start may wait for this long before it boots on demand.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// The directory in which [`NodeFiles::open`] expects the node's files.
const RUN_DIR: &str = "run";

/// Everything about a sandbox that is fixed once gVisor has booted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template {
    pub(super) image: Image,
    spec: RunnerSpec,
}

pub(super) enum BootError {
    /// The next boot may succeed.
    Temporary(String),
    /// The instance exited with this output. It may have been killed, or gVisor may be too old.
    Exited(String),
}

pub(super) struct Instance {
    placeholder: Placeholder,
    live: Arc<Live>,
    /// The daemon exits when this is closed, so the instance cannot outlive the runner.
    socket: UnixStream,
}

/// The sandbox that owns the instance's directory and the claim on its layers.
#[derive(Clone)]
struct Placeholder {
    incarnation: Incarnation,
    sandbox: Arc<Sandbox>,
}

impl Template {
    /// Returns `None` for a sandbox with mounts of its own, which gVisor cannot add after it has booted.
    pub(super) fn of(record: Record) -> Option<Template> {
        // Every field is named, so a new one does not compile until it is handled here.
        let RunnerSpec {
            resources,
            allow_sudo,
            dir_redirects,
            kind,
            buckets,
            volume_versions,
            docker,
            isolation: _,
            // `Record::image` describes the image.
            snapshot: _,
            image: _,
            // The daemon receives these in its configuration.
            user: _,
            env: _,
            entrypoint: _,
            secrets: _,
            services: _,
            // `Instance::assign` applies these.
            egress: _,
            link: _,
            organization_id: _,
        } = record.spec;
        if !kind.is_plain_sandbox() || !buckets.is_empty() || !volume_versions.is_empty() || docker {
            return None;
        }
        let defaults = RunnerSpec::from(SandboxSpec::new("standby", "root", resources));
        let egress = RunnerEgress { block_all: true, ..RunnerEgress::default() };
        let spec = RunnerSpec { allow_sudo, dir_redirects, egress, isolation: Isolation::Gvisor, ..defaults };
        Some(Template { image: record.image, spec })
    }
}

impl From<RuntimeError> for BootError {
    fn from(error: RuntimeError) -> BootError {
        BootError::Temporary(error.to_string())
    }
}

impl Instance {
    /// Boots an instance in a new subdirectory of `parent`, and waits until its daemon is ready.
    pub(super) async fn boot(
        context: &Arc<HostContext>,
        parent: PathBuf,
        template: Template,
    ) -> Result<Instance, BootError> {
        if context.pool.spare_slots() <= SLOTS_RESERVED {
            return Err(BootError::Temporary("few slots are left".into()));
        }
        if is_memory_low(context) {
            return Err(BootError::Temporary("memory is low".into()));
        }
        let task_context = context.clone();
        let (placeholder, listener) =
            blocking(move || Placeholder::create(&task_context, &parent, template)).await?;
        let Placeholder { incarnation, sandbox } = &placeholder;
        let live = match start::start(context, sandbox, *incarnation, Vec::new(), StartMode::Fresh).await {
            Ok(live) => live,
            Err(error) => {
                placeholder.remove(context).await;
                return Err(error.into());
            }
        };
        let error = match tokio::time::timeout(READY_TIMEOUT, wait_until_ready(listener)).await {
            Ok(Ok(socket)) => return Ok(Instance { placeholder, live, socket }),
            Ok(Err(_)) => {
                let stderr = live.stderr_log.as_ref().and_then(|log| log.read().ok());
                BootError::Exited(stderr.unwrap_or_default())
            }
            Err(_) => BootError::Temporary(format!("it was not ready after {READY_TIMEOUT:?}")),
        };
        kill(context, &live).await;
        placeholder.remove(context).await;
        Err(error)
    }

    /// Makes this instance the first run of a sandbox that matches its template. On failure, the instance is
    /// destroyed, and the sandbox still has an unused disk.
    pub(super) async fn assign(
        self,
        context: &Arc<HostContext>,
        sandbox: &Arc<Sandbox>,
        incarnation: Incarnation,
    ) -> Result<Arc<Live>, RuntimeError> {
        let (live, placeholder) = (self.live.clone(), self.placeholder.clone());
        // The rules must be in place before the daemon gets its configuration and runs the sandbox's programs.
        let mut assigned =
            start::configure_network(context, live.run.slot, incarnation.sandbox_id, &sandbox.record()).await;
        if assigned.is_ok() {
            let (context, sandbox) = (context.clone(), sandbox.clone());
            assigned = blocking(move || self.hand_over(&context, &sandbox, incarnation)).await;
        }
        if assigned.is_err() {
            kill(context, &live).await;
        }
        placeholder.remove(context).await;
        assigned.map(|()| live)
    }

    fn hand_over(
        self,
        context: &HostContext,
        sandbox: &Sandbox,
        incarnation: Incarnation,
    ) -> Result<(), RuntimeError> {
        let (record, programs) = (sandbox.record(), self.placeholder.sandbox.record().programs);
        let preferred = context.kernels.gvisor().and_then(|gvisor| gvisor.preferred_release_id().ok());
        if preferred.as_ref() != programs.as_ref().map(|programs| &programs.gvisor) {
            return Err(RuntimeError::Host("gVisor has been replaced".into()));
        }
        if !self.socket.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Err(RuntimeError::Host("it has exited".into()));
        }
        let weight = context.cpu_shares.weight(record.spec.organization());
        self.live.cgroup.set_cpu_weight(weight).map_err(host("set a sandbox's CPU weight"))?;
        let dir = &self.placeholder.sandbox.dir;
        let address = context.network.layout().address(self.live.run.slot);
        let identity =
            NetworkIdentity { hostname: incarnation.sandbox_id, address, nameservers: context.nameservers() };
        etc_files::write(&fs_dir(dir).join("etc"), &identity, StartMode::Fresh)
            .map_err(host("write a sandbox's /etc"))?;
        exchange(dir, &sandbox.dir, &record).map_err(host("give a sandbox its disk"))?;
        let NodeFiles { config, hello } = NodeFiles::open(&record.mount_dir)?;
        // `()` is encoded as one byte.
        channel::send(&self.socket, &(), &[config.as_fd(), hello.as_fd()])
            .map_err(host("send the daemon its configuration"))?;
        if let Err(error) = sandbox.record_start(self.live.clone(), programs) {
            // Without a record, a later runner could not adopt the sandbox. Its watcher releases the resources.
            self.live.signal(Signal::KILL);
            tracing::error!(%error, "cannot record that a sandbox is running");
        }
        Ok(())
    }

    pub(super) async fn destroy(self, context: &Arc<HostContext>) {
        kill(context, &self.live).await;
        self.placeholder.remove(context).await;
    }
}

impl Placeholder {
    /// Also returns the socket to which the daemon's hello descriptor will be connected. Blocking.
    fn create(
        context: &HostContext,
        parent: &Path,
        Template { image, spec }: Template,
    ) -> Result<(Placeholder, UnixListener), RuntimeError> {
        // The gate of an incomplete image reports failed reads under the ID that its sandbox had at the start.
        if image.layers.iter().any(|layer| context.layers.is_incomplete(layer)) {
            return Err(RuntimeError::Host("its image is still being fetched".into()));
        }
        let incarnation = Incarnation::for_build(rand::random());
        let dir = parent.join(dir_name(incarnation));
        let mount_dir = StoredMountDir { path: dir.clone(), owner: rustix::process::geteuid().as_raw() };
        let record = Record {
            spec,
            image,
            volume_images: Vec::new(),
            mount_dir,
            run: None,
            last_exit: None,
            programs: None,
            is_suspended: false,
        };
        let created = context.create_sandbox_in(parent, incarnation, record).and_then(|sandbox| {
            let listener = write_node_files(&dir).map_err(host("write the daemon's configuration"))?;
            Ok((Placeholder { incarnation, sandbox: Arc::new(sandbox) }, listener))
        });
        if created.is_err() {
            let _ = context.disks.destroy_without_flush(&dir);
            context.release_layers(incarnation);
        }
        created
    }

    /// Removes the directory, which after an [`exchange`] holds the disk that the sandbox was created with.
    async fn remove(self, context: &Arc<HostContext>) {
        let context = context.clone();
        let removed = blocking(move || {
            context.release_layers(self.incarnation);
            context.discard(&self.sandbox).map_err(host("remove the disk of a standby instance"))
        });
        if let Err(error) = removed.await {
            tracing::error!(%error, "a disk is left until the runner restarts");
        }
    }
}

/// Returns whether placement skips this node for lack of memory. Takes a few microseconds.
pub(super) fn is_memory_low(context: &HostContext) -> bool {
    HostMemory::read().is_some_and(|memory| memory.within(context.cgroups.memory_dir()).is_low())
}

fn write_node_files(dir: &Path) -> io::Result<UnixListener> {
    let run = dir.join(RUN_DIR);
    fs::create_dir(&run)?;
    fs::write(run.join("config.json"), CONFIG)?;
    // Socket paths are limited to 107 bytes.
    let run = File::open(run)?;
    UnixListener::bind(format!("/proc/self/fd/{}/hello.sock", run.as_raw_fd()))
}

async fn wait_until_ready(listener: UnixListener) -> io::Result<UnixStream> {
    let (mut socket, _) = listener.accept().await?;
    match socket.read_u8().await? {
        READY => Ok(socket),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Atomically swaps the directories of an instance and a sandbox, whose mounted disks move with them. If the runner
/// crashes at any point, the sandbox has its record and an unused disk.
fn exchange(instance: &Path, sandbox: &Path, record: &Record) -> io::Result<()> {
    fs::remove_dir_all(instance.join(RUN_DIR))?;
    record.save(instance, Durability::Deferred)?;
    let parent = File::open(sandbox.join(".."))?;
    renameat_with(CWD, instance, CWD, sandbox, RenameFlags::EXCHANGE)?;
    // If a power loss undid the swap later, the sandbox would return with an empty disk. The start need not wait,
    // because that disk is correct until the sandbox has saved something.
    tokio::task::spawn_blocking(move || {
        if let Err(error) = parent.sync_all() {
            tracing::error!(%error, "cannot sync the directory of the sandboxes");
        }
    });
    Ok(())
}

/// Kills an instance and releases its slot.
async fn kill(context: &HostContext, live: &Live) {
    live.signal(Signal::KILL);
    if let Err(error) = live.reap().await {
        tracing::error!(%error, "cannot wait for a standby instance to exit");
    }
    context.pool.release(live.run.slot).await;
}
