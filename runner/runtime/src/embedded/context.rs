//! The host-wide resources that all sandboxes of this runtime share, and its state directory.
//!
//! ```text
//! <state>/               0700, a private mount, so that sandbox disks do not propagate to other namespaces
//!     sandboxes/         see sandbox::record
//!     blanks/ trash/     spare disks, and directories of removed sandboxes
//!     buckets/           see buckets
//!     layer-events       see storage::gate
//!     templates/         formatted disk images
//!     daemon/            daemon binaries, mounted in sandboxes at /.atoll
//!     gvisor/ standby/   see gvisor::builds and standby
//!     staging/ scratch/  empty mount points for the zygote, and for kernels before 6.15
//! ```

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use atoll_api::ids::SandboxId;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::Resources;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};

use super::admission;
use super::buckets::Buckets;
use super::config::EmbeddedConfig;
use super::cpu::affinity::{CpuAllocator, colocation};
use super::cpu::shares::CpuShares;
use super::daemon_binary;
use super::isolation::apparmor;
use super::isolation::cgroup::{Cgroup, Cgroups, Limits};
use super::kernels::Kernels;
use super::migrate;
use super::network::Network;
use super::private_dir::ensure_private_dir;
use super::sandbox::kernel::Kernel;
use super::sandbox::machine_files::{self, Processors};
use super::sandbox::meminfo::MemInfo;
use super::sandbox::record::{Durability, Record, dir_name};
use super::sandbox::timings::{Timings, micros};
use super::sandbox::{Sandbox, checkpoints, size};
use super::spawn::pool::Pool;
use super::spawn::zygote_client::ZygoteClient;
use super::storage::disk::{Disks, device, fs_dir};
use super::storage::disk_pool::DiskPool;
use super::storage::gate::{self, Gates};
use super::storage::layer_stream::stream;
use super::storage::layers::LayerStore;
use super::storage::layers::diff::write_layer;
use super::storage::layers::overlay::OverlayDirs;
use super::storage::mounts::{DataLayers, Mounter};
use super::storage::volumes;
use super::storage::write_tracking::{self, WriteTracer};
use crate::capabilities::Changes;
use crate::image::{Image, LayerFormat};
use crate::namespace::Namespaces;
use crate::runtime::{Finding, Incarnation, LayerTar, RuntimeError, host};

pub(crate) struct HostContext {
    pub(crate) config: EmbeddedConfig,
    pub(crate) cpus: u32,
    pub(crate) processors: Processors,
    /// `None` if sandboxes are not pinned.
    pub(crate) cpu_allocator: Option<Arc<CpuAllocator>>,
    pub(crate) cpu_shares: Arc<CpuShares>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) disk_pool: Arc<DiskPool>,
    pub(crate) network: Arc<Network>,
    pub(crate) disks: Arc<Disks>,
    pub(crate) layers: LayerStore,
    pub(crate) mounter: Mounter,
    /// The error says why this host cannot mount indexed layers.
    pub(crate) gates: io::Result<Option<Gates>>,
    /// Digest of this build's daemon.
    pub(crate) daemon: String,
    pub(crate) namespaces: Namespaces,
    pub(crate) timings: Timings,
    pub(crate) kernels: Kernels,
    pub(crate) buckets: Buckets,
    pub(crate) cgroups: Arc<Cgroups>,
    /// The error says why sandboxes run without their AppArmor profile.
    apparmor: io::Result<()>,
    write_tracer: WriteTracer,
    next_trash_id: AtomicU64,
}

