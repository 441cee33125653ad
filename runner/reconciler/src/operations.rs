//! Executes individual sandbox operations. All decisions are made by the reconciler core.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::daemon::Identity;
use atoll_api::sandbox::SandboxSpec;
use atoll_images::ImageSource;
use atoll_images::store::BlobWriter;
use atoll_runtime::{
    Changes, Exit, Image, Incarnation, Kept, Layer, MountDir, Runtime, RuntimeError, blocking,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::assignment::{CaptureRequest, Captured, CheckpointPolicy, CheckpointTaken};
use crate::breaker::Breaker;
use crate::causes::Causes;
use crate::dialing::{DialTargets, dial_target};
use crate::durations::Durations;
use crate::handle::RunnerDialError;
use crate::identity::{Told, tell_identity, tell_secret};
use crate::mount::{Mounts, Secret};
use crate::recall::{self, Heir};
use crate::reconcile::{Ended, Operation, OperationError, Quiesce, describe_exit};

/// How long a sandbox gets between SIGTERM and SIGKILL.
pub const STOP_GRACE_MS: u64 = 5_000;
/// A daemon normally sends its hello within milliseconds. If it does not, it may have been started by a node
/// process that has since been killed, and have a stale socket and secret. The sandbox is then restarted.
const HELLO_DEADLINE: Duration = Duration::from_secs(10);
/// An image that is not found within this time is fetched by a separate, long-running operation.
const LOOK_FOR_IMAGE_DEADLINE: Duration = Duration::from_secs(2);
/// Bounds pre-copy rounds, because a program may write faster than its disk can be read.
const READS_AHEAD_MAX: usize = 3;
/// Attempts to restore memory from another node. After that, the sandbox cold-starts rather than waiting
/// forever.
const RECALLS_MAX: u32 = 3;
const RECALL_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Retry interval when the runtime cannot determine whether a sandbox is still running.
const WATCH_AGAIN_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Operations {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) doors: Arc<DialTargets>,
    images: Arc<dyn ImageSource>,
    mounts: Mounts,
    dial_deadline: Duration,
    pub(crate) durations: Durations,
    pub(crate) breaker: Breaker,
    pub(crate) causes: Causes,
}

/// A point-in-time copy of a disk.
enum Read {
    /// An image committed by the runtime's container engine.
    Kept(Kept),
    /// The layer, with the image that the sandbox was created from.
    Layer(Box<(Image, BlobWriter)>),
}

/// The base for the next checkpoint layer.
struct Below {
    /// The sandbox's image.
    base: Image,
    /// The last checkpoint's layers on top of the image.
    layers: Vec<Layer>,
    /// The last checkpoint's mark. If `None`, the next checkpoint contains the whole disk.
    mark: Option<u64>,
}

struct ChangesRead {
    layer: BlobWriter,
    /// See [`Changes`].
    mark: u64,
    replaces: Option<u32>,
}

