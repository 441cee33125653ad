//! This node's build queue. Concurrency is limited, and each build has a deadline, a cancellation token and a
//! log that outlives its readers.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::Image;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::executor::{BuildRequest, build};
use super::host::BuildHost;
use super::log::BuildLog;
use super::{BuildError, hints};
use crate::ShortageBackoff;

/// Number of log lines included in a failure reason.
const REASON_LINES: usize = 12;
/// Maximum number of finished builds retained with their logs.
const MAX_FINISHED: usize = 256;

#[derive(Debug, Clone)]
pub struct BuildLimits {
    /// Maximum number of concurrent builds. Further builds are queued.
    pub parallel_max: usize,
    /// Maximum number of queued and running builds. Further builds are rejected.
    pub open_max: usize,
    /// Timeout per build, excluding the time spent in the queue.
    pub deadline: Duration,
}

impl Default for BuildLimits {
    fn default() -> BuildLimits {
        BuildLimits { parallel_max: 2, open_max: 64, deadline: Duration::from_secs(3600) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildState {
    /// Queued behind other builds.
    Waiting,
    Running,
    Built(Arc<Image>),
    /// The reason, followed by the last lines of the log if a command failed.
    Failed(String),
}

impl BuildState {
    pub fn is_final(&self) -> bool {
        matches!(self, BuildState::Built(_) | BuildState::Failed(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    #[error("too many builds are queued; try again later")]
    Overloaded,
    /// An id has 1 to 128 ASCII letters, digits and `-`.
    #[error("not a build's id")]
    BadId,
    #[error("this node is stopping")]
    Stopping,
    #[error("the build's log cannot be written; see the node's log for the cause")]
    NoLog,
    #[error("the disk is too full for the build's log")]
    DiskFull,
}

/// Handle to the build queue. Cheap to clone.
#[derive(Clone)]
pub struct Builds(Arc<Inner>);

struct Inner {
    host: Arc<dyn BuildHost>,
    limits: BuildLimits,
    /// Holds `<id>.log` for each build, and unnamed temporary files.
    dir: PathBuf,
    permits: Arc<Semaphore>,
    table: Mutex<BuildTable>,
    stopping: CancellationToken,
    tasks: TaskTracker,
}

#[derive(Default)]
struct BuildTable {
    builds: HashMap<String, Entry>,
    /// IDs of finished builds, oldest first.
    finished: VecDeque<String>,
}

#[derive(Clone)]
struct Entry {
    log: Arc<BuildLog>,
    state: watch::Receiver<BuildState>,
    cancel: CancellationToken,
}

impl Builds {
    /// Creates `dir` and removes the logs of an earlier process, whose builds have to be started again.
    pub fn open(host: Arc<dyn BuildHost>, dir: PathBuf, limits: BuildLimits) -> std::io::Result<Builds> {
        std::fs::create_dir_all(&dir)?;
        for entry in std::fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                std::fs::remove_file(path)?;
            }
        }
        Ok(Builds(Arc::new(Inner {
            host,
            permits: Arc::new(Semaphore::new(limits.parallel_max.max(1))),
            limits,
            dir,
            table: Mutex::default(),
            stopping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        })))
    }

    /// Starts a build in the background. If a build with this ID exists and has not failed, returns that
    /// build instead.
    pub fn start(&self, id: &str, request: BuildRequest) -> Result<watch::Receiver<BuildState>, StartError> {
        let is_id =
            !id.is_empty() && id.len() <= 128 && id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        if !is_id {
            return Err(StartError::BadId);
        }
        if self.0.stopping.is_cancelled() {
            return Err(StartError::Stopping);
        }
        let mut table = self.0.table.lock();
        if let Some(entry) = table.builds.get(id)
            && !matches!(*entry.state.borrow(), BuildState::Failed(_))
        {
            return Ok(entry.state.clone());
        }
        if table.builds.len() - table.finished.len() >= self.0.limits.open_max {
            return Err(StartError::Overloaded);
        }
        let log = BuildLog::create(&self.log_path(id)).map_err(|error| {
            tracing::error!(%error, id, "create a build's log");
            match error.kind() {
                std::io::ErrorKind::StorageFull => StartError::DiskFull,
                _ => StartError::NoLog,
            }
        })?;
        let (state, states) = watch::channel(BuildState::Waiting);
        let entry =
            Entry { log: Arc::new(log), state: states.clone(), cancel: self.0.stopping.child_token() };
        table.finished.retain(|finished| finished != id);
        table.builds.insert(id.to_owned(), entry.clone());
        drop(table);
        self.0.tasks.spawn(self.clone().run(id.to_owned(), entry, state, request));
        Ok(states)
    }

    pub fn state(&self, id: &str) -> Option<watch::Receiver<BuildState>> {
        self.0.table.lock().builds.get(id).map(|entry| entry.state.clone())
    }

    pub fn log(&self, id: &str) -> Option<Arc<BuildLog>> {
        self.0.table.lock().builds.get(id).map(|entry| entry.log.clone())
    }

    /// Cancels a build and its running command. Does nothing if the build does not exist.
    pub fn cancel(&self, id: &str) {
        if let Some(entry) = self.0.table.lock().builds.get(id) {
            entry.cancel.cancel();
        }
    }

    /// Cancels all builds and waits for them to finish.
    pub async fn shutdown(&self) {
        self.0.stopping.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    async fn run(self, id: String, entry: Entry, state: watch::Sender<BuildState>, request: BuildRequest) {
        let deadline = self.0.limits.deadline;
        let work = async {
            let _permit = self.0.permits.acquire().await.map_err(|_| BuildError::Cancelled)?;
            state.send_replace(BuildState::Running);
            let building = self.build_with_retry(&request, &entry.log);
            let timed_out = BuildError::TimedOut(deadline.as_secs());
            tokio::time::timeout(deadline, building).await.unwrap_or(Err(timed_out))
        };
        let built = tokio::select! {
            biased;
            () = entry.cancel.cancelled() => Err(BuildError::Cancelled),
            built = work => built,
        };
        let final_state = match built {
            Ok(image) => {
                entry.log.line("Built");
                BuildState::Built(Arc::new(image))
            }
            Err(error) => {
                let reason = match &error {
                    // A command failure needs its output for context. Other errors are self-explanatory.
                    BuildError::Command { .. } => {
                        let mut output = entry.log.tail(REASON_LINES);
                        if let Some(hint) = hints::for_output(&output) {
                            entry.log.line(hint);
                            output = format!("{output}\n{hint}");
                        }
                        format!("{error}\n{output}")
                    }
                    error => error.to_string(),
                };
                tracing::info!(id, %error, "a build failed");
                entry.log.line(&format!("ERROR: {error}"));
                BuildState::Failed(reason)
            }
        };
        // Close the log first, so that it is complete once the final state is visible.
        entry.log.close();
        // A visible failure permits a retry under the same ID, which must not be recorded as finished.
        self.record_finished(id);
        state.send_replace(final_state);
    }

    /// Repeats the build while the node is low on disk space or memory. Completed steps come from the cache, and a
    /// waiting build holds no sandbox or temporary file.
    async fn build_with_retry(&self, request: &BuildRequest, log: &BuildLog) -> Result<Image, BuildError> {
        let mut backoff = ShortageBackoff::default();
        loop {
            let reason = match build(&*self.0.host, request, &self.0.dir, log).await {
                Err(BuildError::Shortage(reason)) => reason,
                result => return result,
            };
            let Some(delay) = backoff.next_delay(Instant::now()) else {
                return Err(BuildError::Host(backoff.timeout_reason(&reason)));
            };
            log.line(&format!(" ---> Waiting, because {reason} (next attempt in {} s)", delay.as_secs()));
            tokio::time::sleep(delay).await;
        }
    }

    fn record_finished(&self, id: String) {
        let mut table = self.0.table.lock();
        table.finished.push_back(id);
        while table.finished.len() > MAX_FINISHED {
            if let Some(oldest) = table.finished.pop_front() {
                table.builds.remove(&oldest);
                // Current readers keep the file open.
                let _ = std::fs::remove_file(self.log_path(&oldest));
            }
        }
    }

    fn log_path(&self, id: &str) -> PathBuf {
        self.0.dir.join(format!("{id}.log"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::File;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    use async_trait::async_trait;
    use atoll_runtime::{AsyncKeyedMutex, Compression, Digest, Layer, RuntimeError};
    use futures_util::TryStreamExt;
    use tokio::sync::Notify;

    use super::*;
    use crate::build::host::{AnonymousAccess, BaseAccess, BaseImage, RunOutput, StepOutput};
    use crate::build::plan::{RunStep, StageConfig};

    /// Each command logs one line and waits for the test. The command `huge` never fits on the disk.
    #[derive(Default)]
    struct BlockingHost {
        running: AtomicUsize,
        peak: AtomicUsize,
        is_exhausted: AtomicBool,
        started: Notify,
        resume: Notify,
        cache_locks: AsyncKeyedMutex<Digest>,
    }

    struct RunningGuard<'a>(&'a BlockingHost);

    impl Drop for RunningGuard<'_> {
        fn drop(&mut self) {
            self.0.running.fetch_sub(1, Ordering::SeqCst);
        }
    }

    #[async_trait]
    impl BuildHost for BlockingHost {
        async fn base(
            &self,
            reference: &str,
            _: &dyn BaseAccess,
            _: &BuildLog,
        ) -> Result<BaseImage, BuildError> {
            let digest = Digest::of(b"a layer");
            let layer =
                Layer { diff_id: digest, blob: digest, blob_bytes: 7, compression: Compression::None };
            let image = Image { layers: vec![layer], ..Image::named(reference) };
            Ok(BaseImage { image, config: StageConfig::default() })
        }

        async fn open(&self, _: &Layer) -> Result<File, BuildError> {
            Err(BuildError::Host("no layers here".into()))
        }

        async fn add_layer(&self, _: File) -> Result<Layer, BuildError> {
            Err(BuildError::Host("no layers here".into()))
        }

        async fn fetch(
            &self,
            _: &str,
            _: &atoll_api::egress::EgressPolicy,
            _: File,
        ) -> Result<i64, BuildError> {
            Err(BuildError::Host("no network here".into()))
        }

        fn cache_locks(&self) -> &AsyncKeyedMutex<Digest> {
            &self.cache_locks
        }

        async fn run(
            &self,
            _: &Image,
            run: &RunStep,
            _: atoll_api::isolation::Isolation,
            _: Option<atoll_api::ids::OrganizationId>,
            _: &atoll_api::egress::EgressPolicy,
            log: &BuildLog,
        ) -> Result<RunOutput, BuildError> {
            if self.is_exhausted.load(Ordering::SeqCst) {
                return Err(RuntimeError::Exhausted("memory is low".into()).into());
            }
            if run.argv[2] == "huge" {
                return Err(RuntimeError::DiskFull("the disk is full".into()).into());
            }
            let running = self.running.fetch_add(1, Ordering::SeqCst) + 1;
            let _guard = RunningGuard(self);
            self.peak.fetch_max(running, Ordering::SeqCst);
            log.line("it says why");
            self.started.notify_one();
            self.resume.notified().await;
            let exit_code = run.argv[2].strip_prefix("exit ").map_or(0, |code| code.parse().unwrap());
            Ok(RunOutput { exit_code, layer: None })
        }

        async fn cached(&self, _: &Digest) -> Option<StepOutput> {
            None
        }

        async fn cache_step(&self, _: &Digest, _: &StepOutput) {}

        async fn add_image(&self, _: Vec<u8>, _: &[Layer]) -> Result<Image, BuildError> {
            Ok(Image::named("built"))
        }
    }

    fn open(limits: BuildLimits) -> (Arc<BlockingHost>, Builds, tempfile::TempDir) {
        let (host, dir) = (Arc::new(BlockingHost::default()), tempfile::tempdir().unwrap());
        let builds = Builds::open(host.clone(), dir.path().to_owned(), limits).unwrap();
        (host, builds, dir)
    }

    fn request(command: &str) -> BuildRequest {
        let dockerfile = format!("FROM x\nRUN {command}");
        BuildRequest {
            dockerfile,
            build_args: BTreeMap::new(),
            contexts: Vec::new(),
            owner: String::new(),
            isolation: Default::default(),
            access: Arc::new(AnonymousAccess),
        }
    }

    async fn final_state(mut states: watch::Receiver<BuildState>) -> BuildState {
        states.wait_for(BuildState::is_final).await.unwrap().clone()
    }

    #[tokio::test]
    async fn failed_build_reports_log_tail_and_can_be_retried() {
        let (host, builds, _dir) = open(BuildLimits::default());
        let states = builds.start("a", request("exit 3")).unwrap();
        let viewer = builds.log("a").unwrap().follow(0);
        drop(viewer);
        host.resume.notify_one();

        let reason = "Dockerfile line 2: RUN exit 3 ended with exit code 3\n\
                      Step 1/2 : FROM x\nStep 2/2 : RUN exit 3\nit says why";
        assert_eq!(final_state(states).await, BuildState::Failed(reason.into()));
        let log = builds.log("a").unwrap().follow(0).try_collect::<Vec<_>>().await.unwrap().concat();
        assert!(
            String::from_utf8(log)
                .unwrap()
                .ends_with("ERROR: Dockerfile line 2: RUN exit 3 ended with exit code 3\n")
        );

        host.resume.notify_one();
        assert!(matches!(
            final_state(builds.start("a", request("true")).unwrap()).await,
            BuildState::Built(_)
        ));
        assert!(builds.start("a", request("exit 1")).unwrap().borrow().is_final());
    }

    #[tokio::test(start_paused = true)]
    async fn build_waits_for_a_shortage_to_end_and_stays_cancellable() {
        let (host, builds, _dir) = open(BuildLimits::default());
        host.is_exhausted.store(true, Ordering::SeqCst);
        let [kept, cancelled] = ["a", "b"].map(|id| builds.start(id, request("true")).unwrap());
        tokio::time::sleep(Duration::from_secs(100)).await;

        assert_eq!(*kept.borrow(), BuildState::Running);
        let last_line = builds.log("a").unwrap().tail(1);
        assert_eq!(last_line, " ---> Waiting, because memory is low (next attempt in 60 s)");
        let cancelled_at = Instant::now();
        builds.cancel("b");
        assert_eq!(final_state(cancelled).await, BuildState::Failed("the build was cancelled".into()));
        assert_eq!(cancelled_at.elapsed(), Duration::ZERO);

        host.is_exhausted.store(false, Ordering::SeqCst);
        host.resume.notify_one();
        assert!(matches!(final_state(kept).await, BuildState::Built(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn build_that_never_fits_fails_and_frees_its_slot() {
        let (host, builds, _dir) = open(BuildLimits { parallel_max: 1, ..BuildLimits::default() });
        let huge = builds.start("a", request("huge")).unwrap();
        let queued = builds.start("b", request("true")).unwrap();

        let reason = "gave up after waiting for 15 minutes: the disk is full";
        assert_eq!(final_state(huge).await, BuildState::Failed(reason.into()));
        host.resume.notify_one();
        assert!(matches!(final_state(queued).await, BuildState::Built(_)));
    }

    /// Retries build `a` from within the notification of its failure, as another thread could.
    struct RetryOnWake(Builds);

    impl Wake for RetryOnWake {
        fn wake(self: Arc<Self>) {
            self.0.start("a", request("true")).unwrap();
        }
    }

    #[tokio::test]
    async fn immediate_retry_counts_as_one_open_build() {
        let (host, builds, _dir) = open(BuildLimits { open_max: 1, ..BuildLimits::default() });
        let mut states = builds.start("a", request("exit 3")).unwrap();
        host.started.notified().await;
        let first_attempt = final_state(states.clone());
        let waker = Waker::from(Arc::new(RetryOnWake(builds.clone())));
        let mut failure = std::pin::pin!(states.wait_for(BuildState::is_final));
        assert!(failure.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

        host.resume.notify_one();
        assert!(matches!(first_attempt.await, BuildState::Failed(_)));

        assert_eq!(builds.start("b", request("true")).unwrap_err(), StartError::Overloaded);
        host.resume.notify_one();
        assert!(matches!(final_state(builds.state("a").unwrap()).await, BuildState::Built(_)));
        assert!(builds.start("b", request("true")).is_ok());
    }

    #[tokio::test]
    async fn concurrency_and_queue_are_bounded() {
        let limits = BuildLimits { parallel_max: 1, open_max: 2, ..BuildLimits::default() };
        let (host, builds, _dir) = open(limits);
        let (first, second) =
            (builds.start("a", request("x")).unwrap(), builds.start("b", request("y")).unwrap());

        assert_eq!(builds.start("c", request("x")).unwrap_err(), StartError::Overloaded);
        assert_eq!(builds.start("../c", request("x")).unwrap_err(), StartError::BadId);
        host.started.notified().await;
        host.resume.notify_one();
        assert!(matches!(final_state(first).await, BuildState::Built(_)));
        host.started.notified().await;
        host.resume.notify_one();
        assert!(matches!(final_state(second).await, BuildState::Built(_)));
        assert_eq!(host.peak.load(Ordering::SeqCst), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn only_different_steps_run_concurrently() {
        let (host, builds, _dir) = open(BuildLimits { parallel_max: 3, ..BuildLimits::default() });
        let _states =
            [("a", "x"), ("b", "x"), ("c", "y")].map(|(id, step)| builds.start(id, request(step)).unwrap());
        tokio::time::sleep(Duration::from_secs(10)).await;

        assert_eq!(host.running.load(Ordering::SeqCst), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_and_deadline_stop_running_command() {
        let (host, builds, _dir) =
            open(BuildLimits { deadline: Duration::from_secs(5), ..BuildLimits::default() });
        let states = builds.start("a", request("x")).unwrap();
        host.started.notified().await;
        builds.cancel("a");

        assert_eq!(final_state(states).await, BuildState::Failed("the build was cancelled".into()));
        let timed_out = builds.start("b", request("x")).unwrap();
        assert_eq!(final_state(timed_out).await, BuildState::Failed("the build took longer than 5 s".into()));
        assert_eq!(host.running.load(Ordering::SeqCst), 0);
        builds.shutdown().await;
        assert_eq!(builds.start("c", request("x")).unwrap_err(), StartError::Stopping);
    }
}
