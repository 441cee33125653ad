//! Stops a process when its parent exits, even if the parent was killed. `atoll dev` starts its processes
//! this way.

use std::os::fd::OwnedFd;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, PidfdFlags, getppid, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;

/// Records whether the parent process has exited.
#[derive(Debug, Clone, Default)]
pub struct Parent {
    exited: CancellationToken,
}

impl Parent {
    pub fn has_exited(&self) -> bool {
        self.exited.is_cancelled()
    }
}

/// Cancels `stop` when the parent process `pid` exits. Does nothing if `pid` is `None`.
pub fn watch(pid: Option<i32>, stop: &CancellationToken) -> Result<Parent> {
    let parent = Parent::default();
    let Some(pid) = pid else { return Ok(parent) };
    let process = open(pid)?;
    let (exited, stop) = (parent.exited.clone(), stop.clone());
    // This task lives as long as the process, so nothing waits for it.
    tokio::spawn(async move {
        // This constructor is deprecated because some types can close or swap a registered descriptor. This
        // type cannot.
        #[expect(deprecated)]
        let process = AsyncFd::with_interest(process, Interest::READABLE);
        let watched = match &process {
            Ok(process) => process.readable().await.map(|_| ()),
            Err(error) => Err(std::io::Error::new(error.kind(), error.to_string())),
        };
        match watched {
            Ok(()) => {
                tracing::warn!(pid, "the parent process has exited");
                exited.cancel();
                stop.cancel();
            }
            Err(error) => tracing::warn!(%error, pid, "cannot watch the parent process"),
        }
    });
    Ok(parent)
}

fn open(pid: i32) -> Result<OwnedFd> {
    let parent = Pid::from_raw(pid).context("--parent must be a process id")?;
    let process = pidfd_open(parent, PidfdFlags::NONBLOCK).context("open the parent process")?;
    // Check after opening the pidfd, because the PID may already have been reused.
    ensure!(getppid() == Some(parent), "process {pid} is not this one's parent (any more)");
    Ok(process)
}