impl Operations {
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        images: Arc<dyn ImageSource>,
        mounts: Mounts,
        doors: Arc<DialTargets>,
        dial_deadline: Duration,
    ) -> Operations {
        let (durations, breaker, causes) = Default::default();
        Operations { runtime, images, mounts, doors, dial_deadline, durations, breaker, causes }
    }

    pub(crate) async fn perform(
        &self,
        incarnation: Incarnation,
        operation: Operation,
    ) -> Result<(), OperationError> {
        match operation {
            Operation::Provide(spec) => Ok(self.provide(&spec.image).await?),
            Operation::Create(spec) => self.create(incarnation, &spec).await,
            Operation::Recall { spec, memory } => {
                self.create(incarnation, &spec).await?;
                self.recall(incarnation, &memory).await
            }
            Operation::Start(spec) => self.start(incarnation, spec).await,
            Operation::Adopt(spec) => self.adopt(incarnation, &spec).await,
            Operation::Pause => Ok(self.runtime.suspend(incarnation).await?),
            Operation::Resume(spec) => {
                self.open_buckets(incarnation, &spec).await?;
                Ok(self.runtime.resume(incarnation).await?)
            }
            Operation::Capture { wish, how } => self.capture(incarnation, &wish, how).await.map(drop),
            Operation::Checkpoint { wish, how } => self.checkpoint(incarnation, &wish, how).await.map(drop),
            Operation::SetEgress(spec) => Ok(self.runtime.set_egress(incarnation, &spec.egress).await?),
            Operation::Resize(spec) => Ok(self.runtime.resize(incarnation, &spec.resources).await?),
            Operation::Identify(spec) => self.identify(incarnation, &spec).await,
            Operation::Stop => Ok(self.runtime.stop(incarnation, STOP_GRACE_MS).await?),
            Operation::Remove => self.remove(incarnation).await,
        }
    }

    async fn create(&self, incarnation: Incarnation, spec: &SandboxSpec) -> Result<(), OperationError> {
        let mounts = self.mounts.clone();
        let (mount_dir, image) = tokio::join!(
            blocking(move || MountDir::open(&mounts.prepare(incarnation)?)),
            tokio::time::timeout(LOOK_FOR_IMAGE_DEADLINE, self.image_here(&spec.image)),
        );
        let mount_dir = mount_dir?;
        let Ok(Some(image)) = image.unwrap_or(Ok(None)) else { return Err(OperationError::ImageMissing) };
        // Bucket credentials are supplied at start and must not be persisted by the runtime.
        let mut spec = Cow::Borrowed(spec);
        if !spec.buckets.is_empty() {
            spec.to_mut().buckets.iter_mut().for_each(|bucket| bucket.access = None);
        }
        Ok(self.runtime.create(incarnation, &spec, &image, &mount_dir).await?)
    }

    async fn recall(&self, incarnation: Incarnation, memory: &str) -> Result<(), OperationError> {
        let mut attempts = 1;
        loop {
            let recalled =
                recall::recall(&*self.runtime, &*self.images, &self.mounts, incarnation, memory).await;
            match recalled {
                Ok(()) => return Ok(()),
                Err(RuntimeError::MemoryLost(reason)) => return Err(OperationError::MemoryLost(reason)),
                Err(error) if attempts == RECALLS_MAX => {
                    return Err(OperationError::MemoryLost(error.to_string()));
                }
                Err(error) => tracing::warn!(%error, "cannot restore the sandbox's memory; retrying"),
            }
            attempts += 1;
            tokio::time::sleep(RECALL_AGAIN_AFTER).await;
        }
    }

    /// Returns the image, or `None` if any part must be fetched or unpacked first.
    async fn image_here(&self, reference: &str) -> Result<Option<Image>, RuntimeError> {
        let image = self.images.resolve(reference).await?;
        Ok(self.runtime.missing_blobs(&image).await?.is_empty().then_some(image))
    }

    /// Fetches and unpacks an image, so that sandboxes can be created from it.
    pub(crate) async fn provide(&self, reference: &str) -> Result<(), RuntimeError> {
        let image = self.images.resolve(reference).await?;
        provide(&*self.runtime, &*self.images, &image).await
    }

    async fn start(&self, incarnation: Incarnation, spec: Arc<SandboxSpec>) -> Result<(), OperationError> {
        self.open_buckets(incarnation, &spec).await?;
        let secret = launch(&*self.runtime, &self.mounts, incarnation, spec).await?;
        self.doors.keep_secret(incarnation, secret);
        Ok(())
    }

    /// Passes bucket credentials to the runtime, which holds them only in memory. Call this before any
    /// operation that may mount the buckets.
    async fn open_buckets(&self, incarnation: Incarnation, spec: &SandboxSpec) -> Result<(), RuntimeError> {
        if spec.buckets.is_empty() {
            return Ok(());
        }
        self.runtime.open_buckets(incarnation, &spec.buckets).await
    }

    async fn adopt(&self, incarnation: Incarnation, spec: &SandboxSpec) -> Result<(), OperationError> {
        let mounts = self.mounts.clone();
        let secrets =
            blocking(move || Ok((mounts.secret(incarnation), mounts.parents_secret(incarnation)))).await?;
        let (Some(secret), parents_secret) = secrets else {
            return Err(OperationError::Final(
                "the secret of the running sandbox is lost; start it again".into(),
            ));
        };
        if let Some(parents_secret) = parents_secret {
            self.renew(incarnation, spec, &parents_secret, &secret).await?;
        }
        let answer = async {
            let mut stream = dial_target(&*self.runtime, incarnation, Target::Daemon, &secret).await?;
            let request = b"GET /version HTTP/1.1\r\nHost: daemon\r\nConnection: close\r\n\r\n";
            let mut status = [0u8; 12];
            let asked = async {
                stream.write_all(request).await?;
                stream.read_exact(&mut status).await
            };
            asked.await.map_err(|_| RunnerDialError::PortClosed)?;
            Ok::<_, RunnerDialError>(status)
        };
        let status = tokio::time::timeout(self.dial_deadline, answer).await;
        match status {
            Ok(Ok(status)) if status.starts_with(b"HTTP/1.1 2") => {}
            Ok(Err(RunnerDialError::NotRunning)) => return Err(OperationError::Vanished),
            Ok(Err(RunnerDialError::Returning)) => return Err(OperationError::Unleased),
            Ok(Err(error)) => {
                return Err(OperationError::Passing(format!(
                    "the sandbox's daemon does not respond: {error}"
                )));
            }
            Ok(Ok(_)) | Err(_) => {
                return Err(OperationError::Passing("the sandbox's daemon does not respond".into()));
            }
        }
        self.doors.keep_secret(incarnation, secret);
        Ok(())
    }

    /// Gives a fork its own secret and identity before it becomes reachable. A fork that resumes from its
    /// parent's memory starts with the parent's daemon state.
    async fn renew(
        &self,
        incarnation: Incarnation,
        spec: &SandboxSpec,
        parents: &Secret,
        own: &Secret,
    ) -> Result<(), OperationError> {
        let told = tell_secret(&*self.runtime, incarnation, parents, own);
        match tokio::time::timeout(self.dial_deadline, told).await {
            // The daemon may already have the new secret if this node exited before recording that. The next
            // request verifies it.
            Ok(Err(RunnerDialError::PortClosed)) => {}
            told => understood(told)?,
        }
        self.tell_identity(incarnation, spec, own).await?;
        let mounts = self.mounts.clone();
        Ok(blocking(move || mounts.forget_parents_secret(incarnation)).await?)
    }

    /// Saves the disk as an image on this node and, if requested, the memory from the same point in time. The
    /// sandbox is frozen only during the read.
    pub(crate) async fn capture(
        &self,
        incarnation: Incarnation,
        wish: &CaptureRequest,
        how: Quiesce,
    ) -> Result<Captured, OperationError> {
        let memory = match wish.with_memory {
            false => None,
            true => match self.runtime.copy_memory(incarnation).await {
                Ok(copied) => copied.map(Ok),
                // The core retries after resuming the sandbox.
                Err(error @ (RuntimeError::Unleased | RuntimeError::TimedOut(_))) => return Err(error.into()),
                Err(error) => Some(Err(error.to_string())),
            },
        };
        let name = &wish.name;
        let disk = match self.while_still(incarnation, how, self.read_disk(incarnation, name)).await? {
            Read::Kept(kept) => kept,
            Read::Layer(read) => {
                let (base, layer) = *read;
                self.images.keep(&base, layer, name).await?
            }
        };
        let memory = match memory {
            Some(Ok(layer)) => {
                let (images, mounts) = (&*self.images, &self.mounts);
                let kept = recall::keep_for(Heir::Fork, layer, images, mounts, incarnation, name).await;
                Some(kept.map_err(|error| error.to_string()))
            }
            Some(Err(reason)) => Some(Err(reason)),
            None => None,
        };
        if let Some(Err(reason)) = &memory {
            tracing::warn!(reason, "cannot copy the sandbox's memory");
        }
        Ok(Captured { disk, memory })
    }

    /// Saves the disk changes since the last checkpoint. Returns `None` if there are none.
    pub(crate) async fn checkpoint(
        &self,
        incarnation: Incarnation,
        wish: &CheckpointPolicy,
        how: Quiesce,
    ) -> Result<Option<CheckpointTaken>, OperationError> {
        let since = wish.last.as_ref().map(|last| last.mark);
        if !self.runtime.has_changed(incarnation, since).await.map_err(unreadable)? {
            return Ok(None);
        }
        let ahead = match how {
            Quiesce::Already => wish.clone(),
            Quiesce::ByFreezing => self.read_ahead(incarnation, wish).await,
        };
        if let Some(last) = ahead.last.as_ref().filter(|_| ahead.last != wish.last)
            && matches!(self.runtime.has_changed(incarnation, Some(last.mark)).await, Ok(false))
        {
            return Ok(ahead.last);
        }
        self.last_changes(incarnation, &ahead, how).await.map(Some)
    }

    /// Saves the bulk of a large change set while the sandbox keeps running. The next checkpoint builds on
    /// `last` in the returned policy. Call [`Runtime::has_changed`] immediately before this.
    pub(crate) async fn read_ahead(
        &self,
        incarnation: Incarnation,
        wish: &CheckpointPolicy,
    ) -> CheckpointPolicy {
        let mut wish = wish.clone();
        for _ in 0..READS_AHEAD_MAX {
            match self.one_ahead(incarnation, &wish).await {
                Ok(Some(taken)) => wish.last = Some(taken),
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(?error, "pre-copy failed");
                    break;
                }
            }
            let mark = wish.last.as_ref().map(|last| last.mark);
            if !matches!(self.runtime.has_changed(incarnation, mark).await, Ok(true)) {
                break;
            }
        }
        wish
    }

    async fn one_ahead(
        &self,
        incarnation: Incarnation,
        wish: &CheckpointPolicy,
    ) -> Result<Option<CheckpointTaken>, OperationError> {
        let below = self.below(incarnation, wish).await?;
        let changes = match self.runtime.read_ahead(incarnation, below.mark).await? {
            None => return Ok(None),
            Some(changes) => self.read(changes).await,
        };
        let read = match changes {
            Ok(read) => read,
            // Fall back to a full read, as in `read_changes`.
            Err(error) if below.mark.is_some() => {
                tracing::debug!(%error, "falling back to a full pre-copy");
                match self.runtime.read_ahead(incarnation, None).await? {
                    None => return Ok(None),
                    Some(changes) => self.read(changes).await?,
                }
            }
            Err(error) => return Err(error.into()),
        };
        self.stack(&below, read, &wish.name).await.map(Some)
    }

    /// Saves the changes since the last checkpoint while the sandbox is quiesced.
    async fn last_changes(
        &self,
        incarnation: Incarnation,
        wish: &CheckpointPolicy,
        how: Quiesce,
    ) -> Result<CheckpointTaken, OperationError> {
        let below = self.below(incarnation, wish).await?;
        let read = self.while_still(incarnation, how, self.read_changes(incarnation, below.mark)).await?;
        self.stack(&below, read, &wish.name).await
    }

    async fn below(
        &self,
        incarnation: Incarnation,
        wish: &CheckpointPolicy,
    ) -> Result<Below, OperationError> {
        let base = self.runtime.base(incarnation).await?;
        let Some(last) = &wish.last else { return Ok(Below { base, layers: Vec::new(), mark: None }) };
        let image = self.images.resolve(&last.kept.reference).await.ok();
        let layers = image.as_ref().and_then(|image| image.layers.strip_prefix(base.layers.as_slice()));
        let mark = layers.map(|_| last.mark);
        Ok(Below { layers: layers.unwrap_or_default().to_vec(), base, mark })
    }

    async fn stack(
        &self,
        below: &Below,
        read: ChangesRead,
        name: &str,
    ) -> Result<CheckpointTaken, OperationError> {
        let ChangesRead { layer, mark, replaces } = read;
        let layers = &below.layers;
        let stay = replaces.map_or(Some(0), |replaced| layers.len().checked_sub(replaced as usize));
        let stay = stay.ok_or_else(|| OperationError::Passing("the base checkpoint has changed".into()))?;
        let kept = self.images.stack(&below.base, &layers[..stay], layer, name).await?;
        Ok(CheckpointTaken { kept, mark })
    }

    /// Reads a disk while its sandbox cannot change it.
    async fn while_still<T>(
        &self,
        incarnation: Incarnation,
        how: Quiesce,
        read: impl Future<Output = Result<T, RuntimeError>>,
    ) -> Result<T, OperationError> {
        if how == Quiesce::Already {
            return Ok(read.await?);
        }
        self.runtime.pause(incarnation).await?;
        let read = read.await;
        // Resume even if the read failed. If this also fails, the core assumes that the sandbox may be
        // frozen.
        self.runtime.resume(incarnation).await?;
        read.map_err(unreadable)
    }

    async fn read_changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
    ) -> Result<ChangesRead, RuntimeError> {
        let read = async |since| self.read(self.runtime.changes(incarnation, since).await?).await;
        match read(since).await {
            Err(error) if since.is_some() => {
                tracing::debug!(%error, "falling back to a full disk read");
                read(None).await
            }
            read => read,
        }
    }

    async fn read(&self, changes: Changes) -> Result<ChangesRead, RuntimeError> {
        let Changes { layer, mark, replaces } = changes;
        Ok(ChangesRead { layer: self.images.read_layer(layer).await?, mark, replaces })
    }

    async fn read_disk(&self, incarnation: Incarnation, name: &str) -> Result<Read, RuntimeError> {
        if let Some(kept) = self.runtime.commit_image(incarnation, name).await? {
            return Ok(Read::Kept(kept));
        }
        let base = self.runtime.base(incarnation).await?;
        let layer = self.images.read_layer(self.runtime.commit(incarnation).await?).await?;
        Ok(Read::Layer(Box::new((base, layer))))
    }

    /// Saves a suspended sandbox's memory as an image. Returns `None` if the memory is not on disk.
    pub(crate) async fn keep_memory(
        &self,
        incarnation: Incarnation,
        name: &str,
    ) -> Result<Option<Kept>, RuntimeError> {
        recall::keep(&*self.runtime, &*self.images, &self.mounts, incarnation, name).await
    }

    async fn identify(&self, incarnation: Incarnation, spec: &SandboxSpec) -> Result<(), OperationError> {
        let secret = self.doors.secret(incarnation);
        let secret = secret.ok_or_else(|| OperationError::Passing("the sandbox is not ready".into()))?;
        self.tell_identity(incarnation, spec, &secret).await
    }

    async fn tell_identity(
        &self,
        incarnation: Incarnation,
        spec: &SandboxSpec,
        secret: &Secret,
    ) -> Result<(), OperationError> {
        let identity =
            Identity { user: spec.user.clone(), env: spec.env.clone(), trust: self.mounts.trust_of(spec) };
        let told = tell_identity(&*self.runtime, incarnation, secret, &identity);
        understood(tokio::time::timeout(self.dial_deadline, told).await)
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), OperationError> {
        self.runtime.remove(incarnation).await?;
        let mounts = self.mounts.clone();
        Ok(blocking(move || mounts.remove(incarnation)).await?)
    }
}

