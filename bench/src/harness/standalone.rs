//! Runs the embedded runtime in-process, so that it can be measured without a node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api::access::Target;
use atoll_api::ids::{Generation, NodeId, RegionOrdinal, SandboxId};
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Phase, Resources, SandboxSpec};
use atoll_images::store::{Store, StoreConfig};
use atoll_reconciler::{Assignment, Origin, ReportKind, Runner, RunnerConfig, RunnerHandle};
use atoll_runtime::ByteStream;
use atoll_runtime::embedded::network::NetworkConfig;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use bytes::Bytes;
use ipnet::Ipv4Net;
use tokio::sync::mpsc;

/// The subcommand that runs this binary as the runtime's zygote.
pub const ZYGOTE: &str = "zygote";

pub const CPU: u32 = 1;
pub const MEMORY_GIB: u32 = 1;
const DISK_GIB: u32 = 3;
/// Layer cache budget. Exceeds the size of the only image used.
const LAYERS_BYTES: u64 = 64 << 30;
const PIDS_MAX: u32 = 2048;
const SLOTS_MAX: u16 = 64;
/// Avoids the UID ranges of `atoll dev` and the runner's tests.
const FIRST_UID: u32 = 3 << 30;
const NETWORKS: [[u8; 4]; 2] = [[10, 126, 0, 0], [10, 126, 16, 0]];
const NETWORK_BITS: u8 = 20;
/// Allows for unpacking the image on the first start.
const REPORT_TIMEOUT: Duration = Duration::from_secs(120);
const REPORTS_MAX: usize = 64;

/// Configuration of a standalone runtime.
#[derive(Debug, Clone)]
pub struct StandaloneConfig {
    /// Path to the statically linked daemon binary.
    pub daemon: PathBuf,
    /// The OCI layout that contains `image`.
    pub seed: PathBuf,
    pub image: String,
    pub work_dir: PathBuf,
}

/// One runtime and its runner.
pub struct Standalone {
    pub runtime: Arc<EmbeddedRuntime>,
    runner: RunnerHandle,
    reports: mpsc::Receiver<atoll_reconciler::Report>,
    spec: Arc<RunnerSpec>,
    /// Declared last, so that it is deleted after everything in it is unmounted.
    _dir: tempfile::TempDir,
}

impl Standalone {
    /// Starts a runtime. Concurrent runtimes need distinct values of `index` (0 or 1).
    pub async fn start(options: &StandaloneConfig, index: u8, parked: usize) -> Result<Standalone> {
        let dir = tempfile::Builder::new().prefix("starts-").tempdir_in(&options.work_dir)?;
        let node_id = NodeId((u64::from(index) << 60) | (u64::from(std::process::id()) << 32));
        let daemon = std::fs::read(&options.daemon)
            .with_context(|| format!("read the daemon {}", options.daemon.display()))?;
        let daemon = Bytes::from(daemon);
        let range = Ipv4Net::new(NETWORKS[usize::from(index)].into(), NETWORK_BITS)?;
        let program = std::env::current_exe().context("find this program")?;
        let config = EmbeddedConfig {
            bucket_client: Vec::new(),
            bucket_networks: Vec::new(),
            cgroup_parent: None,
            node_id,
            state_dir: dir.path().join("state"),
            layers_dir: options.work_dir.join("layers"),
            gate: None,
            layers_budget_bytes: LAYERS_BYTES,
            idle_after: Duration::from_secs(60),
            zygote: vec![program.into_os_string(), ZYGOTE.into()],
            daemon_binary: daemon.clone(),
            uid_base: FIRST_UID + u32::from(index) * (u32::from(SLOTS_MAX) << 16),
            network: NetworkConfig { range, ..NetworkConfig::new(node_id) },
            slots_max: SLOTS_MAX,
            pids_max: PIDS_MAX,
            disk_bytes_per_s: None,
            user_namespaces: false,
            pin_cpus: true,
            attach_layers: false,
            parked,
            gvisor: None,
            vm: None,
        };
        let store = StoreConfig {
            dir: dir.path().join("store"),
            seeds: vec![options.seed.clone()],
            ..StoreConfig::default()
        };
        let store = Arc::new(Store::open(store).context("open the image store")?);
        let runtime = Arc::new(EmbeddedRuntime::open(config).context("open the embedded runtime")?);
        let (sender, reports) = mpsc::channel(REPORTS_MAX);
        let runner = RunnerConfig::new(dir.path().join("data"), daemon);
        let runner = Runner::start(runner, runtime.clone(), store, sender).await?;
        runner.wait_until_scanned().await;
        let resources = Resources { cpu: CPU, memory_gib: MEMORY_GIB, disk_gib: DISK_GIB };
        let spec = RunnerSpec {
            env: [("ATOLL_BENCH".to_owned(), "yes".to_owned())].into(),
            dir_redirects: true,
            ..RunnerSpec::from(SandboxSpec::new(&options.image, "daytona", resources))
        };
        Ok(Standalone { runtime, runner, reports, spec: Arc::new(spec), _dir: dir })
    }

