//! Executes one RUN in a temporary sandbox:
//!
//! ```text
//! provide ─▶ create ─▶ start ─hello─▶ run ─exit 0─▶ stop ─▶ commit ─▶ remove
//!    └──────────┴────────┴─────────────┴──any failure, cancel──┴─────▶ remove
//! ```
//!
//! `create`, `start` and `stop` are never cancelled midway, because that could leak resources in the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::channel::RunProgram;
use atoll_api::egress::{EgressPolicy, HTTP_PORTS, Ruleset};
use atoll_api::ids::OrganizationId;
use atoll_api::isolation::Isolation;
use atoll_api::runner::{Interception, RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use atoll_images::build::{BuildError, Network, RunOutput, RunStep};
use atoll_images::store::Store;
use atoll_runtime::{
    Compression, Digest, Image, ImageConfig, Incarnation, Layer, MountDir, Runtime, RuntimeError, blocking,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::exec::run_program;
use crate::dialing::dial_target;
use crate::mount::{Mounts, Secret};
use crate::operations::{STOP_GRACE_MS, import_image, launch};
use crate::reconcile::{OperationError, describe_exit};

const MAX_CREATE_ATTEMPTS: u32 = 3;
/// The sandbox is restarted if its daemon's hello times out, as for ordinary sandboxes.
const MAX_LAUNCH_ATTEMPTS: u32 = 3;
const SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(1);
const DIAL_DEADLINE: Duration = Duration::from_secs(10);
/// How long to wait for a sandbox's exit code after its connection broke.
const EXIT_NOTICE_DEADLINE: Duration = Duration::from_secs(5);
const MAX_REMOVE_ATTEMPTS: u32 = 5;
const REMOVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout per removal attempt.
const REMOVE_DEADLINE: Duration = Duration::from_secs(60);
/// The exit code with which shells report SIGKILL.
const KILLED: i64 = 137;

/// State shared by all build steps on a node.
pub(super) struct StepContext {
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) store: Store,
    pub(super) mounts: Mounts,
    pub(super) resources: Resources,
    running: Mutex<BTreeSet<Incarnation>>,
    /// The rules that the egress proxy applies to each running step.
    pub(super) egress_rules: Mutex<BTreeMap<Incarnation, watch::Sender<Arc<Ruleset>>>>,
    /// Set when a removal failed, so that the next step retries it.
    needs_cleanup: AtomicBool,
    supports_layers: OnceCell<bool>,
}

/// One step. It cleans up its sandbox after it finishes or is cancelled.
pub(super) struct Step {
    pub(super) context: Arc<StepContext>,
    pub(super) image: Image,
    pub(super) run: RunStep,
    pub(super) isolation: Isolation,
    pub(super) organization_id: Option<OrganizationId>,
    pub(super) policy: EgressPolicy,
    /// Closed when the program exits.
    pub(super) output: mpsc::Sender<Bytes>,
    pub(super) cancel: CancellationToken,
}

impl StepContext {
    pub(super) fn new(
        runtime: Arc<dyn Runtime>,
        store: Store,
        mounts: Mounts,
        resources: Resources,
    ) -> StepContext {
        StepContext {
            runtime,
            store,
            mounts,
            resources,
            running: Mutex::default(),
            egress_rules: Mutex::default(),
            needs_cleanup: AtomicBool::new(false),
            supports_layers: OnceCell::new(),
        }
    }

    /// Removes sandboxes left by an earlier process or a failed removal.
    pub(super) async fn clean_up(&self) -> Result<(), RuntimeError> {
        self.needs_cleanup.store(false, Ordering::SeqCst);
        let result = self.try_clean_up().await;
        if result.is_err() {
            self.needs_cleanup.store(true, Ordering::SeqCst);
        }
        result
    }

    async fn try_clean_up(&self) -> Result<(), RuntimeError> {
        // List before reading `running`, so that a running step is never mistaken for a leftover.
        let found = self.runtime.list().await?;
        let found: BTreeSet<Incarnation> = found
            .into_iter()
            .map(|found| found.incarnation)
            .filter(|incarnation| incarnation.is_build() && !incarnation.is_self_test())
            .collect();
        let mounts = self.mounts.clone();
        let mounted = blocking(move || mounts.list()).await?;
        let running = self.running.lock().clone();
        for incarnation in found.into_iter().chain(mounted).collect::<BTreeSet<_>>().difference(&running) {
            tracing::info!(sandbox_id = %incarnation.sandbox_id, "cleaning up after a build step");
            self.remove(*incarnation).await?;
        }
        Ok(())
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        tokio::time::timeout(REMOVE_DEADLINE, self.runtime.remove(incarnation))
            .await
            .map_err(|_| RuntimeError::TimedOut("removing a build's sandbox".into()))??;
        let mounts = self.mounts.clone();
        blocking(move || mounts.remove(incarnation)).await
    }

    async fn remove_with_retries(&self, incarnation: Incarnation) {
        for attempt in 1..=MAX_REMOVE_ATTEMPTS {
            match self.remove(incarnation).await {
                Ok(()) => break,
                Err(error) if attempt == MAX_REMOVE_ATTEMPTS => {
                    tracing::error!(sandbox_id = %incarnation.sandbox_id, %error, "cannot remove a build sandbox");
                    self.needs_cleanup.store(true, Ordering::SeqCst);
                }
                Err(error) => {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot remove a build sandbox; retrying");
                    tokio::time::sleep(REMOVE_RETRY_DELAY).await;
                }
            }
        }
        self.running.lock().remove(&incarnation);
    }

    /// Returns whether the runtime can import layers. A runtime that cannot import reports no missing blobs,
    /// even for a nonexistent image.
    async fn supports_layers(&self) -> Result<bool, RuntimeError> {
        let probe = async || {
            let mut random = [0; 32];
            rand::RngCore::fill_bytes(&mut rand::rng(), &mut random);
            let digest = Digest::new(random);
            let layer =
                Layer { diff_id: digest, blob: digest, blob_bytes: 1, compression: Compression::None };
            let image = Image {
                reference: "nobody's".into(),
                id: Some(digest),
                layers: vec![layer],
                config: ImageConfig::default(),
            };
            Ok(!self.runtime.missing_blobs(&image).await?.is_empty())
        };
        self.supports_layers.get_or_try_init(probe).await.copied()
    }
}

impl Step {
    pub(super) async fn run(self) -> Result<RunOutput, BuildError> {
        if self.context.needs_cleanup.load(Ordering::SeqCst)
            && let Err(error) = self.context.clean_up().await
        {
            tracing::warn!(%error, "cannot clean up after earlier build steps");
        }
        let mut random = [0; 14];
        rand::RngCore::fill_bytes(&mut rand::rng(), &mut random);
        let incarnation = Incarnation::for_build(random);
        let context = self.context.clone();
        context.running.lock().insert(incarnation);
        let result = self.run_in(incarnation).await;
        context.egress_rules.lock().remove(&incarnation);
        context.remove_with_retries(incarnation).await;
        result
    }

    async fn run_in(self, incarnation: Incarnation) -> Result<RunOutput, BuildError> {
        let Step { context, image, run, isolation, organization_id, policy, output, cancel } = self;
        let runtime = &*context.runtime;
        if !cancellable(&cancel, async { Ok(context.supports_layers().await?) }).await? {
            return Err(BuildError::Host(
                "this node's runtime cannot run commands of a Dockerfile: set runtime.kind to embedded"
                    .into(),
            ));
        }

        let spec = Arc::new(spec(&image, &run, isolation, organization_id, policy, context.resources));
        let rules = Ruleset::new(&spec.egress).map_err(|error| BuildError::Host(error.to_string()))?;
        context.egress_rules.lock().insert(incarnation, watch::Sender::new(Arc::new(rules)));
        create(&context, incarnation, &spec, &image, &cancel).await?;
        let secret = start(&context, incarnation, spec, &output, &cancel).await?;
        let exit_code = cancellable(&cancel, execute(&context, incarnation, &secret, run, &output)).await?;
        if exit_code == KILLED {
            let limit = context.resources.memory_gib;
            let message = format!("(killed; a step may use {limit} GiB of memory)\n");
            // Fails if the build was cancelled and the receiver is gone.
            let _ = output.send(message.into()).await;
        }
        drop(output);
        if exit_code != 0 {
            return Ok(RunOutput { exit_code, layer: None });
        }
        runtime.stop(incarnation, STOP_GRACE_MS).await?;
        let layer = cancellable(&cancel, commit(&context, incarnation)).await?;
        Ok(RunOutput { exit_code, layer: Some(layer) })
    }
}

/// Imports the image and creates the sandbox. Until the sandbox claims its layers, the runtime can remove one whose blob
/// an earlier build has discarded, so each attempt imports the image again.
async fn create(
    context: &StepContext,
    incarnation: Incarnation,
    spec: &RunnerSpec,
    image: &Image,
    cancel: &CancellationToken,
) -> Result<(), BuildError> {
    let (runtime, mounts) = (&*context.runtime, context.mounts.clone());
    let mount_dir = blocking(move || MountDir::open(&mounts.prepare(incarnation)?)).await?;
    let mut attempts = 1;
    loop {
        cancellable(cancel, async { Ok(import_image(runtime, &context.store, image).await?) }).await?;
        match runtime.create(incarnation, spec, image, &[], &mount_dir).await {
            Err(RuntimeError::Host(reason)) if attempts < MAX_CREATE_ATTEMPTS => {
                attempts += 1;
                tracing::warn!(sandbox_id = %incarnation.sandbox_id, reason, "cannot create the build sandbox; retrying");
            }
            result => return Ok(result?),
        }
    }
}

async fn start(
    context: &StepContext,
    incarnation: Incarnation,
    spec: Arc<RunnerSpec>,
    output: &mpsc::Sender<Bytes>,
    cancel: &CancellationToken,
) -> Result<Secret, BuildError> {
    let (mut attempts, mut has_waited) = (1, false);
    loop {
        if cancel.is_cancelled() {
            return Err(BuildError::Cancelled);
        }
        match launch(&*context.runtime, &context.mounts, incarnation, spec.clone()).await {
            Ok(secret) => return Ok(secret),
            // The build's deadline limits the wait.
            Err(OperationError::Shortage(reason)) => {
                if !std::mem::replace(&mut has_waited, true) {
                    let _ = output.send(format!(" ---> Waiting, because {reason}\n").into()).await;
                }
                cancel.run_until_cancelled(tokio::time::sleep(SHORTAGE_RETRY_DELAY)).await;
            }
            Err(OperationError::Transient(reason)) if attempts < MAX_LAUNCH_ATTEMPTS => {
                attempts += 1;
                tracing::warn!(sandbox_id = %incarnation.sandbox_id, reason, "restarting the build sandbox");
                context.runtime.stop(incarnation, 0).await?;
            }
            Err(
                OperationError::Transient(reason)
                | OperationError::Permanent(reason)
                | OperationError::OutOfMemory(reason)
                | OperationError::Unreadable(reason),
            ) => {
                return Err(BuildError::Host(format!("the step's sandbox did not start: {reason}")));
            }
            // Build steps are exempt from the lease.
            Err(
                OperationError::Vanished
                | OperationError::ImageMissing
                | OperationError::LeaseExpired
                | OperationError::DaemonStarved
                | OperationError::MemoryLost(_)
                | OperationError::MemoryKept(_)
                | OperationError::Cancelled,
            ) => {
                return Err(BuildError::Host("the step's sandbox has vanished; build again".into()));
            }
        }
    }
}

async fn execute(
    context: &StepContext,
    incarnation: Incarnation,
    secret: &Secret,
    run: RunStep,
    output: &mpsc::Sender<Bytes>,
) -> Result<i64, BuildError> {
    let runtime = &*context.runtime;
    let dialled = dial_target(runtime, incarnation, Target::Daemon, secret);
    let stream = match tokio::time::timeout(DIAL_DEADLINE, dialled).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(BuildError::Host(format!("reach the step's sandbox: {error}"))),
        Err(_) => return Err(BuildError::Host("connecting to the step's sandbox timed out".into())),
    };
    let RunStep { argv, env, user, work_dir, network: _, mounts: _ } = run;
    match run_program(stream, RunProgram { argv, env, user, work_dir }, output).await {
        Ok(exit_code) => Ok(exit_code),
        Err(error) => {
            let result = tokio::time::timeout(EXIT_NOTICE_DEADLINE, runtime.wait(incarnation)).await;
            Err(BuildError::Host(match result {
                Ok(Ok(exit)) => format!("in the middle of the step {}", describe_exit(&exit)),
                _ => format!("lost the connection to the step's sandbox: {error}"),
            }))
        }
    }
}