impl HostContext {
    pub(crate) fn open(mut config: EmbeddedConfig) -> io::Result<HostContext> {
        if !config.state_dir.is_absolute() {
            return Err(io::Error::other(format!(
                "the directory {} must be an absolute path",
                config.state_dir.display()
            )));
        }
        ensure_private_dir(&config.state_dir)?;
        // The kernel reports paths without symlinks.
        config.state_dir = config.state_dir.canonicalize()?;
        let state = &config.state_dir;
        ensure_private_mount(state)?;
        for name in ["sandboxes", "trash", "staging", "scratch"] {
            ensure_private_dir(&state.join(name))?;
        }
        empty_trash(&state.join("trash"))?;
        let daemon = daemon_binary::install(state, &config.daemon_binary)?;
        let cgroups = Arc::new(Cgroups::open(config.node_id, config.cgroup_parent.as_deref())?);
        let disks = Arc::new(Disks::open(state.join("templates"))?);
        if config.disk_bytes_per_s.is_some() {
            enable_disk_limits(&cgroups, &disks)?;
        }
        let network = Arc::new(Network::new(config.network.clone()).map_err(io::Error::other)?);
        let zygote_client = ZygoteClient::new(config.zygote.clone(), state.clone(), config.uid_base);
        let mounter = Mounter::new(state.join("scratch"), config.attach_layers);
        let gates =
            config.gate.clone().map(|gate| Gates::open(gate, state, &mounter, config.uid_base)).transpose();
        let mut layers = LayerStore::open(&config.layers_dir).map_err(io::Error::other)?;
        if matches!(gates, Ok(Some(_))) {
            layers = layers.with_indexed_layers().map_err(io::Error::other)?;
        }
        let kernels = Kernels::new(config.gvisor.clone(), config.vm.clone(), state);
        migrate::run(&config.layers_dir, &state.join("sandboxes"), kernels.gvisor())?;
        Ok(HostContext {
            cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
            processors: Processors::from_host(),
            cpu_allocator: config.pin_cpus.then(CpuAllocator::new).transpose()?.map(Arc::new),
            cpu_shares: Arc::default(),
            pool: Arc::new(Pool::new(
                zygote_client,
                cgroups.clone(),
                network.clone(),
                config.slots_max,
                config.parked,
            )),
            disk_pool: Arc::new(DiskPool::open(state.join("blanks"), disks.clone(), config.parked)?),
            network,
            layers,
            mounter,
            gates,
            namespaces: Namespaces::spawn()?,
            timings: Timings::default(),
            kernels,
            apparmor: apparmor::load(),
            write_tracer: WriteTracer::default(),
            next_trash_id: AtomicU64::new(rand::random()),
            buckets: Buckets::open(
                state,
                config.bucket_client.clone(),
                config.bucket_networks.clone(),
                disks.clone(),
            )?,
            disks,
            cgroups,
            daemon,
            config,
        })
    }

    /// Fails if the host is too low on memory or disk space for another sandbox.
    pub(crate) fn admit(&self) -> Result<(), RuntimeError> {
        admission::check(&self.config.state_dir, self.cgroups.memory_dir())
    }

    /// Creates a sandbox without starting it. Blocking.
    pub(crate) fn create_sandbox(
        &self,
        incarnation: Incarnation,
        record: Record,
    ) -> Result<Sandbox, RuntimeError> {
        self.create_sandbox_in(&self.sandboxes_dir(), incarnation, record)
    }

    /// Like [`HostContext::create_sandbox`], with the sandbox's directory in `parent`.
    pub(crate) fn create_sandbox_in(
        &self,
        parent: &Path,
        incarnation: Incarnation,
        record: Record,
    ) -> Result<Sandbox, RuntimeError> {
        let started_at = Instant::now();
        // Check before allocating anything.
        self.admit()?;
        let (holder, name) = (self.config.node_id.to_string(), dir_name(incarnation));
        let used = record.images().flat_map(LayerStore::used_by).collect();
        let claimed = self.layers.claim_for_sandbox(&holder, &self.config.state_dir, &name, &used);
        claimed.map_err(host("claim a sandbox's layers"))?;
        let dir = parent.join(name);
        self.create_disk(&dir, &record).inspect_err(|_| self.release_layers(incarnation))?;
        Ok(Sandbox::new(dir, record, micros(started_at)))
    }

    /// Drops the claim of a sandbox that does not exist.
    pub(crate) fn release_layers(&self, incarnation: Incarnation) {
        if let Err(error) =
            self.layers.release_sandbox(&self.config.node_id.to_string(), &dir_name(incarnation))
        {
            tracing::warn!(%error, "cannot release a sandbox's layers; its claim will expire");
        }
    }

    fn create_disk(&self, dir: &Path, record: &Record) -> Result<(), RuntimeError> {
        let layers = self.layer_dirs(&record.image)?;
        let result = (|| {
            self.disks.destroy(dir)?;
            self.disk_pool.claim(record.spec.resources.disk_gib.max(1), dir)?;
            if record.spec.kind.is_volume() {
                volumes::create(&self.mounter, dir, &layers)?;
            } else {
                self.layers.restore_hard_links(&record.image, &layers, &fs_dir(dir).join("upper"))?;
            }
            record.save(dir, Durability::Deferred)
        })();
        result.map_err(host("create a sandbox's disk"))
    }

    /// Returns the image's layer directories, lowest first.
    pub(crate) fn layer_dirs(&self, image: &Image) -> Result<Vec<PathBuf>, RuntimeError> {
        if image.layers.is_empty() {
            return Err(RuntimeError::Spec(format!(
                "the image {} is not in this node's store: push or pull it there first",
                image.reference
            )));
        }
        self.layers.stack(image)?.ok_or_else(|| {
            RuntimeError::Host(format!("the layers of {} are not all unpacked here", image.reference))
        })
    }

