//! Executes one RUN in a temporary sandbox:
//!
//! ```text
//! provide ─▶ create ─▶ start ─hello─▶ run ─exit 0─▶ stop ─▶ commit ─▶ remove
//!    └──────────┴────────┴─────────────┴──any failure, cancel──┴─────▶ remove
//! ```
//!
//! `create`, `start` and `stop` are never cancelled midway, because that could leak resources in the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::channel::RunProgram;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Egress, Resources, SandboxSpec};
use atoll_images::build::{BuildError, Network, Ran, RunStep};
use atoll_images::store::Store;
use atoll_runtime::{
    Compression, Digest, Image, ImageConfig, Incarnation, Layer, MountDir, Runtime, RuntimeError, blocking,
};
use bytes::Bytes;
use tokio::sync::{OnceCell, mpsc};
use tokio_util::sync::CancellationToken;

use super::exec::run_program;
use crate::dialing::dial_target;
use crate::mount::{Mounts, Secret};
use crate::operations::{STOP_GRACE_MS, launch, provide};
use crate::reconcile::{OperationError, describe_exit};

/// The sandbox is restarted if its daemon's hello times out, as for ordinary sandboxes.
const LAUNCH_TRIES: u32 = 3;
const DIAL_DEADLINE: Duration = Duration::from_secs(10);
/// How long to wait for a sandbox's exit code after its connection broke.
const EXIT_NOTICE_DEADLINE: Duration = Duration::from_secs(5);
const REMOVE_TRIES: u32 = 5;
const REMOVE_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Timeout per removal attempt.
const REMOVE_DEADLINE: Duration = Duration::from_secs(60);
/// The exit code with which shells report SIGKILL.
const KILLED: i64 = 137;

/// State shared by all build steps on a node.
pub(super) struct Steps {
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) store: Store,
    pub(super) mounts: Mounts,
    pub(super) resources: Resources,
    running: Mutex<BTreeSet<Incarnation>>,
    /// Set when a removal failed, so that the next step retries it.
    untidy: AtomicBool,
    takes_layers: OnceCell<bool>,
}

/// One step. It cleans up its sandbox after it finishes or is cancelled.
pub(super) struct Step {
    pub(super) steps: Arc<Steps>,
    pub(super) image: Image,
    pub(super) run: RunStep,
    pub(super) isolation: Isolation,
    /// Closed when the program exits.
    pub(super) output: mpsc::Sender<Bytes>,
    pub(super) cancel: CancellationToken,
}

impl Steps {
    pub(super) fn new(
        runtime: Arc<dyn Runtime>,
        store: Store,
        mounts: Mounts,
        resources: Resources,
    ) -> Steps {
        Steps {
            runtime,
            store,
            mounts,
            resources,
            running: Mutex::default(),
            untidy: AtomicBool::new(false),
            takes_layers: OnceCell::new(),
        }
    }

    /// Removes sandboxes left by an earlier process or a failed removal.
    pub(super) async fn tidy(&self) -> Result<(), RuntimeError> {
        self.untidy.store(false, Ordering::SeqCst);
        let tidied = self.try_tidy().await;
        if tidied.is_err() {
            self.untidy.store(true, Ordering::SeqCst);
        }
        tidied
    }

