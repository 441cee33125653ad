//! Starts an existing sandbox, up to the exec of its daemon.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use atoll_api::daemon::BINARY_PATH;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::VolumeMount;

use super::context::HostContext;
use super::cpu::affinity::colocation;
use super::isolation::cgroup::Limits;
use super::isolation::seccomp::Profile;
use super::sandbox::etc_files::{self, NetworkIdentity};
use super::sandbox::kernel::Kernel;
use super::sandbox::live::Live;
use super::sandbox::meminfo::MemInfo;
use super::sandbox::node_files::NodeFiles;
use super::sandbox::record::{BinaryVersions, Record, Run, StartMode, process_started_at};
use super::sandbox::stderr_log::StderrLog;
use super::sandbox::timings::{StartTimings, micros};
use super::sandbox::{Sandbox, machine_files};
use super::saved_memory;
use super::spawn::init::{CONFIG_FD, HELLO_FD};
use super::spawn::launch::{Launch, LaunchPlan};
use super::spawn::messages::StartRequest;
use super::spawn::zygote_client::{InitError, ParkedInit};
use super::storage::disk::fs_dir;
use super::storage::{mounts, volumes};
use crate::blocking::blocking;
use crate::boot_id::BootId;
use crate::image::Image;
use crate::runtime::{Incarnation, RuntimeError, host};

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Starts the sandbox. The caller must hold its operation lock and watch the returned run.
pub(crate) async fn start(
    context: &Arc<HostContext>,
    sandbox: &Arc<Sandbox>,
    incarnation: Incarnation,
    volumes: Vec<Arc<Sandbox>>,
    mode: StartMode,
) -> Result<Arc<Live>, RuntimeError> {
    let started = Instant::now();
    let init = context.pool.claim().await?;
    let claim_us = micros(started);
    // The rules must be in place before anything in the sandbox runs.
    let step = Instant::now();
    if let Err(error) = configure_network(context, init.slot, incarnation.sandbox_id, &sandbox.record()).await
    {
        context.pool.discard(init).await;
        return Err(error);
    }
    let egress_us = micros(step);
    let (blocking_context, blocking_sandbox) = (context.clone(), sandbox.clone());
    let launched = blocking(move || {
        let (context, sandbox) = (blocking_context, blocking_sandbox);
        let mut timings = StartTimings {
            create_us: sandbox.create_us,
            claim_us,
            egress_us,
            clone_us: init.timings.clone_us,
            cgroup_us: init.timings.cgroup_us,
            pseudo_fs_us: init.timings.pseudo_fs_us,
            network_us: init.timings.network_us,
            ..StartTimings::default()
        };
        let record = sandbox.record();
        let launched = launch(&context, &sandbox, incarnation, &record, &init, &volumes, mode, &mut timings);
        let (kernel, programs, stderr_log) = match launched {
            Ok(launched) => launched,
            Err(error) => return Ok(Err((init, error))),
        };
        timings.total_us = micros(started);
        context.timings.record(timings);
        tracing::debug!(sandbox_id = %incarnation.sandbox_id, ?timings, "started");
        register_run(&sandbox, init, kernel, programs, stderr_log).map(Ok)
    });
    match launched.await? {
        Ok(live) => Ok(live),
        Err((init, error)) => {
            context.pool.discard(init).await;
            Err(error)
        }
    }
}

/// Applies the sandbox's egress policy and links.
pub(crate) async fn configure_network(
    context: &HostContext,
    slot: u16,
    sandbox_id: SandboxId,
    record: &Record,
) -> Result<(), RuntimeError> {
    let spec = &record.spec;
    context.network.set_egress(slot, &spec.egress).await?;
    context.network.register(slot, sandbox_id, spec.link.as_ref())?;
    context.network.connect().await
}