    /// Returns the layers that provide the content of the image's indexed layers.
    pub(crate) fn data_layers(
        &self,
        image: &Image,
        sandbox_id: SandboxId,
    ) -> Result<DataLayers, RuntimeError> {
        let Ok(Some(gates)) = &self.gates else { return Ok(DataLayers::default()) };
        gates.data_layers(&self.layers, image, sandbox_id).map_err(host("mount an image's content"))
    }

    /// Removes the layers that no sandbox of this or another runtime needs, if they are orphaned or over the budget.
    /// Does the same for kernel binaries.
    pub(crate) fn collect_layers(
        &self,
        sandboxes: &[(Incarnation, Arc<Sandbox>)],
    ) -> Result<(), RuntimeError> {
        let records: Vec<Record> = sandboxes.iter().map(|(_, sandbox)| sandbox.record()).collect();
        self.kernels.retain_binaries(&records);
        let used = records.iter().flat_map(Record::images).flat_map(LayerStore::used_by);
        let holder = self.config.node_id.to_string();
        let (context, budget_bytes) = (&self.config.state_dir, self.config.layers_budget_bytes);
        let freed_bytes = self.layers.collect(&holder, context, &used.collect(), budget_bytes)?;
        let names = sandboxes.iter().map(|(incarnation, _)| dir_name(*incarnation)).collect();
        self.layers.merge_sandbox_claims(&holder, &names).map_err(host("update the claims on layers"))?;
        if freed_bytes > 0 {
            tracing::info!(freed_bytes, "removed unpacked layers that no sandbox needs");
        }
        Ok(())
    }

    pub(crate) fn limits(&self, spec: &RunnerSpec) -> Limits {
        Limits {
            memory_bytes: size::memory_bytes(spec),
            cpus: size::cpus(spec, self.cpus),
            pids: self.config.pids_max,
        }
    }

    /// Sets the CPU affinity of the sandbox whose first process is `pid`.
    pub(crate) fn pin_cpus(&self, kernel: Kernel, pid: i32, cgroup: &Cgroup, count: u32) {
        if let Some(allocator) = &self.cpu_allocator
            && kernel.properties().exposes_host_affinity
        {
            allocator.pin(pid, cgroup, count);
        }
    }

    /// Calls [`colocation::update`] if sandboxes are pinned. Blocking.
    pub(crate) fn update_colocation(&self, sandbox: &Sandbox) {
        if let Some(allocator) = &self.cpu_allocator {
            colocation::update(allocator, self.cpus, sandbox);
        }
    }

    /// Applies the disk bandwidth limit, if there is one, to the mounted disks of a sandbox and its volumes.
    pub(crate) fn limit_disks(
        &self,
        cgroup: &Cgroup,
        sandbox: &Sandbox,
        volumes: &[Arc<Sandbox>],
    ) -> Result<(), RuntimeError> {
        let Some(bytes_per_s) = self.config.disk_bytes_per_s else { return Ok(()) };
        let limit = |disk: &Sandbox| match device(&disk.dir)? {
            Some(device) => cgroup.limit_device(device, bytes_per_s.get()),
            // The disk was created while the host had no loop devices.
            None => Ok(()),
        };
        let mut disks = volumes.iter().map(Arc::as_ref).chain([sandbox]);
        disks.try_for_each(limit).map_err(host("limit a sandbox's disk bandwidth"))
    }

    pub(crate) fn nameservers(&self) -> Vec<IpAddr> {
        vec![self.network.layout().gateway().into()]
    }

