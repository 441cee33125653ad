//! Starts a sandbox that exists, up to its daemon's first instruction.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use atoll_api::daemon::BINARY_PATH;
use atoll_api::ids::SandboxId;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{SandboxSpec, VolumeMount};

use super::Sandbox;
use super::live::Live;
use super::machine_files;
use super::node_files::{NodeFiles, write_etc};
use super::record::{Programs, Record, Run, process_started_at};
use super::stderr_log::LastWords;
use super::timings::StartTimings;
use crate::blocking::blocking;
use crate::boot_id::BootId;
use crate::embedded::context::Home;
use crate::embedded::gvisor::memory;
use crate::embedded::gvisor::{Beginning, Gvisor, Program};
use crate::embedded::isolation::cgroup::Limits;
use crate::embedded::runtime::host;
use crate::embedded::spawn::init::{CONFIG_FD, HELLO_FD};
use crate::embedded::spawn::messages::Become;
use crate::embedded::spawn::zygote_client::{BecomeError, ParkedInit};
use crate::embedded::storage::disk::fs_dir;
use crate::embedded::storage::{mounts, volumes};
use crate::image::Image;
use crate::runtime::{Incarnation, RuntimeError};

const GIB: u64 = 1 << 30;
/// Maximum size of `/dev/shm`. Browsers need more than Docker's 64 MiB. It counts against the sandbox's memory.
const SHM_BYTES: u64 = 256 << 20;
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The caller must hold the sandbox's verb lock, and watch what is returned.
pub(crate) async fn start(
    home: &Arc<Home>,
    sandbox: &Arc<Sandbox>,
    incarnation: Incarnation,
    volumes: Vec<Arc<Sandbox>>,
    beginning: Beginning,
) -> Result<Arc<Live>, RuntimeError> {
    let began = Instant::now();
    let init = home.pool.claim().await?;
    let claim_us = micros(began);
    // The rules must be in place before anything in the sandbox runs.
    let step = Instant::now();
    if let Err(error) = open_ways(home, &init, incarnation.sandbox_id, &sandbox.record().spec).await {
        home.pool.discard(init).await;
        return Err(error);
    }
    let egress_us = micros(step);
    let (blocking_home, blocking_sandbox) = (home.clone(), sandbox.clone());
    let settled = blocking(move || {
        let (home, sandbox) = (blocking_home, blocking_sandbox);
        let mut timings = StartTimings {
            create_us: sandbox.made_in_us,
            claim_us,
            egress_us,
            clone_us: init.timings.clone_us,
            cgroup_us: init.timings.cgroup_us,
            furnish_us: init.timings.furnish_us,
            network_us: init.timings.network_us,
            ..StartTimings::default()
        };
        let record = sandbox.record();
        let settled = settle(&home, &sandbox, incarnation, &record, &init, &volumes, beginning, &mut timings);
        let (programs, words) = match settled {
            Ok(settled) => settled,
            Err(error) => return Ok(Err((init, error))),
        };
        timings.total_us = micros(began);
        home.timings.note(timings);
        tracing::debug!(sandbox_id = %incarnation.sandbox_id, ?timings, "started");
        begun(&sandbox, init, programs, words).map(Ok)
    });
    match settled.await? {
        Ok(live) => Ok(live),
        Err((init, error)) => {
            home.pool.discard(init).await;
            Err(error)
        }
    }
}

/// Sets what the sandbox may reach, and which linked sandboxes may reach it.
async fn open_ways(
    home: &Home,
    init: &ParkedInit,
    sandbox_id: SandboxId,
    spec: &SandboxSpec,
) -> Result<(), RuntimeError> {
    let slot = init.slot;
    if spec.docker {
        let netns = init.network_namespace.try_clone().map_err(host("copy a descriptor"))?;
        home.network.lay_relay_cable(netns).await?;
    }
    home.network.set_egress(slot, &spec.egress).await?;
    home.network.enter(slot, sandbox_id, spec.link.as_ref())?;
    home.network.connect().await
}