/// Converts a daemon response or timeout into an operation result.
fn understood(
    told: Result<Result<Told, RunnerDialError>, tokio::time::error::Elapsed>,
) -> Result<(), OperationError> {
    match told {
        Ok(Ok(Told::Taken)) => Ok(()),
        Ok(Ok(Told::Refused(reason))) => Err(OperationError::Final(reason)),
        Ok(Err(RunnerDialError::NotRunning)) => Err(OperationError::Vanished),
        Ok(Err(RunnerDialError::Returning)) => Err(OperationError::Unleased),
        Ok(Err(error)) => {
            Err(OperationError::Passing(format!("the sandbox's daemon does not respond: {error}")))
        }
        Err(_) => Err(OperationError::Passing("the sandbox's daemon does not respond".into())),
    }
}

/// Waits for the sandbox to exit. Runtime errors are retried, because they do not imply that the sandbox has
/// exited.
pub(crate) async fn watch(runtime: &dyn Runtime, incarnation: Incarnation) -> Ended {
    let mut told = false;
    loop {
        match runtime.wait(incarnation).await {
            Ok(exit) => return Ended::Exited(exit),
            Err(RuntimeError::NotFound) => return Ended::Vanished,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot watch the sandbox");
                }
                tokio::time::sleep(WATCH_AGAIN_AFTER).await;
            }
        }
    }
}