    /// Resizes a sandbox. Growing the disk is the step that may fail, so it runs before anything else
    /// changes.
    pub(crate) fn resize(&self, sandbox: &Sandbox, resources: Resources) -> Result<(), RuntimeError> {
        let mut spec = sandbox.record().spec;
        let live = sandbox.live();
        let grows = resources.disk_gib > spec.resources.disk_gib;
        if grows && live.is_some() {
            return Err(RuntimeError::Spec("stop the sandbox before you grow its disk".into()));
        }
        let changes_limits =
            (resources.cpu, resources.memory_gib) != (spec.resources.cpu, spec.resources.memory_gib);
        if changes_limits && live.as_ref().is_some_and(|live| !live.run.kernel.properties().can_resize_live) {
            return Err(RuntimeError::Spec(
                "stop the sandbox first: a virtual machine cannot be resized while it runs".into(),
            ));
        }
        if grows {
            self.disks.grow(&sandbox.dir, resources.disk_gib).map_err(host("grow a sandbox's disk"))?;
        }
        spec.resources = Resources { disk_gib: resources.disk_gib.max(spec.resources.disk_gib), ..resources };
        if let Some(live) = live {
            let limits = self.limits(&spec);
            live.cgroup.limit(&live.run.kernel.cgroup_limits(limits)).map_err(host("limit a sandbox"))?;
            self.pin_cpus(live.run.kernel, live.run.pid, &live.cgroup, limits.cpus);
            let etc = fs_dir(&sandbox.dir).join("etc");
            MemInfo::read(&live.cgroup, limits.memory_bytes)
                .and_then(|memory| machine_files::write(&etc, &self.processors, limits.cpus, memory))
                .map_err(host("update a sandbox's CPU and memory files"))?;
        }
        sandbox
            .update_record(|record| record.spec.resources = spec.resources)
            .map_err(host("record a sandbox's size"))
    }

    /// Mounts a sandbox's disk, and returns the directories of its root file system.
    fn overlay_dirs(&self, sandbox: &Sandbox) -> Result<OverlayDirs, RuntimeError> {
        let hold = sandbox.mount_disk(&self.disks).map_err(host("mount a sandbox's disk"))?;
        let image = sandbox.record().image;
        // Only renamed directories need the image, so a disk without any can be saved even if it is missing.
        let lowers = self.layer_dirs(&image).unwrap_or_default();
        let gates = self.gates.as_ref().ok().and_then(Option::as_ref);
        let requester = gates.map(|gates| gates.requester(&self.layers, image.layers));
        let has_device = matches!(device(&sandbox.dir), Ok(Some(_)));
        let tracker =
            has_device.then(|| sandbox.disk_activity().tracking.tracker(&self.write_tracer)).flatten();
        Ok(OverlayDirs {
            upper: fs_dir(&sandbox.dir).join("upper"),
            lowers,
            requester,
            tracker,
            changed_inodes: None,
            _hold: Some(hold),
        })
    }

    /// The sandbox must be stopped or frozen.
    pub(crate) fn write_layer(&self, sandbox: &Sandbox) -> Result<LayerTar, RuntimeError> {
        let overlay = self.overlay_dirs(sandbox)?;
        stream(move |out| write_layer(&overlay, out)).map_err(host("start reading a sandbox's disk"))
    }

    /// The sandbox must be stopped or frozen until the layer has been read.
    pub(crate) fn write_changes(
        &self,
        sandbox: &Arc<Sandbox>,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Changes, RuntimeError> {
        let overlay = self.overlay_dirs(sandbox)?;
        checkpoints::changes(sandbox, overlay, since, format).map_err(host("start reading a sandbox's disk"))
    }

    pub(crate) fn read_ahead(
        &self,
        sandbox: &Arc<Sandbox>,
        since: Option<u64>,
        format: LayerFormat,
        wait_for_writes: impl FnOnce() -> io::Result<()>,
    ) -> Result<Option<Changes>, RuntimeError> {
        let overlay = self.overlay_dirs(sandbox)?;
        checkpoints::read_ahead(sandbox, overlay, since, format, wait_for_writes)
            .map_err(host("start reading a sandbox's disk"))
    }

    pub(crate) fn oversized_changes(
        &self,
        sandbox: &Sandbox,
        since: Option<u64>,
        bytes_max: u64,
    ) -> Result<Option<u64>, RuntimeError> {
        if checkpoints::is_known_to_fit(sandbox, since, bytes_max) {
            return Ok(None);
        }
        let bytes = checkpoints::next_layer_bytes(sandbox, &self.overlay_dirs(sandbox)?, since);
        Ok(bytes.filter(|bytes| *bytes > bytes_max))
    }

    pub(crate) fn has_changed(&self, sandbox: &Sandbox, since: Option<u64>) -> Result<bool, RuntimeError> {
        let overlay = self.overlay_dirs(sandbox)?;
        checkpoints::has_changed(sandbox, overlay, since).map_err(host("scan a sandbox's disk"))
    }

    pub(crate) fn sync_disk(&self, sandbox: &Sandbox) -> Result<(), RuntimeError> {
        let _hold = sandbox.mount_disk(&self.disks).map_err(host("mount a sandbox's disk"))?;
        sandbox.sync_first_record();
        checkpoints::sync_changes(sandbox).map_err(host("sync a sandbox's disk"))
    }

    /// Moves a stopped sandbox's directory to the trash and deletes it in the background. Idempotent, because
    /// an earlier call may have been cancelled right after the move.
    pub(crate) fn discard(&self, sandbox: &Sandbox) -> io::Result<()> {
        sandbox.mark_disk_discarded();
        let number = self.next_trash_id.fetch_add(1, Ordering::Relaxed);
        let trash = self.config.state_dir.join("trash").join(format!("{number:016x}"));
        match fs::rename(&sandbox.dir, &trash) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !sandbox.dir.exists() => return Ok(()),
            moved => moved?,
        }
        let disks = self.disks.clone();
        let destroy = move || {
            if let Err(error) = disks.destroy_without_flush(&trash) {
                tracing::error!(dir = %trash.display(), %error, "cannot remove a sandbox's disk");
            }
        };
        std::thread::Builder::new().name("trash".into()).spawn(destroy).map(drop)
    }