/// Turns a parked init into a running daemon. Blocks for some milliseconds.
#[expect(clippy::too_many_arguments)]
fn settle(
    home: &Home,
    sandbox: &Sandbox,
    incarnation: Incarnation,
    record: &Record,
    init: &ParkedInit,
    volumes: &[Arc<Sandbox>],
    beginning: Beginning,
    timings: &mut StartTimings,
) -> Result<(Option<Programs>, LastWords), RuntimeError> {
    let step = Instant::now();
    let limits = limits(home, &record.spec);
    init.cgroup.limit(&limits).map_err(host("limit a sandbox"))?;
    timings.limit_us = micros(step);

    let step = Instant::now();
    home.disks.mount(&sandbox.dir).map_err(host("mount a sandbox's disk"))?;
    let hostname = incarnation.sandbox_id.to_string();
    let fs = fs_dir(&sandbox.dir);
    write_etc(&fs.join("etc"), &hostname, init.address, &home.nameservers())
        .and_then(|()| machine_files::write(&fs.join("etc"), &home.processors, &limits))
        .map_err(host("write a sandbox's /etc"))?;
    timings.disk_us = micros(step);

    let step = Instant::now();
    let layers = home.layers_of(&record.image)?;
    let user_namespace = init.user_namespace.as_fd();
    let root = home
        .mounter
        .root(&layers, &fs, user_namespace, init.root_id)
        .map_err(host("stack a sandbox's layers"))?;
    let etc = mounts::shifted(&fs.join("etc"), 0, user_namespace).map_err(host("mount a sandbox's /etc"))?;
    let (daemon, can_fork) = match (&record.programs, beginning) {
        (Some(programs), Beginning::Memory) => (&programs.daemon, programs.can_fork),
        _ => (&home.daemon, true),
    };
    let program_dir = mounts::read_only(&home.daemon_dir(daemon)).map_err(host("mount the daemon"))?;
    let buckets = &record.spec.buckets;
    let mounted = record.spec.volumes.mounted();
    for volume in volumes {
        home.disks.mount(&volume.dir).map_err(host("mount a volume's disk"))?;
    }
    let volumes: Vec<PathBuf> = volumes.iter().map(|volume| volume.dir.clone()).collect();
    let mut volumes = volumes::mounts(mounted, &volumes, &root, &record.spec.user, init.root_id)?;
    if !buckets.is_empty() {
        let owner = volumes::user_id(&root, &record.spec.user).map_err(host("find a sandbox's user"))?;
        for bucket in buckets {
            volumes.push(home.buckets.mount(bucket, owner, user_namespace)?);
        }
    }
    let mounted: Vec<VolumeMount> =
        mounted.iter().chain(buckets.iter().map(|bucket| &bucket.mount)).cloned().collect();
    timings.mount_us = micros(step);

    let step = Instant::now();
    let NodeFiles { config, hello } = match beginning {
        Beginning::Afresh => NodeFiles::open(&record.mount_dir)?,
        Beginning::Memory => memory::files(&sandbox.dir, user_namespace)?,
    };
    let kernel = own_kernel(home, &record.spec)?;
    let programs = match kernel {
        Some(gvisor) => {
            let release = gvisor.release().map_err(host("read gVisor's program"))?;
            Some(Programs { gvisor: release.id, daemon: daemon.clone(), can_fork })
        }
        None => None,
    };
    let words = LastWords::new().map_err(host("make a sandbox's log"))?;
    let passes_descriptors = kernel.is_none_or(Gvisor::passes_descriptors);
    let (config_fd, hello_fd) = if passes_descriptors { (CONFIG_FD, HELLO_FD) } else { (0, 1) };
    let mut wish = Become {
        hostname,
        env: environment(&record.image, &limits),
        program: BINARY_PATH.into(),
        arguments: [
            "atoll-daemon",
            "--config",
            &format!("fd:{config_fd}"),
            "--hello",
            &format!("fd:{hello_fd}"),
        ]
        .map(str::to_owned)
        .to_vec(),
        work_dir: record.image.config.work_dir.clone(),
        // New privileges are also forbidden if the image has no sudo that could use them.
        no_new_privileges: !record.spec.allow_sudo || !home.layers.has_sudo(&record.image)?,
        shared_memory_bytes: SHM_BYTES.min(memory_bytes(&record.spec) / 2),
        volumes: mounted.iter().map(|volume| volume.path.clone()).collect(),
        kernel: None,
    };
    let moved_in = kernel.map(|gvisor| {
        let program = Program {
            hostname: &wish.hostname,
            path: &wish.program,
            arguments: &wish.arguments,
            env: &std::mem::take(&mut wish.env),
            work_dir: wish.work_dir.as_deref(),
            no_new_privileges: wish.no_new_privileges,
            shared_memory_bytes: wish.shared_memory_bytes,
            volumes: &mounted,
            docker: record.spec.docker,
        };
        gvisor.kernel_for(&program, &root, beginning).map_err(host("start gVisor"))
    });
    let (kernel, runsc_dir) = moved_in.transpose()?.unzip();
    wish.kernel = kernel;
    let fds =
        [&root, &program_dir, &etc, &words.0, &config, &hello].into_iter().chain(&volumes).chain(&runsc_dir);
    let fds: Vec<BorrowedFd<'_>> = fds.map(|fd| fd.as_fd()).collect();
    init.become_sandbox(&wish, &fds).map_err(|error| match error {
        BecomeError::Image(reason) => RuntimeError::Spec(reason),
        BecomeError::Host(reason) => RuntimeError::Host(reason),
    })?;
    timings.exec_us = micros(step);
    Ok((programs, words))
}