    /// Starts a sandbox and waits for its daemon's handshake.
    pub async fn start_sandbox(&mut self, number: usize) -> Result<Assignment> {
        let mut random = [0; 14];
        random[..8].copy_from_slice(&u64::try_from(number)?.to_be_bytes());
        let mut sandbox = Assignment {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).context("0 is a valid region ordinal")?, random),
            generation: Generation(1),
            spec: self.spec.clone(),
            desired: Desired::Running,
            desired_version: 1,
            phase: Phase::Pending,
            created_at_version: 1,
            capture: None,
            checkpoint: None,
            resizing: false,
            memory: None,
            is_fence_exempt: false,
            origin: Origin::Requested,
        };
        self.runner.set_assignments(vec![Arc::new(sandbox.clone())]);
        self.wait_for_report(&sandbox, |kind| match kind {
            ReportKind::Phase(Phase::Failed { reason }) => {
                Some(Err(anyhow::anyhow!("the sandbox failed: {reason}")))
            }
            kind => (*kind == ReportKind::Phase(Phase::Running)).then_some(Ok(())),
        })
        .await?;
        sandbox.phase = Phase::Running;
        Ok(sandbox)
    }

    /// Deletes the sandbox and waits for cleanup to finish.
    pub async fn delete_sandbox(&mut self, mut sandbox: Assignment) -> Result<()> {
        sandbox.desired = Desired::Deleted;
        sandbox.desired_version += 1;
        self.runner.set_assignments(vec![Arc::new(sandbox.clone())]);
        self.wait_for_report(&sandbox, |kind| (*kind == ReportKind::Deleted).then_some(Ok(()))).await?;
        self.runner.set_assignments(Vec::new());
        Ok(())
    }

    /// Connects to the sandbox's daemon the way a node would.
    pub async fn dial(&self, sandbox: &Assignment) -> Result<ByteStream> {
        Ok(self.runner.dial(sandbox.sandbox_id, sandbox.generation, Target::Daemon).await?)
    }

    async fn wait_for_report(
        &mut self,
        assignment: &Assignment,
        check: impl Fn(&ReportKind) -> Option<Result<()>>,
    ) -> Result<()> {
        let result = async {
            while let Some(report) = self.reports.recv().await {
                let is_match = report.sandbox_id == assignment.sandbox_id
                    && report.desired_version == assignment.desired_version;
                if let Some(result) = is_match.then(|| check(&report.kind)).flatten() {
                    return result;
                }
            }
            anyhow::bail!("the runner exited")
        };
        tokio::time::timeout(REPORT_TIMEOUT, result).await.context("timed out waiting for a runner report")?
    }

    pub async fn shutdown(self) -> Result<()> {
        self.runner.destroy_all().await.context("clean up the runtime")
    }
}