/// Turns a parked init into a running daemon. Blocks for a few milliseconds.
#[expect(clippy::too_many_arguments)]
fn launch(
    context: &HostContext,
    sandbox: &Sandbox,
    incarnation: Incarnation,
    record: &Record,
    init: &ParkedInit,
    volumes: &[Arc<Sandbox>],
    mode: StartMode,
    timings: &mut StartTimings,
) -> Result<(Kernel, Option<BinaryVersions>, StderrLog), RuntimeError> {
    let step = Instant::now();
    let limits = context.limits(&record.spec);
    let kernel = context.kernels.select(&record.spec)?;
    init.cgroup.limit(&kernel.cgroup_limits(limits)).map_err(host("limit a sandbox"))?;
    let weight = context.cpu_shares.weight(record.spec.organization());
    init.cgroup.set_cpu_weight(weight).map_err(host("set a sandbox's CPU weight"))?;
    timings.limit_us = micros(step);

    let step = Instant::now();
    sandbox.unmount_disk_if_failed(&context.disks).map_err(host("unmount a disk that has failed"))?;
    let _hold = sandbox.mount_disk(&context.disks).map_err(host("mount a sandbox's disk"))?;
    let hostname = incarnation.sandbox_id.to_string();
    let fs = fs_dir(&sandbox.dir);
    let memory = MemInfo::unused(limits.memory_bytes);
    let identity = NetworkIdentity {
        hostname: incarnation.sandbox_id,
        address: init.address,
        nameservers: context.nameservers(),
    };
    etc_files::write(&fs.join("etc"), &identity, mode)
        .and_then(|()| machine_files::write(&fs.join("etc"), &context.processors, limits.cpus, memory))
        .map_err(host("write a sandbox's /etc"))?;
    timings.disk_us = micros(step);

    let step = Instant::now();
    let layers = context.layer_dirs(&record.image)?;
    let user_namespace = init.user_namespace.as_fd();
    let root = context
        .mounter
        .root(
            &layers,
            &context.data_layers(&record.image, incarnation.sandbox_id)?,
            &fs,
            &mounts::RootOptions::new(record.spec.dir_redirects),
            user_namespace,
            init.root_id,
        )
        .map_err(host("stack a sandbox's layers"))?;
    let etc = mounts::idmapped(&fs.join("etc"), 0, user_namespace).map_err(host("mount a sandbox's /etc"))?;
    let daemon = record.saved_programs(mode).map_or(&context.daemon, |saved| &saved.daemon);
    let program_dir =
        mounts::executable(&context.daemon_dir(daemon, kernel)).map_err(host("mount the daemon"))?;
    let buckets = &record.spec.buckets;
    let mounted = record.spec.kind.mounts();
    for volume in volumes {
        context.disks.mount(&volume.dir).map_err(host("mount a volume's disk"))?;
    }
    saved_memory::volume_locks::claim(sandbox, volumes)?;
    context.limit_disks(&init.cgroup, sandbox, volumes)?;
    let volumes: Vec<PathBuf> = volumes.iter().map(|volume| volume.dir.clone()).collect();
    let mut volumes = volumes::mounts(mounted, &volumes, &root, &record.spec.user, init.root_id)?;
    if !buckets.is_empty() {
        let owner = volumes::user_id(&root, &record.spec.user).map_err(host("find a sandbox's user"))?;
        for bucket in buckets {
            volumes.push(context.buckets.mount(bucket, owner, user_namespace)?);
        }
    }
    let versions = record.spec.volume_versions.iter().map(|version| &version.mount);
    for (mount, image) in versions.clone().zip(&record.volume_images) {
        let (layers, user) = (context.layer_dirs(image)?, &record.spec.user);
        volumes.push(volumes::mount_version(&context.mounter, mount, &layers, &root, user, init.root_id)?);
    }
    let all: Vec<VolumeMount> =
        mounted.iter().chain(buckets.iter().map(|bucket| &bucket.mount)).chain(versions).cloned().collect();
    // An outer mount must be attached first, or it would hide the inner one.
    let mut ordered: Vec<(VolumeMount, OwnedFd)> = all.iter().cloned().zip(volumes).collect();
    ordered.sort_by_key(|(mount, _)| volumes::nesting_depth(mount, &all));
    let (mounted, volumes): (Vec<VolumeMount>, Vec<OwnedFd>) = ordered.into_iter().unzip();
    timings.mount_us = micros(step);

    let step = Instant::now();
    let NodeFiles { config, hello } = match mode {
        StartMode::Fresh => NodeFiles::open(&record.mount_dir)?,
        StartMode::Restore => saved_memory::files(&sandbox.dir, user_namespace)?,
    };
    let programs = kernel.programs(&context.kernels, daemon, record, mode)?;
    if kernel.needs_relay_veth(programs.as_ref()) {
        context.network.add_relay_veth(init.network_namespace.as_fd())?;
    }
    let stderr_log = StderrLog::new().map_err(host("create a sandbox's log"))?;
    let mut request = StartRequest {
        hostname,
        env: environment(&record.image, &limits),
        program: BINARY_PATH.into(),
        arguments: [
            "atoll-daemon",
            "--config",
            &format!("fd:{CONFIG_FD}"),
            "--hello",
            &format!("fd:{HELLO_FD}"),
        ]
        .map(str::to_owned)
        .to_vec(),
        work_dir: record.image.config.work_dir.clone(),
        // New privileges are also forbidden if the image has no sudo that could use them.
        no_new_privileges: !record.spec.allow_sudo || !context.layers.has_sudo(&record.image)?,
        // Half of the memory is the kernel's default for a tmpfs.
        shared_memory_bytes: limits.memory_bytes / 2,
        volumes: mounted.iter().map(|volume| volume.path.clone()).collect(),
        seccomp: if context.config.user_namespaces { Profile::UserNamespaces } else { Profile::Default },
        launch: Launch::Daemon,
    };
    let plan = LaunchPlan {
        programs: programs.as_ref(),
        spec: &record.spec,
        limits,
        pins_cpus: context.cpu_allocator.is_some(),
        address: init.address,
        gateway: context.network.layout().gateway(),
        volumes: &mounted,
        root: &root,
        mode,
    };
    let kernel_mounts = kernel.prepare_launch(&context.kernels, &plan, &mut request)?;
    let fds = [&root, &program_dir, &etc, &stderr_log.0, &config, &hello]
        .into_iter()
        .chain(&volumes)
        .chain(&kernel_mounts);
    let fds: Vec<BorrowedFd<'_>> = fds.map(|fd| fd.as_fd()).collect();
    context.pin_cpus(kernel, init.pid, &init.cgroup, limits.cpus);
    if let Some(allocator) = &context.cpu_allocator
        && kernel.properties().colocates_threads
    {
        colocation::prepare_boot(allocator, init.pid, &init.cgroup, limits.cpus);
    }
    kernel.prioritize_daemon(init.pid);
    init.start_sandbox(&request, &fds).map_err(|error| match error {
        InitError::Image(reason) => RuntimeError::Spec(reason),
        InitError::Host(reason) => RuntimeError::Host(reason),
    })?;
    timings.exec_us = micros(step);
    Ok((kernel, programs, stderr_log))
}

