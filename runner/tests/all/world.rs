//! The harness for runner tests. It identifies sandboxes by small numbers, manages their assignments and
//! waits for reports.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Phase, Resources, SandboxSpec};
use atoll_images::{EngineImages, ImageSource};
use atoll_reconciler::{
    Assignment, CaptureRequest, Origin, Report, ReportKind, Runner, RunnerConfig, RunnerHandle,
};
use atoll_runtime::{CommittedImage, Incarnation, LayerFormat, Runtime, RuntimeError};
use bytes::Bytes;
use tokio::sync::mpsc;

/// Upper bound on any wait. A test that reaches it fails.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Harness {
    pub runner: RunnerHandle,
    pub assignments: BTreeMap<u8, Assignment>,
    pub reports: mpsc::Receiver<Report>,
}

pub fn sandbox(number: u8) -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14])
}

pub fn incarnation(number: u8, generation: u64) -> Incarnation {
    Incarnation { sandbox_id: sandbox(number), generation: Generation(generation) }
}

pub fn spec(image: &str) -> RunnerSpec {
    let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
    RunnerSpec {
        snapshot: "test".into(),
        dir_redirects: true,
        ..RunnerSpec::from(SandboxSpec::new(image, "root", resources))
    }
}

impl Harness {
    pub async fn start(config: RunnerConfig, runtime: Arc<dyn Runtime>) -> Result<Harness, RuntimeError> {
        Harness::start_with(config, runtime, Arc::new(EngineImages::default())).await
    }

    pub async fn start_with(
        config: RunnerConfig,
        runtime: Arc<dyn Runtime>,
        images: Arc<dyn ImageSource>,
    ) -> Result<Harness, RuntimeError> {
        let (sender, reports) = mpsc::channel(1024);
        let runner = Runner::start(config, runtime, images, sender).await?;
        if tokio::time::timeout(TIMEOUT, runner.wait_until_scanned()).await.is_err() {
            panic!("the initial scan timed out: {:?}", runner.status().unready_reason());
        }
        Ok(Harness { runner, assignments: BTreeMap::new(), reports })
    }

    /// Assigns a new sandbox with generation 1.
    pub fn place(&mut self, number: u8, spec: RunnerSpec) {
        self.place_as(number, 1, spec, Desired::Running, Phase::Pending);
    }

    pub fn place_as(
        &mut self,
        number: u8,
        generation: u64,
        spec: RunnerSpec,
        desired: Desired,
        phase: Phase,
    ) {
        let assignment = Assignment {
            sandbox_id: sandbox(number),
            generation: Generation(generation),
            spec: Arc::new(spec),
            desired,
            desired_version: 1,
            phase,
            created_at_version: 1,
            capture: None,
            checkpoint: None,
            resizing: false,
            memory: None,
            is_evicted: false,
            is_fence_exempt: false,
            origin: Origin::Requested,
        };
        self.assignments.insert(number, assignment);
        self.sync();
    }

    pub fn set_desired(&mut self, number: u8, desired: Desired) {
        let assignment = self.assignments.get_mut(&number).unwrap();
        assignment.desired = desired;
        assignment.desired_version += 1;
        self.sync();
    }

    pub fn sync(&self) {
        self.runner.set_assignments(Vec::from_iter(self.assignments.values().cloned().map(Arc::new)));
    }

    /// Applies reports as the node would, until a report for the sandbox's latest desired state matches
    /// `expected`.
    pub async fn until(&mut self, number: u8, expected: impl Fn(&ReportKind) -> bool) -> ReportKind {
        let runner = self.runner.clone();
        let waiting = async {
            loop {
                let report = self.reports.recv().await.expect("the runner runs");
                let version = self.record(&report);
                let newest = version == Some(report.desired_version) && report.sandbox_id == sandbox(number);
                if newest && expected(&report.kind) {
                    return report.kind;
                }
            }
        };
        let waited = tokio::time::timeout(TIMEOUT, waiting).await;
        let phase = self.assignments.get(&number).map(|assignment| assignment.phase.clone());
        waited.unwrap_or_else(|_| {
            panic!("timed out waiting for sandbox {number}: {phase:?}, {:?}", runner.status())
        })
    }