    async fn try_tidy(&self) -> Result<(), RuntimeError> {
        // List before reading `running`, so that a running step is never mistaken for a leftover.
        let found = self.runtime.list().await?;
        let found: BTreeSet<Incarnation> =
            found.into_iter().map(|found| found.incarnation).filter(Incarnation::is_of_build).collect();
        let mounts = self.mounts.clone();
        let mounted = blocking(move || mounts.list()).await?;
        let running = self.running().clone();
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

    async fn remove_for_certain(&self, incarnation: Incarnation) {
        for attempt in 1..=REMOVE_TRIES {
            match self.remove(incarnation).await {
                Ok(()) => break,
                Err(error) if attempt == REMOVE_TRIES => {
                    tracing::error!(sandbox_id = %incarnation.sandbox_id, %error, "cannot remove a build sandbox");
                    self.untidy.store(true, Ordering::SeqCst);
                }
                Err(error) => {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot remove a build sandbox; retrying");
                    tokio::time::sleep(REMOVE_AGAIN_AFTER).await;
                }
            }
        }
        self.running().remove(&incarnation);
    }

    /// Returns whether the runtime can import layers. A runtime that cannot import reports no missing blobs,
    /// even for a nonexistent image.
    async fn takes_layers(&self) -> Result<bool, RuntimeError> {
        let ask = async || {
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
        self.takes_layers.get_or_try_init(ask).await.copied()
    }

    fn running(&self) -> MutexGuard<'_, BTreeSet<Incarnation>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Step {
    pub(super) async fn run(self) -> Result<Ran, BuildError> {
        if self.steps.untidy.load(Ordering::SeqCst)
            && let Err(error) = self.steps.tidy().await
        {
            tracing::warn!(%error, "cannot clean up after earlier build steps");
        }
        let mut random = [0; 14];
        rand::RngCore::fill_bytes(&mut rand::rng(), &mut random);
        let incarnation = Incarnation::of_build(random);
        let steps = self.steps.clone();
        steps.running().insert(incarnation);
        let ran = self.run_in(incarnation).await;
        steps.remove_for_certain(incarnation).await;
        ran
    }

    async fn run_in(self, incarnation: Incarnation) -> Result<Ran, BuildError> {
        let Step { steps, image, run, isolation, output, cancel } = self;
        let runtime = &*steps.runtime;
        unless(&cancel, async {
            if !steps.takes_layers().await? {
                return Err(BuildError::Host(
                    "this node's runtime cannot run commands of a Dockerfile: set runtime.kind to embedded"
                        .into(),
                ));
            }
            Ok(provide(runtime, &steps.store, &image).await?)
        })
        .await?;

        let spec = Arc::new(spec(&image, &run, isolation, steps.resources));
        let mounts = steps.mounts.clone();
        let mount_dir = blocking(move || MountDir::open(&mounts.prepare(incarnation)?)).await?;
        runtime.create(incarnation, &spec, &image, &mount_dir).await?;
        let secret = start(&steps, incarnation, spec, &cancel).await?;
        let exit_code = unless(&cancel, execute(&steps, incarnation, &secret, run, &output)).await?;
        if exit_code == KILLED {
            let limit = steps.resources.memory_gib;
            let words = format!("(killed; a step may use {limit} GiB of memory)\n");
            // Fails if the build was cancelled and the receiver is gone.
            let _ = output.send(words.into()).await;
        }
        drop(output);
        if exit_code != 0 {
            return Ok(Ran { exit_code, layer: None });
        }
        runtime.stop(incarnation, STOP_GRACE_MS).await?;
        let layer = unless(&cancel, commit(&steps, incarnation)).await?;
        Ok(Ran { exit_code, layer: Some(layer) })
    }
}

async fn start(
    steps: &Steps,
    incarnation: Incarnation,
    spec: Arc<SandboxSpec>,
    cancel: &CancellationToken,
) -> Result<Secret, BuildError> {
    let mut tries = 1;
    loop {
        if cancel.is_cancelled() {
            return Err(BuildError::Cancelled);
        }
        match launch(&*steps.runtime, &steps.mounts, incarnation, spec.clone()).await {
            Ok(secret) => return Ok(secret),
            Err(OperationError::Passing(reason)) if tries < LAUNCH_TRIES => {
                tries += 1;
                tracing::warn!(sandbox_id = %incarnation.sandbox_id, reason, "restarting the build sandbox");
                steps.runtime.stop(incarnation, 0).await?;
            }
            Err(
                OperationError::Passing(reason)
                | OperationError::Final(reason)
                | OperationError::Unreadable(reason),
            ) => {
                return Err(BuildError::Host(format!("the step's sandbox did not start: {reason}")));
            }
            // Build steps are exempt from the lease.
            Err(
                OperationError::Vanished
                | OperationError::ImageMissing
                | OperationError::Unleased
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
    steps: &Steps,
    incarnation: Incarnation,
    secret: &Secret,
    run: RunStep,
    output: &mpsc::Sender<Bytes>,
) -> Result<i64, BuildError> {
    let runtime = &*steps.runtime;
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
            let ended = tokio::time::timeout(EXIT_NOTICE_DEADLINE, runtime.wait(incarnation)).await;
            Err(BuildError::Host(match ended {
                Ok(Ok(exit)) => format!("in the middle of the step {}", describe_exit(&exit)),
                _ => format!("lost the connection to the step's sandbox: {error}"),
            }))
        }
    }
}

async fn commit(steps: &Steps, incarnation: Incarnation) -> Result<Layer, BuildError> {
    let tar = steps.runtime.commit(incarnation).await?;
    let mut writer = steps.store.writer().map_err(RuntimeError::from)?;
    writer.copy_from(tar).await.map_err(RuntimeError::from)?;
    Ok(steps.store.finish_layer(writer).await.map_err(RuntimeError::from)?)
}

async fn unless<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T, BuildError>>,
) -> Result<T, BuildError> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(BuildError::Cancelled),
        done = work => done,
    }
}

fn spec(image: &Image, run: &RunStep, isolation: Isolation, resources: Resources) -> SandboxSpec {
    SandboxSpec {
        snapshot: "build".to_owned(),
        image: image.reference.clone(),
        // The daemon's user. The step's user is sent with its program.
        user: "root".to_owned(),
        env: BTreeMap::new(),
        entrypoint: Vec::new(),
        resources,
        egress: Egress { block_all: run.network == Network::Blocked, ..Egress::default() },
        allow_sudo: true,
        link: None,
        volumes: Default::default(),
        secrets: Default::default(),
        buckets: Default::default(),
        isolation,
        docker: false,
    }
}