fn register_run(
    sandbox: &Sandbox,
    init: ParkedInit,
    kernel: Kernel,
    programs: Option<BinaryVersions>,
    stderr_log: StderrLog,
) -> Result<Arc<Live>, RuntimeError> {
    let started_at = process_started_at(init.pid).unwrap_or_default();
    let run = Run {
        slot: init.slot,
        pid: init.pid,
        started_at,
        boot_id: BootId::current().ok(),
        kernel,
        own_network_stack: kernel.has_own_network_stack(programs.as_ref()),
        is_guest_paused: false,
    };
    let ParkedInit { pidfd, cgroup, network_namespace, .. } = init;
    let live = Live::new(run, pidfd, cgroup, network_namespace, Some(stderr_log))
        .map_err(host("watch a sandbox"))?;
    let live = Arc::new(live);
    let recorded = sandbox.record_start(live.clone(), programs);
    if let Err(error) = recorded {
        // Without a record, a later runner could not adopt the sandbox, so kill it. Its watcher releases the
        // resources.
        live.signal(rustix::process::Signal::KILL);
        tracing::error!(%error, "cannot record that a sandbox is running");
    }
    Ok(live)
}

/// The daemon's environment. User processes get it too, except the variables that only the daemon uses.
fn environment(image: &Image, limits: &Limits) -> Vec<String> {
    let mut env = image.config.env.clone();
    let limit_vars = machine_files::variables(limits.cpus, limits.memory_bytes);
    for variable in limit_vars.into_iter().chain([DEFAULT_PATH.to_owned()]) {
        let name = variable.split_inclusive('=').next().expect("the variable is not empty");
        if !env.iter().any(|existing| existing.starts_with(name)) {
            env.push(variable);
        }
    }
    env
}