/// `None`: the host's kernel will do.
pub(crate) fn own_kernel<'a>(home: &'a Home, spec: &SandboxSpec) -> Result<Option<&'a Gvisor>, RuntimeError> {
    match &home.gvisor {
        Some(gvisor) if gvisor.is_for_all() || spec.isolation == Isolation::Gvisor => Ok(Some(gvisor)),
        None if spec.isolation == Isolation::Gvisor => {
            Err(RuntimeError::Host("this node has no gVisor (`atoll doctor` says more)".into()))
        }
        _ => Ok(None),
    }
}

fn begun(
    sandbox: &Sandbox,
    init: ParkedInit,
    programs: Option<Programs>,
    words: LastWords,
) -> Result<Arc<Live>, RuntimeError> {
    let started_at = process_started_at(init.pid).unwrap_or_default();
    let run = Run {
        slot: init.slot,
        pid: init.pid,
        started_at,
        boot_id: BootId::current().ok(),
        own_kernel: programs.is_some(),
        own_network_stack: sandbox.record().spec.docker,
        holds_programs: false,
    };
    let ParkedInit { pidfd, cgroup, network_namespace, .. } = init;
    let live =
        Live::new(run, pidfd, cgroup, network_namespace, Some(words)).map_err(host("watch a sandbox"))?;
    let live = Arc::new(live);
    let noted = sandbox.has_begun(live.clone(), programs);
    if let Err(error) = noted {
        // No later process could adopt it. Its watcher releases what it holds.
        live.signal(rustix::process::Signal::KILL);
        tracing::error!(%error, "cannot note that a sandbox runs");
    }
    Ok(live)
}

pub(crate) fn limits(home: &Home, spec: &SandboxSpec) -> Limits {
    Limits {
        memory_bytes: memory_bytes(spec),
        // The node may promise more CPUs than the host has.
        cpus: spec.resources.cpu.clamp(1, home.cpus),
        pids: home.config.pids_max,
    }
}

fn memory_bytes(spec: &SandboxSpec) -> u64 {
    u64::from(spec.resources.memory_gib.max(1)) * GIB
}

/// The daemon's environment. User processes get it too, except the variables that only the daemon uses.
fn environment(image: &Image, limits: &Limits) -> Vec<String> {
    let mut env = image.config.env.clone();
    let ours = machine_files::variables(limits.cpus, limits.memory_bytes);
    for variable in ours.into_iter().chain([DEFAULT_PATH.to_owned()]) {
        let name = variable.split_inclusive('=').next().expect("has one");
        if !env.iter().any(|given| given.starts_with(name)) {
            env.push(variable);
        }
    }
    env
}

pub(crate) fn micros(began: Instant) -> u64 {
    u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX)
}
