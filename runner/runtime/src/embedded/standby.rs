//! Boots gVisor instances before their sandboxes are created, because a boot takes most of a start.
//!
//! Each new sandbox takes an instance that matches its [`Template`], if there is one, and causes the next ones to
//! boot. A runtime that starts no sandbox on gVisor therefore holds none. An instance has run only the daemon, and
//! serves one sandbox.
//!
//! ```text
//! <state>/standby/<id>-g<generation>/    like a sandbox's directory
//! ```

mod instance;
mod queues;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use self::instance::{BootError, Instance, Template, is_memory_low};
use self::queues::{DEPTH_MAX, Queues, Reuse};
use super::context::HostContext;
use super::private_dir::ensure_private_dir;
use super::sandbox::Sandbox;
use super::sandbox::kernel::Kernel;
use super::sandbox::live::Live;
use super::sandbox::record::parse_dir_name;
use crate::image::Digest;
use crate::runtime::Incarnation;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Standby {
    context: Arc<HostContext>,
    /// Contains no symlinks.
    dir: PathBuf,
    queues: Mutex<Queues<Template, Boot>>,
    /// Limits the starts that wait for an instance. The rest of a burst boots on demand.
    waiters: Semaphore,
    /// The tasks that destroy instances.
    discards: TaskTracker,
}

/// An instance that is booted, booting or scheduled.
struct Boot {
    /// Sending ends the delay before the boot. Dropping cancels a boot that has not begun.
    begin: oneshot::Sender<()>,
    task: JoinHandle<Result<Instance, BootError>>,
}

impl Standby {
    /// Removes the disks that a previous runner left. Their instances exited with that runner. Blocking.
    pub(crate) fn open(context: Arc<HostContext>) -> io::Result<Standby> {
        let dir = context.config.state_dir.join("standby");
        ensure_private_dir(&dir)?;
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            context.disks.destroy_without_flush(&entry.path())?;
            if let Some(incarnation) = entry.file_name().to_str().and_then(parse_dir_name) {
                context.release_layers(incarnation);
            }
        }
        let instances_max = context.config.gvisor.as_ref().map_or(0, |gvisor| gvisor.standby);
        Ok(Standby {
            context,
            dir,
            queues: Mutex::new(Queues::new(instances_max)),
            waiters: Semaphore::new(DEPTH_MAX),
            discards: TaskTracker::new(),
        })
    }

    /// Starts a sandbox on an instance. Returns `None` if the caller must start it as usual, which also reports any
    /// problem with the sandbox itself. The caller must hold the operation lock, and must not be cancelled.
    pub(crate) async fn start(&self, sandbox: &Arc<Sandbox>, incarnation: Incarnation) -> Option<Arc<Live>> {
        let template = self.template_for(sandbox, incarnation)?;
        let _permit = self.waiters.try_acquire().ok()?;
        // A failover, a move or an unarchive starts one sandbox from an image of its own disk.
        let is_captured = template.image.captured_layers().next().is_some();
        let reuse = if is_captured { Reuse::Unlikely } else { Reuse::Likely };
        let (taken, evicted) = self
            .queues
            .lock()
            .take(&template, reuse, Instant::now(), |delay| self.schedule(&template, delay));
        self.discard(evicted);
        let Boot { begin, task } = taken?;
        let _ = begin.send(());
        let sandbox_id = incarnation.sandbox_id;
        let error = match task.await.ok()? {
            Ok(instance) => {
                self.queues.lock().record_boot(&template);
                match instance.assign(&self.context, sandbox, incarnation).await {
                    Ok(live) => {
                        tracing::debug!(%sandbox_id, "started on a standby instance");
                        return Some(live);
                    }
                    Err(error) => error.to_string(),
                }
            }
            Err(BootError::Temporary(error)) => error,
            Err(BootError::Exited(stderr)) => {
                let removed = self.queues.lock().record_exit(&template);
                if let Some(removed) = removed {
                    tracing::warn!(
                        image = &template.image.reference,
                        stderr,
                        "standby instances keep exiting while they boot, so this image starts more slowly for 30 minutes; \
                         if runsc is old, use the one that is included with Atoll"
                    );
                    self.discard(removed);
                }
                format!("it exited while it booted: {stderr}")
            }
        };
        tracing::debug!(%sandbox_id, error, "cannot use a standby instance");
        None
    }

    /// Only a sandbox that has never run qualifies, because it exchanges its disk for the instance's.
    fn template_for(&self, sandbox: &Sandbox, incarnation: Incarnation) -> Option<Template> {
        // The image of a build step is used once.
        if self.context.kernels.gvisor().is_none() || incarnation.is_build() {
            return None;
        }
        let record = sandbox.record();
        // After a crash, an adopted record may not show that the sandbox has run.
        let was_created_here = sandbox.create_us > 0;
        let has_run = record.last_exit.is_some() || record.programs.is_some() || record.is_suspended;
        let is_on_gvisor = matches!(self.context.kernels.select(&record.spec), Ok(Kernel::Gvisor));
        if was_created_here && !has_run && is_on_gvisor { Template::of(record) } else { None }
    }

    fn schedule(&self, template: &Template, delay: Duration) -> Boot {
        let (context, dir, template) = (self.context.clone(), self.dir.clone(), template.clone());
        let (begin, begun) = oneshot::channel();
        let task = tokio::spawn(async move {
            match tokio::time::timeout(delay, begun).await {
                Ok(Err(_)) => Err(BootError::Temporary("its boot was cancelled".into())),
                Ok(Ok(())) | Err(_) => Instance::boot(&context, dir, template).await,
            }
        });
        Boot { begin, task }
    }

    /// Destroys instances in the background.
    fn discard(&self, boots: Vec<Boot>) -> Vec<JoinHandle<()>> {
        let discard = |Boot { begin, task }| {
            drop(begin);
            let context = self.context.clone();
            self.discards.spawn(async move {
                if let Ok(Ok(instance)) = task.await {
                    instance.destroy(&context).await;
                }
            })
        };
        boots.into_iter().map(discard).collect()
    }

    /// Destroys the instances that have expired, and all of them when a start finds no free slot or memory is low.
    /// Never returns.
    pub(crate) async fn maintain(&self) {
        loop {
            let exhausted =
                tokio::time::timeout(CHECK_INTERVAL, self.context.pool.wait_for_exhaustion()).await;
            let has_instances = self.queues.lock().has_instances();
            let removed = if exhausted.is_ok() || (has_instances && is_memory_low(&self.context)) {
                self.queues.lock().remove_if(|_| true)
            } else {
                self.queues.lock().expire(Instant::now())
            };
            self.discard(removed);
        }
    }

    /// Destroys the instances whose images include one of these blobs, so that their layers can be removed.
    pub(crate) async fn release_blobs(&self, blobs: &[Digest]) {
        let uses_blob = |template: &Template| {
            template
                .image
                .layers
                .iter()
                .any(|layer| blobs.contains(&layer.blob) || blobs.contains(&layer.diff_id))
        };
        let removed = self.queues.lock().remove_if(uses_blob);
        futures_util::future::join_all(self.discard(removed)).await;
    }

    /// Destroys all instances. The next create boots new ones.
    pub(crate) async fn release_all(&self) {
        let removed = self.queues.lock().remove_if(|_| true);
        futures_util::future::join_all(self.discard(removed)).await;
    }

    /// Destroys all instances, and boots no more.
    pub(crate) async fn close(&self) {
        let removed = std::mem::replace(&mut *self.queues.lock(), Queues::new(0)).remove_if(|_| true);
        self.discard(removed);
        self.discards.close();
        self.discards.wait().await;
    }
}
