//! Executes individual sandbox operations. All decisions are made by the reconciler core.

mod chain;
mod disk;
pub(crate) mod rendezvous;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::daemon::{Identity, Unresponsive};
use atoll_api::ids::ImageRef;
use atoll_api::runner::RunnerSpec;
use atoll_daemon_client::Request;
use atoll_images::ImageSource;
use atoll_runtime::{
    CommittedImage, Exit, Image, Incarnation, MountDir, Runtime, RuntimeError, SuspendCause, Unsupported,
    blocking,
};

use self::chain::Chains;
use crate::breaker::Breaker;
use crate::dialing::{DialTargets, dial_target};
use crate::durations::OperationMetrics;
use crate::handle::RunnerDialError;
use crate::identity::{DaemonResponse, LIMITS, rotate_secret, send_identity};
use crate::liveness::{until_stalled, until_starved};
use crate::memory_image;
use crate::memory_image::MemoryFormat;
use crate::mount::{Mounts, Secret};
use crate::parent_spans::ParentSpans;
use crate::reconcile::{
    ADOPT_DEADLINE, CHANGE_DEADLINE, Ended, LAUNCH_DEADLINE, Operation, OperationError, SLOW_BOOT_DEADLINE,
    describe_exit,
};

/// The grace period between SIGTERM and SIGKILL.
pub const STOP_GRACE_MS: u64 = 5_000;
/// A daemon normally sends its hello within milliseconds. If it is idle instead, it may have been started by a
/// node process that has since been killed, and have a stale socket and secret. The sandbox is then restarted.
const HELLO_DEADLINE: Duration = Duration::from_secs(10);
/// An image that is not found within this time is fetched by a separate, long-running operation.
const IMAGE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts to restore memory from another node. After that, the sandbox cold-starts rather than waiting
/// forever.
const MAX_RESTORE_ATTEMPTS: u32 = 3;
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Retry interval when the runtime cannot determine whether a sandbox is still running.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Operations {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) dial_targets: Arc<DialTargets>,
    images: Arc<dyn ImageSource>,
    mounts: Mounts,
    pub(crate) chains: Chains,
    dial_deadline: Duration,
    pub(crate) metrics: OperationMetrics,
    pub(crate) breaker: Breaker,
    pub(crate) parent_spans: ParentSpans,
}