/// Starts a sandbox that was created, and waits for its daemon's hello. Returns the secret of this start.
pub(crate) async fn launch(
    runtime: &dyn Runtime,
    mounts: &Mounts,
    incarnation: Incarnation,
    spec: Arc<SandboxSpec>,
) -> Result<Secret, OperationError> {
    let mounts = mounts.clone();
    let armed = blocking(move || mounts.arm(incarnation, &spec)).await?;
    // A hello that comes before this returns waits in the socket's backlog.
    runtime.start(incarnation).await?;
    let hello = tokio::select! {
        hello = tokio::time::timeout(HELLO_DEADLINE, armed.hello()) => hello.unwrap_or_else(|_| {
            Err(RuntimeError::TimedOut("the sandbox's daemon did not report readiness".into()))
        })?,
        exit = runtime.wait(incarnation) => return Err(ended_unready(exit)),
    };
    tracing::debug!(daemon_version = hello.version, "received the daemon's hello");
    Ok(armed.secret().clone())
}

/// Imports the blobs of an image that the runtime lacks.
pub(crate) async fn provide(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    image: &Image,
) -> Result<(), RuntimeError> {
    let Err(error) = import_missing(runtime, images, image).await else { return Ok(()) };
    let mut was_damaged = false;
    for blob in runtime.missing_blobs(image).await.unwrap_or_default() {
        was_damaged |= images.drop_if_damaged(&blob).await;
    }
    if was_damaged { import_missing(runtime, images, image).await } else { Err(error) }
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

fn ended_unready(exit: Result<Exit, RuntimeError>) -> OperationError {
    match exit {
        Ok(exit) => OperationError::Final(format!("{} before it was ready", describe_exit(&exit))),
        Err(error) => error.into(),
    }
}

/// Converts an error that has not left the sandbox frozen.
fn unreadable(error: RuntimeError) -> OperationError {
    match error.into() {
        OperationError::Passing(reason) => OperationError::Unreadable(reason),
        other => other,
    }
}

impl From<RuntimeError> for OperationError {
    fn from(error: RuntimeError) -> OperationError {
        match error {
            RuntimeError::Spec(text) => OperationError::Final(text),
            RuntimeError::NotFound => OperationError::Vanished,
            RuntimeError::Host(text) => OperationError::Passing(text),
            RuntimeError::TimedOut(text) => OperationError::Passing(format!("timed out: {text}")),
            RuntimeError::MemoryLost(text) => OperationError::MemoryLost(text),
            RuntimeError::MemoryKept(text) => OperationError::MemoryKept(text),
            RuntimeError::NotRunning => OperationError::Passing("the sandbox stopped running".into()),
            RuntimeError::Unleased => OperationError::Unleased,
            RuntimeError::Refused | RuntimeError::Overloaded => OperationError::Passing(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
    use atoll_runtime::fake::{FakeCall, FakeRuntime, Fault};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sandbox_has_not_ended_because_its_runtime_cannot_tell() {
        let runtime = FakeRuntime::new();
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        let incarnation = Incarnation { sandbox_id, generation: Generation(1) };
        let silent = RuntimeError::Host("the engine does not answer".into());
        runtime.set_fault(FakeCall::Wait, Some(Fault::Error(silent)));
        let hour = Duration::from_secs(3600);
        assert!(tokio::time::timeout(hour, watch(&runtime, incarnation)).await.is_err());
        runtime.set_fault(FakeCall::Wait, None);
        assert!(matches!(watch(&runtime, incarnation).await, Ended::Vanished));
    }
}