async fn commit(context: &StepContext, incarnation: Incarnation) -> Result<Layer, BuildError> {
    let tar = context.runtime.commit(incarnation).await?;
    let mut writer = context.store.writer().map_err(RuntimeError::from)?;
    writer.copy_from(tar).await.map_err(RuntimeError::from)?;
    Ok(context.store.finish_layer(writer).await.map_err(RuntimeError::from)?)
}

async fn cancellable<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T, BuildError>>,
) -> Result<T, BuildError> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(BuildError::Cancelled),
        done = work => done,
    }
}

fn spec(
    image: &Image,
    run: &RunStep,
    isolation: Isolation,
    organization_id: Option<OrganizationId>,
    policy: EgressPolicy,
    resources: Resources,
) -> RunnerSpec {
    RunnerSpec {
        snapshot: "build".to_owned(),
        image: image.reference.as_str().into(),
        // The daemon's user. The step's user is sent with its program.
        user: "root".to_owned(),
        env: BTreeMap::new(),
        entrypoint: Vec::new(),
        resources,
        egress: RunnerEgress {
            block_all: run.network == Network::Blocked,
            interception: policy
                .needs_interception()
                .then(|| Interception { ports: HTTP_PORTS.to_vec(), authority_pem: String::new() }),
            organization_policy: policy.non_empty(),
            ..RunnerEgress::default()
        },
        allow_sudo: true,
        link: None,
        kind: Default::default(),
        secrets: Default::default(),
        buckets: Default::default(),
        volume_versions: Vec::new(),
        isolation,
        docker: false,
        services: Default::default(),
        dir_redirects: true,
        organization_id,
    }
}