impl Operations {
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        images: Arc<dyn ImageSource>,
        mounts: Mounts,
        dial_targets: Arc<DialTargets>,
        dial_deadline: Duration,
    ) -> Operations {
        let (chains, metrics, breaker, parent_spans) = Default::default();
        Operations {
            runtime,
            images,
            mounts,
            chains,
            dial_targets,
            dial_deadline,
            metrics,
            breaker,
            parent_spans,
        }
    }

    pub(crate) async fn perform(
        &self,
        incarnation: Incarnation,
        operation: Operation,
    ) -> Result<(), OperationError> {
        match operation {
            Operation::Provide(spec) => Ok(self.ensure_images(&spec).await?),
            Operation::Create(spec) => self.create(incarnation, &spec).await,
            Operation::Recall { spec, memory, is_evicted: false } => {
                self.create(incarnation, &spec).await?;
                self.restore_memory(incarnation, &memory).await.map_err(|error| match error {
                    RuntimeError::MemoryLost(reason) => OperationError::MemoryLost(reason),
                    error => OperationError::MemoryLost(error.to_string()),
                })
            }
            Operation::Recall { spec, memory, is_evicted: true } => {
                self.recall_evicted(incarnation, &spec, &memory).await
            }
            Operation::Start(spec) => self.start(incarnation, spec).await,
            Operation::Adopt(spec) => {
                self.unless_starved(incarnation, ADOPT_DEADLINE, self.adopt(incarnation, &spec)).await
            }
            Operation::Pause => Ok(self.suspend(incarnation, SuspendCause::Pause).await?),
            Operation::Resume(spec) => {
                self.open_buckets(incarnation, &spec).await?;
                Ok(self.runtime.resume(incarnation).await?)
            }
            Operation::Capture { request: params, mode } => {
                self.capture(incarnation, &params, mode).await.map(drop)
            }
            Operation::Checkpoint { policy: params, mode, .. } => {
                self.checkpoint(incarnation, &params, mode).await.map(drop)
            }
            Operation::SetEgress(spec) => Ok(self.runtime.set_egress(incarnation, &spec.egress).await?),
            Operation::Resize(spec) => Ok(self.runtime.resize(incarnation, &spec.resources).await?),
            Operation::Identify(spec) => {
                self.unless_starved(incarnation, CHANGE_DEADLINE, self.identify(incarnation, &spec)).await
            }
            Operation::Stop => Ok(self.runtime.stop(incarnation, STOP_GRACE_MS).await?),
            Operation::Remove => self.remove(incarnation).await,
        }
    }

    /// Runs an operation that waits for the daemon. A few timeouts fail the sandbox, so the operation ends with a
    /// different error before its deadline if the daemon has had no chance to respond.
    async fn unless_starved(
        &self,
        incarnation: Incarnation,
        deadline: Duration,
        operation: impl Future<Output = Result<(), OperationError>>,
    ) -> Result<(), OperationError> {
        tokio::select! {
            biased;
            result = operation => result,
            () = until_starved(&*self.runtime, incarnation, deadline) => Err(OperationError::DaemonStarved),
        }
    }

    async fn create(&self, incarnation: Incarnation, spec: &RunnerSpec) -> Result<(), OperationError> {
        let mounts = self.mounts.clone();
        let (mount_dir, images) = tokio::join!(
            blocking(move || MountDir::open(&mounts.prepare(incarnation)?)),
            tokio::time::timeout(IMAGE_LOOKUP_TIMEOUT, self.local_images(spec)),
        );
        let mount_dir = mount_dir?;
        let Ok(Some((image, volume_images))) = images.unwrap_or(Ok(None)) else {
            return Err(OperationError::ImageMissing);
        };
        // Bucket credentials are supplied at start and must not be persisted by the runtime.
        let mut spec = Cow::Borrowed(spec);
        if !spec.buckets.is_empty() {
            spec.to_mut().buckets.iter_mut().for_each(|bucket| bucket.access = None);
        }
        Ok(self.runtime.create(incarnation, &spec, &image, &volume_images, &mount_dir).await?)
    }

    /// Pauses the sandbox, and moves its memory to disk if the runtime can.
    pub(crate) async fn suspend(
        &self,
        incarnation: Incarnation,
        cause: SuspendCause,
    ) -> Result<(), RuntimeError> {
        let Some(memory_images) = self.runtime.memory_images() else {
            return self.runtime.pause(incarnation).await;
        };
        memory_images.suspend(incarnation, cause).await?;
        let mounts = self.mounts.clone();
        if let Err(error) = blocking(move || mounts.sync_secret(incarnation)).await {
            tracing::warn!(%error, "a host crash may lose a paused sandbox's processes");
        }
        Ok(())
    }

    /// Leaves no sandbox without its memory, which a later start would mistake for a stopped one.
    async fn recall_evicted(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        memory: &ImageRef,
    ) -> Result<(), OperationError> {
        // An earlier attempt may have been interrupted.
        self.remove(incarnation).await?;
        self.create(incarnation, spec).await?;
        let restored = self.restore_memory(incarnation, memory).await;
        if !matches!(restored, Ok(()) | Err(RuntimeError::MemoryLost(_))) {
            self.remove(incarnation).await?;
        }
        Ok(restored?)
    }

    async fn restore_memory(&self, incarnation: Incarnation, memory: &ImageRef) -> Result<(), RuntimeError> {
        let mut attempts = 1;
        loop {
            let restored =
                memory_image::restore(&*self.runtime, &*self.images, &self.mounts, incarnation, memory).await;
            match restored {
                Ok(()) | Err(RuntimeError::MemoryLost(_)) => return restored,
                Err(_) if attempts == MAX_RESTORE_ATTEMPTS => return restored,
                Err(error) => tracing::warn!(%error, "cannot restore the sandbox's memory; retrying"),
            }
            attempts += 1;
            tokio::time::sleep(RESTORE_RETRY_DELAY).await;
        }
    }

    /// Returns the sandbox's image and those of its volume versions, if all of them are local.
    async fn local_images(&self, spec: &RunnerSpec) -> Result<Option<(Image, Vec<Image>)>, RuntimeError> {
        let mut volume_images = Vec::new();
        for version in &spec.volume_versions {
            let Some(image) = self.local_image(&version.image).await? else { return Ok(None) };
            volume_images.push(image);
        }
        Ok(self.local_image(&spec.image).await?.map(|image| (image, volume_images)))
    }

    async fn ensure_images(&self, spec: &RunnerSpec) -> Result<(), RuntimeError> {
        self.ensure_image(&spec.image).await?;
        self.ensure_volume_versions(spec).await
    }

    async fn ensure_volume_versions(&self, spec: &RunnerSpec) -> Result<(), RuntimeError> {
        for version in &spec.volume_versions {
            self.ensure_image(&version.image).await?;
        }
        Ok(())
    }

    /// Returns the image, or `None` if any part must be fetched or unpacked first.
    async fn local_image(&self, reference: &ImageRef) -> Result<Option<Image>, RuntimeError> {
        let image = self.images.resolve(reference).await?;
        Ok(self.runtime.missing_blobs(&image).await?.is_empty().then_some(image))
    }

    /// Fetches and unpacks an image, so that sandboxes can be created from it.
    pub(crate) async fn ensure_image(&self, reference: &ImageRef) -> Result<(), RuntimeError> {
        let image = self.images.resolve(reference).await?;
        import_image(&*self.runtime, &*self.images, &image).await
    }

    async fn start(&self, incarnation: Incarnation, spec: Arc<RunnerSpec>) -> Result<(), OperationError> {
        let launching = async {
            self.open_buckets(incarnation, &spec).await?;
            launch(&*self.runtime, &self.mounts, incarnation, spec.clone()).await
        };
        let launched = tokio::select! {
            biased;
            launched = launching => launched,
            () = until_stalled(&*self.runtime, incarnation, LAUNCH_DEADLINE) => {
                return Err(OperationError::Transient("the sandbox was not ready within 30 s".into()));
            }
        };
        if matches!(launched, Err(OperationError::Transient(_))) {
            self.reimport_base(incarnation).await;
            if let Err(error) = self.ensure_volume_versions(&spec).await {
                tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot import a volume's version again");
            }
        }
        self.dial_targets.store_secret(incarnation, launched?);
        Ok(())
    }

    /// Imports a sandbox's missing layers for the next attempt to start it. Indexed layers count as missing
    /// after the host has booted a kernel that cannot mount them.
    async fn reimport_base(&self, incarnation: Incarnation) {
        if let Ok(image) = self.runtime.base(incarnation).await
            && let Err(error) = import_image(&*self.runtime, &*self.images, &image).await
        {
            tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot import the sandbox's image again");
        }
    }

    /// Passes bucket credentials to the runtime, which holds them only in memory. Call this before any
    /// operation that may mount the buckets.
    async fn open_buckets(&self, incarnation: Incarnation, spec: &RunnerSpec) -> Result<(), RuntimeError> {
        if spec.buckets.is_empty() {
            return Ok(());
        }
        let mounts = self.runtime.bucket_mounts().ok_or(Unsupported::BucketMounts)?;
        mounts.open_buckets(incarnation, &spec.buckets).await
    }

    async fn adopt(&self, incarnation: Incarnation, spec: &RunnerSpec) -> Result<(), OperationError> {
        let mounts = self.mounts.clone();
        let secrets =
            blocking(move || Ok((mounts.secret(incarnation), mounts.parent_secret(incarnation)))).await?;
        let (Some(secret), parent_secret) = secrets else {
            return Err(OperationError::Permanent(
                "the secret of the running sandbox is lost; start it again".into(),
            ));
        };
        if let Some(parent_secret) = parent_secret {
            self.rekey_fork(incarnation, spec, &parent_secret, &secret).await?;
        }
        let response = async {
            let stream = dial_target(&*self.runtime, incarnation, Target::Daemon, &secret).await?;
            Request::get("/version", LIMITS).text(Box::new(stream)).await?;
            Ok::<_, RunnerDialError>(DaemonResponse::Accepted)
        };
        check_response(tokio::time::timeout(self.dial_deadline, response).await)?;
        self.dial_targets.store_secret(incarnation, secret);
        Ok(())
    }

    /// Gives a fork its own secret and identity before it becomes reachable. A fork that resumes from its
    /// parent's memory starts with the parent's daemon state.
    async fn rekey_fork(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        parent_secret: &Secret,
        new_secret: &Secret,
    ) -> Result<(), OperationError> {
        let rotation = rotate_secret(&*self.runtime, incarnation, parent_secret, new_secret);
        match tokio::time::timeout(self.dial_deadline, rotation).await {
            // The daemon may already have the new secret if this node exited before recording that. The next
            // request verifies it.
            Ok(Err(RunnerDialError::PortClosed)) => {}
            rotation => check_response(rotation)?,
        }
        self.update_identity(incarnation, spec, new_secret).await?;
        let mounts = self.mounts.clone();
        Ok(blocking(move || mounts.remove_parent_secret(incarnation)).await?)
    }

    /// Saves a suspended sandbox's memory as an image. Returns `None` if the memory is not on disk.
    pub(crate) async fn save_memory(
        &self,
        incarnation: Incarnation,
        name: &str,
        format: MemoryFormat<'_>,
    ) -> Result<Option<CommittedImage>, RuntimeError> {
        memory_image::save(&*self.runtime, &*self.images, &self.mounts, incarnation, name, format).await
    }

    async fn identify(&self, incarnation: Incarnation, spec: &RunnerSpec) -> Result<(), OperationError> {
        let secret = self.dial_targets.secret(incarnation);
        let secret = secret.ok_or_else(|| OperationError::Transient("the sandbox is not ready".into()))?;
        self.update_identity(incarnation, spec, &secret).await
    }

    async fn update_identity(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        secret: &Secret,
    ) -> Result<(), OperationError> {
        let identity = Identity {
            user: spec.user.clone(),
            env: spec.env.clone(),
            trust: self.mounts.trust_of(spec),
            services: spec.services.clone(),
        };
        let request = send_identity(&*self.runtime, incarnation, secret, &identity);
        check_response(tokio::time::timeout(self.dial_deadline, request).await)
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), OperationError> {
        self.chains.remove(incarnation);
        self.runtime.remove(incarnation).await?;
        let mounts = self.mounts.clone();
        Ok(blocking(move || mounts.remove(incarnation)).await?)
    }
}