    pub(crate) fn check(&self) -> Vec<Finding> {
        let unbounded = self.disks.unbounded().map(|reason| {
            Finding::Limitation(format!("the disk limit of sandboxes is not enforced on this host: {reason}"))
        });
        let overlay = self.mounter.probe(&self.config.layers_dir, self.config.uid_base).err().map(|error| {
            let hint = "use Linux 5.19 or later with ext4, xfs or btrfs, or the Docker runtime";
            Finding::Fault(format!("cannot mount an overlay of ID-mapped layers ({error}); {hint}"))
        });
        let unpacks = self.gates.as_ref().err().map(|error| {
            let hint = "lazy loading needs Linux 6.8 and FUSE";
            Finding::NoLazyImages(format!("{}: {hint} ({error})", gate::UNSUPPORTED))
        });
        let untracked = match self.disks.unbounded() {
            Some(_) => Some("loop devices".to_owned()),
            None => write_tracking::probe().err().map(|error| format!("tracefs without lockdown ({error})")),
        };
        let hashes = untracked.map(|need| {
            Finding::NoWriteTracking(format!(
                "saves find changed blocks by hashing, which stalls large databases: write tracking needs {need}"
            ))
        });
        let storage = overlay.into_iter().chain(unbounded).chain(unpacks).chain(hashes);
        let unconfined = self.apparmor.as_ref().err().map(|error| {
            Finding::Limitation(format!(
                "the host's AppArmor profiles apply inside sandboxes, which can break sudo and bwrap there \
                 ({error}); install the package apparmor, and restart the runner"
            ))
        });
        storage.chain(unconfined).chain(self.kernels.check()).chain(self.buckets.check()).collect()
    }

    /// All sandboxes must have been removed, the pool drained and the network torn down.
    pub(crate) fn teardown(&self) -> io::Result<()> {
        self.write_tracer.stop();
        let steps = [
            self.buckets.teardown(),
            self.disk_pool.drain(),
            self.layers.release(&self.config.node_id.to_string()),
            self.cgroups.teardown(),
            empty_trash(&self.config.state_dir.join("trash")),
            match unmount(&self.config.state_dir, UnmountFlags::DETACH) {
                Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(()),
                Err(error) => Err(error.into()),
            },
        ];
        steps.into_iter().collect()
    }

    pub(crate) fn daemon_dir(&self, digest: &str, kernel: Kernel) -> PathBuf {
        daemon_binary::dir(&self.config.state_dir, digest, kernel.properties().daemon_access)
    }

    pub(crate) fn sandboxes_dir(&self) -> PathBuf {
        self.config.state_dir.join("sandboxes")
    }
}

fn enable_disk_limits(cgroups: &Cgroups, disks: &Disks) -> io::Result<()> {
    let enabled = match disks.unbounded() {
        Some(reason) => Err(io::Error::other(reason)),
        None => cgroups.enable_disk_limits(),
    };
    enabled.map_err(|error| {
        io::Error::other(format!(
            "cannot limit disk bandwidth: {error}; remove runtime.disk_mib_per_s from the configuration"
        ))
    })
}

/// Makes the directory a mount point with private propagation. A second bind mount would hide the mounted disks.
fn ensure_private_mount(dir: &Path) -> io::Result<()> {
    let stat = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty())?;
    if !stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        mount_bind(dir, dir)?;
    }
    Ok(mount_change(dir, MountPropagationFlags::PRIVATE)?)
}

/// Deletes the directories of removed sandboxes, whose disks may still be mounted.
fn empty_trash(trash: &Path) -> io::Result<()> {
    for entry in fs::read_dir(trash)? {
        let dir = entry?.path();
        let _ = unmount(fs_dir(&dir), UnmountFlags::DETACH);
        match fs::remove_dir_all(&dir) {
            // The directory may have been deleted concurrently.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