#[cfg(test)]
mod tests {
    use atoll_images::store::StoreConfig;
    use atoll_runtime::fake::{FakeCall, FakeRuntime, Fault};

    use super::*;

    fn step_context(dir: &tempfile::TempDir, runtime: &FakeRuntime) -> StepContext {
        let store =
            Store::open(StoreConfig { dir: dir.path().join("store"), ..StoreConfig::default() }).unwrap();
        let mounts = Mounts::open(&dir.path().join("steps"), &Bytes::from_static(b"daemon")).unwrap();
        let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
        StepContext::new(Arc::new(runtime.clone()), store, mounts, resources)
    }

    #[tokio::test]
    async fn cleanup_keeps_the_sandbox_of_a_self_test() {
        let (dir, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
        let (step, tested) = (Incarnation::for_build([1; 14]), Incarnation::for_self_test([1; 14]));
        for incarnation in [step, tested] {
            runtime.insert_stopped(incarnation, crate::probe::spec("image"));
        }
        let context = step_context(&dir, &runtime);
        context.mounts.prepare(step).unwrap();

        context.clean_up().await.unwrap();

        assert_eq!(runtime.existing(), [tested]);
    }

    #[tokio::test]
    async fn step_imports_its_image_again_after_a_host_error() {
        let image =
            Image { reference: "step".into(), id: None, layers: Vec::new(), config: ImageConfig::default() };
        for (error, attempts) in [
            (RuntimeError::Host("a layer is missing".into()), 3),
            (RuntimeError::Spec("the image is invalid".into()), 1),
        ] {
            let (dir, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
            runtime.set_fault(FakeCall::Create, Some(Fault::Error(error)));
            let (context, spec) = (step_context(&dir, &runtime), crate::probe::spec("image"));

            let created =
                create(&context, Incarnation::for_build([1; 14]), &spec, &image, &CancellationToken::new())
                    .await;

            assert!(created.is_err());
            assert_eq!(
                [FakeCall::MissingBlobs, FakeCall::Create].map(|call| runtime.calls(call)),
                [attempts; 2]
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn step_waits_for_a_slot_until_it_is_cancelled() {
        let (dir, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
        runtime
            .set_fault(FakeCall::Start, Some(Fault::Error(RuntimeError::NoSlot("no slot is free".into()))));
        let (context, incarnation) = (step_context(&dir, &runtime), Incarnation::for_build([1; 14]));
        context.mounts.prepare(incarnation).unwrap();
        let spec = Arc::new(crate::probe::spec("image"));
        let ((output, mut log), cancel) = (mpsc::channel(1), CancellationToken::new());
        let mut started = std::pin::pin!(start(&context, incarnation, spec, &output, &cancel));

        let waited =
            tokio::time::timeout(10 * MAX_LAUNCH_ATTEMPTS * SHORTAGE_RETRY_DELAY, &mut started).await;
        assert!(waited.is_err());
        assert_eq!(log.recv().await.unwrap(), " ---> Waiting, because no slot is free\n");
        cancel.cancel();
        assert_eq!(started.await.err(), Some(BuildError::Cancelled));
    }
}