/// Converts a daemon response or timeout into an operation result.
fn check_response(
    result: Result<Result<DaemonResponse, RunnerDialError>, tokio::time::error::Elapsed>,
) -> Result<(), OperationError> {
    match result {
        Ok(Ok(DaemonResponse::Accepted)) => Ok(()),
        Ok(Ok(DaemonResponse::Rejected(reason))) => Err(OperationError::Permanent(reason)),
        Ok(Err(RunnerDialError::NotRunning)) => Err(OperationError::Vanished),
        Ok(Err(RunnerDialError::Recovering)) => Err(OperationError::LeaseExpired),
        Ok(Err(RunnerDialError::TimedOut)) | Err(_) => {
            Err(OperationError::Transient(Unresponsive.to_string()))
        }
        Ok(Err(error)) => {
            Err(OperationError::Transient(format!("the sandbox's daemon does not respond: {error}")))
        }
    }
}

/// Waits for the sandbox to exit. Runtime errors are retried, because they do not imply that the sandbox has
/// exited.
pub(crate) async fn watch(runtime: &dyn Runtime, incarnation: Incarnation) -> Ended {
    let mut logged = false;
    loop {
        match runtime.wait(incarnation).await {
            Ok(exit) => return Ended::Exited(exit),
            Err(RuntimeError::NotFound) => return Ended::Vanished,
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot watch the sandbox");
                }
                tokio::time::sleep(WATCH_RETRY_DELAY).await;
            }
        }
    }
}

