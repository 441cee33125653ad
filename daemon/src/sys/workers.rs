//! A thread pool that performs file I/O with the user's credentials, so that no symlink or race can reach a
//! file that the user cannot. The daemon's other threads remain root.
//!
//! Only the groups and the file system IDs (setfsuid, setfsgid) change, or the effective IDs on kernels
//! without those calls (gVisor). The kernel then drops the thread's file-related capabilities. The real and
//! saved IDs remain root, so the user cannot signal or trace these threads.

use std::io;
use std::sync::Arc;

use nix::unistd::{setfsgid, setfsuid};
use parking_lot::Mutex;
use rustix::process::Gid;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_thread_groups};
use tokio::sync::{mpsc, oneshot};

use crate::sys::accounts::Account;
use crate::sys::as_user::set_effective_ids;

const WORKERS: usize = 3;
const QUEUE_MAX: usize = 64;
const STACK_BYTES: usize = 256 * 1024;

type Job = Box<dyn FnOnce() + Send>;

/// The permissions with which workers access files. New files belong to the user in both cases.
#[derive(Clone, Copy)]
pub enum Permissions {
    User,
    Root,
}

#[derive(Clone)]
pub struct Workers {
    jobs: mpsc::Sender<Job>,
}

impl Workers {
    pub fn start(account: &Account) -> io::Result<Workers> {
        Workers::start_with(account, Permissions::User)
    }

    pub fn start_with(account: &Account, permissions: Permissions) -> io::Result<Workers> {
        let (jobs, queue) = mpsc::channel::<Job>(QUEUE_MAX);
        let queue = Arc::new(Mutex::new(queue));
        let mut starting = Vec::with_capacity(WORKERS);
        for number in 0..WORKERS {
            let (queue, account) = (queue.clone(), account.clone());
            let (ready, started) = std::sync::mpsc::channel();
            starting.push(started);
            std::thread::Builder::new().name(format!("files-{number}")).stack_size(STACK_BYTES).spawn(
                move || {
                    let result = set_fs_credentials(&account).and_then(|()| match permissions {
                        Permissions::User => Ok(()),
                        Permissions::Root => restore_file_capabilities(),
                    });
                    let is_user = result.is_ok();
                    let _ = ready.send(result);
                    if is_user {
                        worker_loop(&queue);
                    }
                },
            )?;
        }
        // Wait until every thread has switched credentials before accepting work.
        for started in starting {
            started.recv().unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))?;
        }
        Ok(Workers { jobs })
    }

    /// Runs `work` on a worker. It should be short, such as one chunk of a stream.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.submit(work).await.result().await
    }

    /// Like [`Workers::run`], but returns as soon as the work is queued.
    pub async fn submit<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> WorkHandle<T> {
        let (done, result) = oneshot::channel();
        let job: Job = Box::new(move || drop(done.send(work())));
        // Workers exit only when all senders are dropped, and a panic aborts the process.
        self.jobs.send(job).await.unwrap_or_else(|_| unreachable!("file workers outlive their handles"));
        WorkHandle(result)
    }

    /// Queues work without waiting, for cleanup in `drop`. If the queue is full, a spawned task waits for
    /// capacity.
    pub fn detach(&self, work: impl FnOnce() + Send + 'static) {
        if let Err(mpsc::error::TrySendError::Full(job)) = self.jobs.try_send(Box::new(work)) {
            let jobs = self.jobs.clone();
            tokio::spawn(async move { drop(jobs.send(job).await) });
        }
    }
}

/// A handle to submitted work. Dropping it does not cancel the work.
pub struct WorkHandle<T>(oneshot::Receiver<T>);

impl<T> WorkHandle<T> {
    pub async fn result(self) -> T {
        self.0.await.expect("jobs always run to completion")
    }
}

/// Runs jobs until the last handle is dropped.
fn worker_loop(queue: &Mutex<mpsc::Receiver<Job>>) {
    loop {
        let job = queue.lock().blocking_recv();
        match job {
            Some(job) => job(),
            None => return,
        }
    }
}

/// Lets the calling thread bypass file permissions again after it has switched to the user's IDs.
fn restore_file_capabilities() -> io::Result<()> {
    let mut sets = capabilities(None)?;
    sets.effective |= sets.permitted & (CapabilitySet::DAC_OVERRIDE | CapabilitySet::FOWNER);
    Ok(set_capabilities(None, sets)?)
}

/// Switches the credentials of the calling thread only. Uses raw system calls, because glibc's wrappers
/// affect the whole process.
fn set_fs_credentials(account: &Account) -> io::Result<()> {
    if account.uid == 0 {
        return Ok(());
    }
    // Unlike the file capabilities, this one survives `setfsuid`, and would open root's entries in /proc.
    let mut sets = capabilities(None)?;
    if sets.effective.contains(CapabilitySet::SYS_PTRACE) {
        sets.effective.remove(CapabilitySet::SYS_PTRACE);
        set_capabilities(None, sets)?;
    }
    let groups: Vec<_> = account.groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_groups(&groups)?;
    // These calls return the previous ID and never an error, so call them again to verify the change.
    let (gid, uid) = (nix::unistd::Gid::from_raw(account.gid), nix::unistd::Uid::from_raw(account.uid));
    setfsgid(gid);
    setfsuid(uid);
    if setfsgid(gid) == gid && setfsuid(uid) == uid {
        return Ok(());
    }
    set_effective_ids(account)
}