    /// Applies reports until each of the sandboxes 1 to `count` has matched `expected`.
    pub async fn until_all(&mut self, count: u8, expected: impl Fn(&ReportKind) -> bool) {
        let mut waiting: std::collections::BTreeSet<u8> = (1..=count).collect();
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while !waiting.is_empty() {
            let report = tokio::time::timeout_at(deadline, self.reports.recv()).await;
            let report = report
                .unwrap_or_else(|_| {
                    let phases: Vec<_> = waiting
                        .iter()
                        .map(|number| self.assignments.get(number).map(|assignment| &assignment.phase))
                        .collect();
                    panic!("timed out waiting for sandboxes {waiting:?}: {phases:?}")
                })
                .expect("the runner runs");
            let version = self.record(&report);
            if version == Some(report.desired_version) && expected(&report.kind) {
                waiting.retain(|number| sandbox(*number) != report.sandbox_id);
            }
        }
    }

    pub async fn until_running(&mut self, number: u8) {
        self.until(number, |kind| *kind == ReportKind::Phase(Phase::Running)).await;
    }

    pub async fn until_stopped(&mut self, number: u8) {
        self.until(number, |kind| *kind == ReportKind::Phase(Phase::Stopped)).await;
    }

    pub async fn until_failed(&mut self, number: u8) -> String {
        match self.until(number, |kind| matches!(kind, ReportKind::Phase(Phase::Failed { .. }))).await {
            ReportKind::Phase(Phase::Failed { reason }) => reason,
            other => unreachable!("{other:?}"),
        }
    }

    /// Waits until the sandbox is running, or returns its failure reason.
    pub async fn until_running_or_failed(&mut self, number: u8) -> Result<(), String> {
        let settled =
            |kind: &ReportKind| matches!(kind, ReportKind::Phase(Phase::Running | Phase::Failed { .. }));
        match self.until(number, settled).await {
            ReportKind::Phase(Phase::Failed { reason }) => Err(reason),
            _ => Ok(()),
        }
    }

    pub async fn until_deleted(&mut self, number: u8) {
        self.until(number, |kind| *kind == ReportKind::Deleted).await;
        self.assignments.remove(&number);
        self.sync();
    }

    pub fn request_capture(&mut self, number: u8, capture: u64) {
        let request = CaptureRequest {
            number: capture,
            name: "atoll.internal/o/s".into(),
            with_memory: false,
            last: None,
            restore_point_ms: 0,
            format: LayerFormat::Patches,
        };
        self.assignments.get_mut(&number).unwrap().capture = Some(request);
        self.sync();
    }

    pub async fn until_captured(&mut self, number: u8) -> Result<CommittedImage, String> {
        match self.until(number, |kind| matches!(kind, ReportKind::Captured { .. })).await {
            ReportKind::Captured { result, .. } => result.map(|captured| captured.disk),
            other => unreachable!("{other:?}"),
        }
    }

    fn record(&mut self, report: &Report) -> Option<u64> {
        let assignment = self
            .assignments
            .values_mut()
            .find(|a| a.sandbox_id == report.sandbox_id && a.generation == report.generation)?;
        let phase = match &report.kind {
            ReportKind::Phase(phase) => Some(phase.clone()),
            ReportKind::ColdStarted { .. } => Some(Phase::Running),
            ReportKind::OnlyFrozen { .. } => Some(Phase::Paused),
            _ => None,
        };
        if let Some(phase) = phase.filter(|_| assignment.desired_version == report.desired_version) {
            assignment.phase = phase;
        }
        let version = assignment.desired_version;
        self.sync();
        Some(version)
    }
}

/// Returns a number that is unique within this process.
pub fn next_number() -> u32 {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    NUMBER.fetch_add(1, Ordering::Relaxed)
}

/// A temporary directory that is removed on drop.
pub struct TestDir(PathBuf);

impl TestDir {
    pub fn new() -> TestDir {
        let number = next_number();
        // Keep the path short, because it holds Unix sockets.
        let path = std::env::temp_dir().join(format!("atoll-rt-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        TestDir(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn config(&self, daemon_binary: impl Into<Bytes>) -> RunnerConfig {
        RunnerConfig::new(self.0.join("data"), daemon_binary.into())
    }

    pub fn sandbox_dirs(&self) -> usize {
        std::fs::read_dir(self.0.join("data/sandboxes")).map_or(0, |entries| entries.count())
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Waits until `condition` holds. Panics after [`TIMEOUT`].
pub async fn eventually(description: &str, condition: impl AsyncFnMut() -> bool) {
    atoll_wait::eventually(TIMEOUT, description, condition).await;
}