/// Starts a sandbox that was created, and waits for its daemon's hello. Returns the secret of this start.
pub(crate) async fn launch(
    runtime: &dyn Runtime,
    mounts: &Mounts,
    incarnation: Incarnation,
    spec: Arc<RunnerSpec>,
) -> Result<Secret, OperationError> {
    let mounts = mounts.clone();
    let listener = blocking(move || mounts.prepare_start(incarnation, &spec)).await?;
    // A hello that comes before this returns waits in the socket's backlog.
    runtime.start(incarnation).await?;
    let hello = tokio::select! {
        hello = listener.hello() => hello?,
        _ = tokio::time::timeout(SLOW_BOOT_DEADLINE, until_stalled(runtime, incarnation, HELLO_DEADLINE)) => {
            return Err(RuntimeError::TimedOut("the sandbox's daemon did not report readiness".into()).into());
        }
        exit = runtime.wait(incarnation) => return Err(exited_before_ready(exit)),
    };
    tracing::debug!(daemon_version = hello.version, "received the daemon's hello");
    Ok(listener.secret().clone())
}

/// Imports the blobs of an image that the runtime lacks.
pub async fn import_image(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    image: &Image,
) -> Result<(), RuntimeError> {
    images.index(image).await?;
    let error = match import_missing(runtime, images, image).await {
        result @ (Ok(()) | Err(RuntimeError::DiskFull(_))) => return result,
        Err(error) => error,
    };
    let mut was_corrupt = false;
    for blob in runtime.missing_blobs(image).await.unwrap_or_default() {
        was_corrupt |= images.remove_if_corrupt(&blob).await;
    }
    if was_corrupt { import_missing(runtime, images, image).await } else { Err(error) }
}

async fn import_missing(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    image: &Image,
) -> Result<(), RuntimeError> {
    let missing = runtime.missing_blobs(image).await?;
    if missing.is_empty() {
        return Ok(());
    }
    let mut blobs = Vec::with_capacity(missing.len());
    for blob in missing {
        blobs.push((blob, images.open(&blob).await?));
    }
    runtime.import(image, blobs).await
}

fn exited_before_ready(exit: Result<Exit, RuntimeError>) -> OperationError {
    let reason = |exit| format!("{} before it was ready", describe_exit(exit));
    match exit {
        Ok(ref exit) if exit.out_of_memory => OperationError::OutOfMemory(reason(exit)),
        Ok(ref exit) => OperationError::Permanent(reason(exit)),
        Err(error) => error.into(),
    }
}

impl From<RuntimeError> for OperationError {
    fn from(error: RuntimeError) -> OperationError {
        match error {
            RuntimeError::Spec(text) => OperationError::Permanent(text),
            RuntimeError::NotFound => OperationError::Vanished,
            RuntimeError::Host(text) | RuntimeError::DiskFull(text) => OperationError::Transient(text),
            // Waiting as for a slot would delay the attempt on another node.
            RuntimeError::Exhausted(text) => OperationError::Transient(text),
            RuntimeError::TimedOut(text) => OperationError::Transient(format!("timed out: {text}")),
            RuntimeError::NoSlot(text) => OperationError::Shortage(text),
            RuntimeError::MemoryLost(text) => OperationError::MemoryLost(text),
            RuntimeError::MemoryKept(text) => OperationError::MemoryKept(text),
            RuntimeError::NotRunning => OperationError::Transient("the sandbox stopped running".into()),
            RuntimeError::Unleased => OperationError::LeaseExpired,
            RuntimeError::Refused | RuntimeError::Overloaded => OperationError::Transient(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
    use atoll_runtime::fake::{FakeCall, FakeRuntime, Fault};

    use super::*;

    #[test]
    fn create_does_not_wait_on_an_exhausted_host() {
        let error = OperationError::from(RuntimeError::Exhausted("no memory".into()));
        assert!(matches!(error, OperationError::Transient(reason) if reason == "no memory"));
    }

    #[tokio::test(start_paused = true)]
    async fn watch_retries_on_runtime_errors() {
        let runtime = FakeRuntime::new();
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        let incarnation = Incarnation { sandbox_id, generation: Generation(1) };
        let error = RuntimeError::Host("the engine does not answer".into());
        runtime.set_fault(FakeCall::Wait, Some(Fault::Error(error)));
        let hour = Duration::from_secs(3600);
        assert!(tokio::time::timeout(hour, watch(&runtime, incarnation)).await.is_err());
        runtime.set_fault(FakeCall::Wait, None);
        assert!(matches!(watch(&runtime, incarnation).await, Ended::Vanished));
    }
}
